"""An application's directory, and the settings read from its verified releases.

    DIRECTORY/NAME                       the application's releases and data
    DIRECTORY/.added/NAME                marks the directory as managed, and stores the updater's environment
    DIRECTORY/.added/.generations/NAME   the journal of the rendered configuration files

The agent cannot write to any of these paths.
"""

import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path

from souverix.files import write_durably
from souverix.node.host.secure_erase import erase
from souverix.node.updates.declaration import ComponentSettings, UpdaterServiceSettings
from souverix.node.updates.pin_files import find_unsafe_permissions
from souverix.node.updates.updater import CallResult, run_updater
from souverix.settings.applications import MAX_APPLICATIONS, PURGED, REMOVALS, REMOVED
from souverix.settings.stored import from_stored_table

#: The entries created by the `files` updater and by templates. Everything else is application data.
_MANAGED_ENTRIES = (
    *("releases", "current", "current.new", ".previous", ".original", ".link", ".lists", ".staged"),
    *("config", "config.json", "config.json.new", ".config-was-public", "restart-due"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseSetup:
    """The updater settings of one release."""

    version: str = ""
    updater: str = REMOVED
    environment: dict[str, str] = field(default_factory=dict)
    #: See `Manifest.before_change`.
    before_change: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseSetups:
    """The current, staged and earlier releases of an application."""

    #: Recorded before the updater activates the release, so that a partial installation can be removed.
    current: ReleaseSetup = field(default_factory=ReleaseSetup)
    staged: ReleaseSetup | None = None
    #: The rollback targets of the current and the soaking update, newest first. After a removal, the removed release.
    earlier: tuple[ReleaseSetup, ...] = ()


class Installation:
    """An application installed on disk. Methods raise OSError or ValueError."""

    def __init__(self, name: str, service_settings: UpdaterServiceSettings) -> None:
        self._name, self._service_settings, self._application_settings = (
            name,
            service_settings,
            service_settings.applications,
        )
        self._directory = Path(self._application_settings.directory, name)
        self._file = self._application_settings.index / name
        #: Outside the work directory, which is erased with the agent's state while the rendered files remain.
        self.generations = self._application_settings.index / ".generations" / name

    def read(self) -> ReleaseSetups:
        """Returns the installed and staged releases. Raises ValueError if the file is corrupt or writable by others."""
        if not self._file.exists():
            return ReleaseSetups(current=ReleaseSetup(updater=PURGED))
        if problem := find_unsafe_permissions(self._file, os.geteuid()):
            raise ValueError(problem)
        try:
            return from_stored_table(ReleaseSetups, json.loads(self._file.read_bytes()))
        except (ValueError, TypeError) as error:
            raise ValueError(f"{self._file} is corrupt: {error}") from error

    def write(self, setups: ReleaseSetups) -> None:
        """Records the releases and creates the directories. Raises ValueError if others can write to the index."""
        _create_readable_directories(self._application_settings.index)
        if problem := find_unsafe_permissions(self._application_settings.index, os.geteuid()):
            raise ValueError(problem)
        write_durably(self._file, json.dumps(asdict(setups), indent=1).encode(), private=True)
        _create_readable_directories(self._directory / "data")

    def settings(self, setup: ReleaseSetup) -> ComponentSettings:
        """Builds the component settings for a release, as if the node owner had configured it."""
        fixed_variables = {"DIRECTORY": str(self._directory), "SOUVERIX_ADDED": "1"}
        hook = self._directory / "current" / setup.before_change
        return ComponentSettings(
            updater=setup.updater,
            environment=setup.environment | fixed_variables,
            before_change=str(hook) if setup.before_change else "",
            config_directory=str(self._directory / "config"),
            inspect_interval_s=self._application_settings.inspect_interval_s,
            start_timeout_s=self._application_settings.start_timeout_s,
            healthy_s=self._application_settings.healthy_s,
        )

    def blockers(self, setup: ReleaseSetup) -> Iterator[str]:
        """Yields human-readable reasons why a release cannot be installed."""
        current, unit = self.read().current, setup.environment.get("UNIT")
        if setup.updater not in self._application_settings.updaters:
            yield f"updater {setup.updater[:63]} is not allowed by applications.updaters on the node"
        is_compatible = (current.updater, current.environment.get("UNIT")) == (setup.updater, unit)
        if current.updater not in REMOVALS and not is_compatible:
            yield "the application is installed with a different updater or unit; remove it first"
        for name in ("NAMESPACE", "RELEASE") if current.updater == "helm" else ():
            if current.environment.get(name) != setup.environment.get(name):
                yield f"the application is installed with a different {name}; remove it first"
        if current.updater == PURGED and os.path.lexists(self._directory):
            yield f"{self._directory} already exists and is not managed by Souverix"
        other_names = [name for name in self._application_settings.list_added() if name != self._name]
        if len(other_names) >= MAX_APPLICATIONS:
            yield f"the node has reached its limit of {MAX_APPLICATIONS} applications; purge an application first"
        for name in other_names if unit else ():
            setups = Installation(name, self._service_settings).read()
            if unit == (setups.staged or setups.current).environment.get("UNIT"):
                yield f"unit {unit} is already used by {name}"
        directory = self._directory.resolve()
        for name, component in self._service_settings.components.items():
            if unit and component.environment.get("UNIT") in (unit, unit.removesuffix(".service")):
                yield f"unit {unit} is already used by {name}"
            for path in filter(None, (component.environment.get("DIRECTORY"), component.config_directory)):
                if directory.is_relative_to(other_directory := Path(path).resolve()) or other_directory.is_relative_to(
                    directory
                ):
                    yield f"{self._directory} overlaps with {path}, which is used by {name}"

    def remove(self, work_dir: Path, *, purge: bool) -> CallResult:
        """Runs the updater's `remove` in `work_dir` and deletes the installed files. If `purge`, also deletes
        the data.
        """
        setups = self.read()
        if setups.current.updater == PURGED:
            return CallResult(0, "")
        # Even after a removal, the last updater may have data to purge outside the directory.
        last_setups = setups.earlier[:1] if setups.current.updater == REMOVED else (setups.current,)
        _create_readable_directories(self._directory)
        if last_setups:
            settings = self.settings(last_setups[0])
            environment = settings.environment | {
                "SOUVERIX_COMPONENT": self._name,
                "SOUVERIX_DIR": str(work_dir),
                "SOUVERIX_PURGE": "1" * purge,
            }
            result = run_updater(settings.program, "remove", environment, work_dir, settings.verb_timeout_s)
            if result.exit_code:
                return result
        for path in self._directory.iterdir():
            if path.name in _MANAGED_ENTRIES:
                _delete(path)
        if self.generations.exists():
            erase(self.generations)
        if purge:
            shutil.rmtree(self._directory)
            erase(self._file)
        else:
            self.write(ReleaseSetups(earlier=last_setups))
        return CallResult(0, "")


def purge_all(service_settings: UpdaterServiceSettings) -> None:
    """Removes all applications and their data, continuing after failures. Raises OSError if any removal failed."""
    problems = []
    for name in service_settings.applications.list_added():
        try:
            with tempfile.TemporaryDirectory() as work_dir:
                result = Installation(name, service_settings).remove(Path(work_dir), purge=True)
            if result.exit_code:
                problems.append(f"{name}: {result.reason}")
        except (OSError, ValueError) as error:
            problems.append(f"{name}: {error}")
    if problems:
        raise OSError("; ".join(problems))


def _delete(path: Path) -> None:
    """Deletes a path without overwriting its content, because the application's user may have planted hard links."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()


def _create_readable_directories(directory: Path) -> None:
    """Creates missing directories with mode 0755 regardless of the umask, because applications run as other users."""
    for path in reversed((directory, *directory.parents)):
        if not path.exists():
            path.mkdir()
            path.chmod(0o755)
