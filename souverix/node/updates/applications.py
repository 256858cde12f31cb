"""Applications: the components that declarations add and remove, within what the owner allows (decision 153).

The agent's files give only a name and a wish. The updater's variables come from the manifest of a release that has
passed the pins. Adding and removing are updates like any other.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from souverix.node.logs import EventLog
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.updates.calls import Calls
from souverix.node.updates.component import Component
from souverix.node.updates.declaration import (
    APPLICATION_FILE,
    COMPONENTS_DIRECTORY,
    WIPE_FILE,
    Declared,
    applications_in,
)
from souverix.node.updates.installation import Installation, Setup, Setups, purge_all
from souverix.node.updates.records import Measured, Record, Target, Update
from souverix.node.updates.states import State
from souverix.node.updates.updater import EXIT_REFUSED, MAX_REASON, CallResult
from souverix.node.updates.verification import ReleaseRefused
from souverix.settings.applications import MAX_APPLICATIONS, PURGED, REMOVALS


class ApplicationCalls(Calls):
    """Calls the updater of an application, as the manifest of each release says."""

    def __init__(self, installation: Installation, *arguments: Any) -> None:
        """The other arguments are those of `Calls`."""
        super().__init__(*arguments)
        self._installation = installation
        self._gate.is_application = True
        self._work.generations = installation.generations

    def measure(self, expected: Target, target: Target, record: Record) -> Measured | None:
        """Also tells whether the application is installed. If it is not, no updater is called."""
        try:
            current = self._installation.read().current
        except (OSError, ValueError) as error:
            self.problem = str(error)
            return None
        if current.updater in REMOVALS:
            self.problem = ""
            return Measured(updater=current.updater)
        self._settings = self._installation.settings(current)
        measured = super().measure(expected, target, record)
        if measured is None and target.is_removal:  # What is broken can still be removed.
            measured = Measured(health="failed", reason=self.problem)
        return measured and replace(measured, updater=current.updater)

    def change(self, verb: str, desired: Target, update: Update) -> CallResult:
        """Raises ReleaseRefused if the manifest is not of this application."""
        if desired.is_removal and (desired.version or desired.config):
            return CallResult(EXIT_REFUSED, "a removal has no version and no configuration")
        try:
            if desired.is_removal:
                return self._remove(update.state, purges=desired.updater == PURGED)
            setup = self._setup_for(update, desired)
        except ValueError as error:
            return CallResult(EXIT_REFUSED, str(error))
        if setup.updater in REMOVALS:
            return CallResult(EXIT_REFUSED, "it is not installed: declare an updater and a version")
        if desired.updater not in ("", setup.updater):
            return CallResult(EXIT_REFUSED, f"it is installed by {setup.updater}: remove it first")
        self._settings = self._installation.settings(setup)
        result = super().change(verb, desired, update)
        if update.state is State.STAGING and desired.version and not result.exit_code:
            self._installation.write(replace(self._installation.read(), staged=setup))
        return result

    def restart_with_secrets(self, record: Record) -> bool:
        """Calls the updater of the installed release, if there is one."""
        return self._use_installed_release() and super().restart_with_secrets(record)

    def why_not_now(self, version: str) -> str:
        """Asks the hook of the installed release, not that of a staged one."""
        return super().why_not_now(version) if self._use_installed_release() else ""

    def _use_installed_release(self) -> bool:
        """Switches to the settings of the installed release. Returns False if there is none."""
        with contextlib.suppress(ValueError):  # The next inspection reports it.
            current = self._installation.read().current
            if current.updater not in REMOVALS:
                self._settings = self._installation.settings(current)
                return True
        return False

    def _remove(self, state: State, *, purges: bool) -> CallResult:
        if state in (State.STAGING, State.COMMITTING):
            return CallResult(0, "")
        try:
            result = self._installation.remove(self._work.updater_directory(), purges=purges)
        except OSError as error:
            return CallResult(1, str(error))
        if not result.exit_code:
            self._work.config_file.unlink(missing_ok=True)
            self._work.erase_secrets()
        return replace(result, output=self._secrets.masked(result.output))

    def _setup_for(self, update: Update, desired: Target) -> Setup:
        """Returns the setup for an update's verb, and notes which one is in force from now on. Raises ValueError."""
        setups = self._installation.read()
        state, current, staged = update.state, setups.current, setups.staged
        if state is State.STAGING and desired.version:
            setup = self._setup_in(desired, desired.updater or current.updater)
            is_new = current.updater == PURGED
            self._installation.write(Setups() if is_new else replace(setups, staged=None))
            return setup
        if not desired.version or (desired.version == current.version and not update.reinstalls):
            return current  # Another setup of this version is that of another content.
        if state is State.APPLYING and staged and staged.version == desired.version:
            others = (each for each in setups.earlier if each.version != current.version)
            self._installation.write(Setups(current=staged, earlier=(current, *others)[:2]))
            return staged
        if state is State.ROLLING_BACK and current.updater not in REMOVALS:
            for at, each in enumerate(setups.earlier):
                if each.version == desired.version:
                    self._installation.write(Setups(current=each, earlier=setups.earlier[at + 1 :]))
                    return each
        return current

    def _setup_in(self, desired: Target, updater: str) -> Setup:
        """Reads the manifest of a release that the gate has admitted. Raises ValueError and ReleaseRefused."""
        if not desired.payload or desired.image_id:
            raise ValueError(f"version {desired.version} needs an artifact with a tar archive")
        # Imported here, because a node without applications would keep it in its memory.
        from souverix.manifest.archive import read_archive

        with self._work.payload_file(desired).open("rb") as archive:
            manifest = release.manifest if (release := read_archive(archive)) else None
        if manifest is None or (manifest.component, manifest.updater) != (self._name, updater):
            needed = f'component = "{self._name}" and updater = "{updater}"'
            raise ReleaseRefused(f"the release needs a souverix.toml with {needed}"[:MAX_REASON])
        setup = Setup(
            version=desired.version,
            updater=updater,
            environment=manifest.environment,
            before_change=manifest.before_change,
        )
        if blocker := next(self._installation.blockers(setup), ""):
            raise ValueError(blocker)
        return setup


