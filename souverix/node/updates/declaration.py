"""The components in the agent's settings file (docs/use/applications.md)."""

from __future__ import annotations

import re
from dataclasses import dataclass, field, fields
from itertools import islice
from pathlib import Path
from typing import Annotated

from souverix.settings.applications import MAX_APPLICATIONS, UPDATERS, Environment
from souverix.settings.config_files import MAX_FILES, Command
from souverix.settings.declaration import (
    Rule,
    above_zero,
    from_table,
    max_entries,
    one_of,
)
from souverix.settings.directories import overlaps
from souverix.settings.toml_file import read_toml

#: The updaters that come with the agent.
SHIPPED = Path(__file__).resolve().parent.parent / "updaters"

#: Directory in the agent's state directory. It has one directory for each component.
COMPONENTS_DIRECTORY = "components"

#: Directory of a component, with the content of its versions. The agent fetches it.
PAYLOADS_DIRECTORY = "payloads"

#: Empty file in the directory of a component that a declaration adds.
APPLICATION_FILE = "application"

#: File in the agent's state directory that holds the order to wipe the node.
WIPE_FILE = "wipe.json"

is_component_name = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}").fullmatch

ComponentName = Annotated[
    str,
    Rule(
        "1 to 63 letters, digits, '.', '_' or '-', beginning with a letter or digit",
        is_component_name,
    ),
]

SecretsDirectory = Annotated[
    str,
    Rule(
        "an absolute path of letters, digits, '.', '_' and '-'",
        re.compile(r"(/[\w.-]+)*").fullmatch,
    ),
]

_Seconds = Annotated[float, above_zero(86_400)]


@dataclass(frozen=True, slots=True, kw_only=True)
class ComponentSettings:
    """One component of the node."""

    #: The updater: one of those that come with the agent, or the path of another one. Required.
    updater: Annotated[str, Rule("the name or the path of an updater", bool)]
    #: Environment variables for the updater.
    environment: Environment = field(default_factory=dict)
    #: Time between two inspections.
    inspect_interval_s: _Seconds = 30.0
    #: How long one verb may take. Then the updater is killed, and the verb has failed.
    verb_timeout_s: _Seconds = 1_800.0
    #: How long a component may take to come up after an update.
    start_timeout_s: _Seconds = 300.0
    #: How long it must stay healthy before the update has succeeded.
    healthy_s: _Seconds = 10.0
    #: A program that is asked before the component is changed or restarted. Exit code 75: not now. Empty: none.
    before_change: Annotated[str, Rule("an absolute path", lambda path: path[:1] in ("", "/"))] = ""
    #: The directory in which templates may write files. Empty: the component can have none.
    config_directory: Annotated[str, Rule("an absolute path", re.compile(r"/[^\0]+").fullmatch)] = (
        ""
    )
    #: A shell command that fails if new files are wrong. Empty: that of the release's manifest.
    validate: Command = ""
    #: A shell command that makes the component read its files again. Empty: that of the release's manifest.
    reload: Command = ""
    #: Patterns of the files for which a policy may give the template. Empty: those of the release's manifest.
    policy_files: Annotated[tuple[str, ...], max_entries(MAX_FILES)] = ()

    @property
    def program(self) -> Path:
        """The path of the updater."""
        return Path(self.updater) if "/" in self.updater else SHIPPED / self.updater


def _have_own_directories(components: dict[str, ComponentSettings]) -> bool:
    """Whether no template can write a file of an updater or of another component."""
    for name, each in components.items():
        taken = [other.config_directory for key, other in components.items() if key != name]
        for key, other in components.items():
            directory = other.environment.get("DIRECTORY", "")
            if key != name or Path(each.config_directory) != Path(directory, "config"):
                taken.append(directory)
        if each.config_directory and any(overlaps(each.config_directory, d) for d in taken if d):
            return False
    return True


_APART = Rule(
    "such that no config_directory overlaps with another one or with a DIRECTORY; its own DIRECTORY/config is allowed",
    _have_own_directories,
)

#: By name.
Components = Annotated[dict[ComponentName, ComponentSettings], max_entries(16), _APART]


@dataclass(frozen=True, slots=True, kw_only=True)
class ApplicationSettings:
    """The components that declarations may add to this node (docs/use/applications.md)."""

    #: The updaters that they may use. Empty: none may be added.
    updaters: tuple[Annotated[str, one_of(*UPDATERS)], ...] = ()
    #: Each gets a directory in this one. Only root, or the user of the updating process, may be able to write it.
    directory: Annotated[
        str,
        Rule(
            "an absolute path of letters, digits, '.', '_' and '-'",
            re.compile(r"(/[\w.-]+)+").fullmatch,
        ),
    ] = "/srv/souverix"
    #: Time between two inspections of each.
    inspect_interval_s: _Seconds = 30.0
    #: How long each may take to come up after an update.
    start_timeout_s: _Seconds = 300.0
    #: How long it must stay healthy before the update has succeeded.
    healthy_s: _Seconds = 10.0

    @property
    def index(self) -> Path:
        """The directory with a file for each application that has a directory."""
        return Path(self.directory, ".added")

    def added(self) -> list[str]:
        """Returns the names of the applications that have a directory."""
        return sorted(filter(is_component_name, (each.name for each in self.index.glob("*"))))


@dataclass(frozen=True, slots=True, kw_only=True)
class Declared:
    """What the updating process needs of the settings."""

    components: Components = field(default_factory=dict)
    applications: ApplicationSettings = field(default_factory=ApplicationSettings)
    secrets_directory: SecretsDirectory = ""


def declared_in(settings_file: Path) -> Declared:
    """Reads a settings file. Raises ValueError."""
    table = read_toml(settings_file)
    try:
        return from_table(
            Declared,
            {each.name: table[each.name] for each in fields(Declared) if each.name in table},
        )
    except ValueError as error:
        raise ValueError(f"{settings_file}: {error}") from error


def applications_in(state_dir: Path) -> list[str]:
    """Returns the names of the applications in the agent's files, but not many more than a node may have."""
    files = state_dir.glob(f"{COMPONENTS_DIRECTORY}/*/{APPLICATION_FILE}")
    names = (each.parent.name for each in islice(files, 2 * MAX_APPLICATIONS))
    return sorted(filter(is_component_name, names))
