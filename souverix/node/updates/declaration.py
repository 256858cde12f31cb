"""The settings for components, applications and scripts, which both the agent and the updater service read."""

import re
from dataclasses import dataclass, field, fields
from itertools import islice
from pathlib import Path
from typing import Annotated

from souverix.inputs.toml import read_toml
from souverix.settings.applications import MAX_APPLICATIONS, UPDATERS, Environment
from souverix.settings.config_files import MAX_FILES, Command
from souverix.settings.declaration import Rule, above_zero, from_table, max_entries, one_of
from souverix.settings.directories import overlaps

#: The directory of the built-in updaters.
BUILTIN_UPDATERS_DIR = Path(__file__).resolve().parent.parent / "updaters"

#: Subdirectory of the agent's state directory that contains one directory per component.
COMPONENTS_DIRECTORY = "components"

#: Subdirectory of a component's directory that contains the payloads downloaded by the agent.
PAYLOADS_DIRECTORY = "payloads"

#: Empty marker file in the directory of a component that was added by the desired state.
APPLICATION_FILE = "application"

#: Subdirectory of a component's work directory that contains the journal of its rendered files.
GENERATIONS_DIRECTORY = "generations"

#: File in the agent's state directory that contains the wipe order.
WIPE_FILE = "wipe.json"

is_component_name = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}").fullmatch

ComponentName = Annotated[
    str, Rule("1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit", is_component_name)
]

SecretsDirectory = Annotated[
    str, Rule("an absolute path of letters, digits, '.', '_' and '-'", re.compile(r"(/[\w.-]+)*").fullmatch)
]

_AbsolutePath = Annotated[str, Rule("an absolute path", re.compile(r"/[^\0]+").fullmatch)]

_Seconds = Annotated[float, above_zero(86_400)]


@dataclass(frozen=True, slots=True, kw_only=True)
class ComponentSettings:
    """A component that the node manages."""

    #: The name of a built-in updater, or the path of a custom one. Required.
    updater: Annotated[str, Rule("an updater name or path", bool)]
    #: Environment variables for the updater.
    environment: Environment = field(default_factory=dict)
    #: Interval between inspections.
    inspect_interval_s: _Seconds = 30.0
    #: Timeout for one updater verb. When it expires, the updater is killed and the verb fails.
    verb_timeout_s: _Seconds = 1_800.0
    #: How long the component may take to become healthy after an update.
    start_timeout_s: _Seconds = 300.0
    #: How long the component must stay healthy for an update to succeed.
    healthy_s: _Seconds = 10.0
    #: Optional hook that runs before the component is changed or restarted. Exit code 75 postpones the change.
    #: The hook is called again when the change is over or cancelled.
    before_change: Annotated[str, Rule("an absolute path", lambda path: path[:1] in ("", "/"))] = ""
    #: The directory that templates are rendered into. Required if the component has templates.
    config_directory: _AbsolutePath = ""
    #: Shell command that fails if new configuration files are invalid. Overrides the release manifest.
    validate: Command = ""
    #: Shell command that makes the component reload its configuration files. Overrides the release manifest.
    reload: Command = ""
    #: Glob patterns of the files for which a policy may provide a template. Overrides the release manifest.
    policy_files: Annotated[tuple[str, ...], max_entries(MAX_FILES)] = ()

    @property
    def program(self) -> Path:
        """The path of the updater."""
        return Path(self.updater) if "/" in self.updater else BUILTIN_UPDATERS_DIR / self.updater


def _are_directories_disjoint(components: dict[str, ComponentSettings]) -> bool:
    """Returns whether each `config_directory` is disjoint from the directories of updaters and other components."""
    for name, component in components.items():
        other_directories = [other.config_directory for other_name, other in components.items() if other_name != name]
        for other_name, other in components.items():
            directory = other.environment.get("DIRECTORY", "")
            if other_name != name or Path(component.config_directory) != Path(directory, "config"):
                other_directories.append(directory)
        if component.config_directory and any(
            overlaps(component.config_directory, other_directory)
            for other_directory in other_directories
            if other_directory
        ):
            return False
    return True


_DISJOINT_DIRECTORIES = Rule(
    "configured with non-overlapping directories: a config_directory must not overlap another "
    "config_directory or a DIRECTORY (the component's own DIRECTORY/config is allowed)",
    _are_directories_disjoint,
)

#: Component settings, keyed by component name.
Components = Annotated[dict[ComponentName, ComponentSettings], max_entries(16), _DISJOINT_DIRECTORIES]


@dataclass(frozen=True, slots=True, kw_only=True)
class ApplicationSettings:
    """Settings for applications that the desired state adds to this node (docs/use/applications.md)."""

    #: The updaters that applications may use. If empty, no applications can be added.
    updaters: tuple[Annotated[str, one_of(*UPDATERS)], ...] = ()
    #: Parent directory of all applications. Must be writable only by root or the updater service's user.
    directory: Annotated[
        str, Rule("an absolute path of letters, digits, '.', '_' and '-'", re.compile(r"(/[\w.-]+)+").fullmatch)
    ] = "/srv/souverix"
    #: Interval between inspections of each application.
    inspect_interval_s: _Seconds = 30.0
    #: How long an application may take to become healthy after an update.
    start_timeout_s: _Seconds = 300.0
    #: How long an application must stay healthy for an update to succeed.
    healthy_s: _Seconds = 10.0

    @property
    def index(self) -> Path:
        """The directory that contains one metadata file per application."""
        return Path(self.directory, ".added")

    def list_added(self) -> list[str]:
        """Returns the names of the applications that were added and have not been purged."""
        return sorted(filter(is_component_name, (path.name for path in self.index.glob("*"))))


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptSettings:
    """The scripts that operators may run on this node (docs/reference/scripts.md). By default, there are none."""

    #: Directories that contain scripts, each an executable NAME with its declaration NAME.toml.
    directories: Annotated[tuple[_AbsolutePath, ...], max_entries(16)] = ()
    #: Whether operators may run the scripts of installed releases, which are named COMPONENT/SCRIPT.
    allow_releases: bool = False

    @property
    def is_enabled(self) -> bool:
        """Whether the node's owner allows any scripts."""
        return bool(self.directories) or self.allow_releases


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdaterServiceSettings:
    """The part of the agent's configuration that the updater service uses."""

    components: Components = field(default_factory=dict)
    applications: ApplicationSettings = field(default_factory=ApplicationSettings)
    scripts: ScriptSettings = field(default_factory=ScriptSettings)
    secrets_directory: SecretsDirectory = ""


def read_service_settings(settings_file: Path) -> UpdaterServiceSettings:
    """Reads the updater service's settings from the agent's configuration file. Raises ValueError."""
    try:
        table = read_toml(settings_file)
        return from_table(
            UpdaterServiceSettings,
            {setting.name: table[setting.name] for setting in fields(UpdaterServiceSettings) if setting.name in table},
        )
    except ValueError as error:
        raise ValueError(f"{settings_file}: {error}") from error


def get_service_directory(state_dir: Path) -> Path:
    """Returns the directory of a separate updater service, which the agent cannot write."""
    return Path(f"{state_dir.resolve()}-updates")


def list_applications(state_dir: Path) -> list[str]:
    """Returns the application names in the agent's state directory, up to twice `MAX_APPLICATIONS`."""
    files = state_dir.glob(f"{COMPONENTS_DIRECTORY}/*/{APPLICATION_FILE}")
    names = (path.parent.name for path in islice(files, 2 * MAX_APPLICATIONS))
    return sorted(filter(is_component_name, names))