class Applications:
    """Keeps the applications among the components of the updating process."""

    def __init__(
        self, declared: Declared, state_dir: Path, work_dir: Path, pins_file: Path
    ) -> None:
        self._declared, self._state_dir = declared, state_dir
        self._component = partial(
            Component,
            state_dir=state_dir,
            work_dir=work_dir,
            pins_file=pins_file,
            secrets_directory=declared.secrets_directory,
        )
        self._problem = ""

    def refresh(self, components: dict[str, Component]) -> None:
        """Adds those that are installed or asked for, and drops the others. Purges all if the node is wiped."""
        if not self._declared.applications.updaters:
            return
        try:
            if (self._state_dir / WIPE_FILE).exists():
                purge_all(self._declared)
            else:
                self._refresh(components)
            self._problem = ""
        except OSError as error:
            if str(error) != self._problem:
                EventLog().error("disk_write_failed", cause=error)
            self._problem = str(error)

    def _refresh(self, components: dict[str, Component]) -> None:
        own, asked = self._declared.components, applications_in(self._state_dir)
        found = dict.fromkeys((*self._declared.applications.added(), *asked))
        names = [name for name in found if name not in own][:MAX_APPLICATIONS]
        for name in components.keys() - {*own, *names}:
            components.pop(name).step()  # It erases its work directory.
        for name in names:
            if name not in asked:  # The agent has lost its files, and must report it again.
                shared = AgentFiles(self._state_dir, COMPONENTS_DIRECTORY, name)
                shared.create()
                shared.write(APPLICATION_FILE, b"")
            if name not in components:
                installation = Installation(name, self._declared)
                components[name] = self._component(
                    name,
                    installation.settings(Setup()),
                    members=components,
                    calls=partial(ApplicationCalls, installation),
                )
