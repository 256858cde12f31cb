"""The directory of one application, and what its verified releases have said about it.

DIRECTORY/NAME is the application's. DIRECTORY/.added/NAME says that this process has made it, and holds the updater's
variables. DIRECTORY/.added/.generations/NAME has the journal of its configuration files. The agent can write none.
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path

from souverix.node.host.erasing import erase
from souverix.node.updates.declaration import ComponentSettings, Declared
from souverix.node.updates.pin_files import why_unprotected
from souverix.node.updates.updater import CallResult, call
from souverix.settings.applications import MAX_APPLICATIONS, PURGED, REMOVALS, REMOVED
from souverix.settings.declaration import from_table
from souverix.trust.durable_files import write_durably

#: What the updater `files` and the templates put into the directory. All else is the application's data.
_INSTALLED = (
    *("releases", "current", "current.new", ".previous", ".original", ".link", ".lists", ".staged"),
    *("config", "config.json", "config.json.new", ".config-was-public", "restart-due"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """How the updater is called for one release."""

    version: str = ""
    updater: str = REMOVED
    environment: dict[str, str] = field(default_factory=dict)
    #: As in the manifest.
    before_change: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setups:
    """The releases of an application."""

    #: It is written before the updater puts it in force, so that a half installation can be removed.
    current: Setup = field(default_factory=Setup)
    staged: Setup | None = None
    #: The ways back, the newest first: of an update, and of one that soaks. After a removal: what was removed.
    earlier: tuple[Setup, ...] = ()


class Installation:
    """One application on the disk. Methods raise OSError and ValueError."""

    def __init__(self, name: str, declared: Declared) -> None:
        self._name, self._declared, self._allowed = name, declared, declared.applications
        self._directory = Path(self._allowed.directory, name)
        self._file = self._allowed.index / name
        #: Not in the work directory, which is erased with the agent's state while the files stay.
        self.generations = self._allowed.index / ".generations" / name

    def read(self) -> Setups:
        """Returns what is installed and staged. Raises ValueError if the file is damaged or unprotected."""
        if not self._file.exists():
            return Setups(current=Setup(updater=PURGED))
        if problem := why_unprotected(self._file, os.geteuid()):
            raise ValueError(problem)
        try:
            return from_table(Setups, json.loads(self._file.read_bytes()))
        except (ValueError, TypeError) as error:
            raise ValueError(f"{self._file} is damaged: {error}") from error

    def write(self, setups: Setups) -> None:
        """Notes what is installed and staged, and makes the directories. Raises ValueError if they are unprotected."""
        _make_readable(self._allowed.index)
        if problem := why_unprotected(self._allowed.index, os.geteuid()):
            raise ValueError(problem)
        write_durably(self._file, json.dumps(asdict(setups), indent=1).encode(), private=True)
        _make_readable(self._directory / "data")

    def settings(self, setup: Setup) -> ComponentSettings:
        """Returns the settings that the owner would have written for a release."""
        own = {"DIRECTORY": str(self._directory), "SOUVERIX_ADDED": "1"}
        hook = self._directory / "current" / setup.before_change
        return ComponentSettings(
            updater=setup.updater,
            environment=setup.environment | own,
            before_change=str(hook) if setup.before_change else "",
            config_directory=str(self._directory / "config"),
            inspect_interval_s=self._allowed.inspect_interval_s,
            start_timeout_s=self._allowed.start_timeout_s,
            healthy_s=self._allowed.healthy_s,
        )

    def blockers(self, setup: Setup) -> Iterator[str]:
        """Yields why a release must not be installed, for people."""
        current, unit = self.read().current, setup.environment.get("UNIT")
        if setup.updater not in self._allowed.updaters:
            yield f"the node's owner has not allowed the updater {setup.updater[:63]}"
        is_alike = (current.updater, current.environment.get("UNIT")) == (setup.updater, unit)
        if current.updater not in REMOVALS and not is_alike:
            yield "it is installed with another updater or unit: remove it first"
        for name in ("NAMESPACE", "RELEASE") if current.updater == "helm" else ():
            if current.environment.get(name) != setup.environment.get(name):
                yield f"it is installed with another {name}: remove it first"
        if current.updater == PURGED and os.path.lexists(self._directory):
            yield f"{self._directory} exists, and is not of an application"
        others = [name for name in self._allowed.added() if name != self._name]
        if len(others) >= MAX_APPLICATIONS:
            yield f"the node has {MAX_APPLICATIONS} applications: purge one"
        for name in others if unit else ():
            setups = Installation(name, self._declared).read()
            if unit == (setups.staged or setups.current).environment.get("UNIT"):
                yield f"{unit} is the unit of {name}"
        own = self._directory.resolve()
        for name, each in self._declared.components.items():
            if unit and each.environment.get("UNIT") in (unit, unit.removesuffix(".service")):
                yield f"{unit} is the unit of {name}"
            for path in filter(None, (each.environment.get("DIRECTORY"), each.config_directory)):
                if own.is_relative_to(other := Path(path).resolve()) or other.is_relative_to(own):
                    yield f"{self._directory} overlaps with {path} of {name}"

    def remove(self, work: Path, *, purges: bool) -> CallResult:
        """Has the updater take the application away, and deletes its files. `work` is the updater's own directory."""
        setups = self.read()
        if setups.current.updater == PURGED:
            return CallResult(0, "")
        # After a removal, the last updater may still have data outside of the directory.
        last = setups.earlier[:1] if setups.current.updater == REMOVED else (setups.current,)
        _make_readable(self._directory)
        if last:
            settings = self.settings(last[0])
            environment = settings.environment | {
                "SOUVERIX_COMPONENT": self._name,
                "SOUVERIX_DIR": str(work),
                "SOUVERIX_PURGE": "1" * purges,
            }
            result = call(
                settings.program,
                "remove",
                environment,
                work,
                settings.verb_timeout_s,
                in_memory=True,
            )
            if result.exit_code:
                return result
        for path in self._directory.iterdir():
            if path.name in _INSTALLED:
                _delete(path)
        if self.generations.exists():
            erase(self.generations)
        if purges:
            shutil.rmtree(self._directory)
            erase(self._file)
        else:
            self.write(Setups(earlier=last))
        return CallResult(0, "")


def purge_all(declared: Declared) -> None:
    """Removes all applications with their data. One that fails does not keep the others. Raises OSError."""
    problems = []
    for name in declared.applications.added():
        try:
            with tempfile.TemporaryDirectory() as work:
                result = Installation(name, declared).remove(Path(work), purges=True)
            if result.exit_code:
                problems.append(f"{name}: {result.reason}")
        except (OSError, ValueError) as error:
            problems.append(f"{name}: {error}")
    if problems:
        raise OSError("; ".join(problems))


def _delete(path: Path) -> None:
    """Overwrites nothing: the application's user may have put hard links there."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()


def _make_readable(directory: Path) -> None:
    """Makes the missing directories of a path whatever the umask is: applications run as other users."""
    for each in reversed((directory, *directory.parents)):
        if not each.exists():
            each.mkdir()
            each.chmod(0o755)
