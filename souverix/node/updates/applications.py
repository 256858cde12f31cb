"""Applications: components that the desired state adds and removes, within limits set by the node owner.

The agent is untrusted, so its files provide only an application's name and target. The updater's environment comes from
the manifest of a release that has passed signature verification. Adding and removing an application are ordinary
updates.
"""

import contextlib
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from souverix.node.logs import EventLog
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.updates.component import Component
from souverix.node.updates.declaration import (
    APPLICATION_FILE,
    COMPONENTS_DIRECTORY,
    WIPE_FILE,
    UpdaterServiceSettings,
    list_applications,
)
from souverix.node.updates.installation import Installation, ReleaseSetup, ReleaseSetups, purge_all
from souverix.node.updates.records import ComponentRecord, Measurement, Target, Update
from souverix.node.updates.runner import UpdaterRunner
from souverix.node.updates.states import UpdateState
from souverix.node.updates.updater import EXIT_REJECTED, MAX_REASON_CHARS, CallResult
from souverix.node.updates.verification import ReleaseRejected
from souverix.settings.applications import MAX_APPLICATIONS, PURGED, REMOVALS

# Imported lazily to save memory on nodes without applications.
lazy from souverix.manifest.archive import read_archive


class ApplicationRunner(UpdaterRunner):
    """Runs an application's updater with the settings from each release's manifest."""

    def __init__(self, installation: Installation, *arguments: Any) -> None:
        """Passes the remaining arguments to the base class."""
        super().__init__(*arguments)
        self._installation = installation
        self._gate.is_application = True
        self._work.generations = installation.generations

    def measure(self, expected: Target, target: Target, record: ComponentRecord) -> Measurement | None:
        """Inspects the application and reports whether it is installed. Skips the updater if it is not."""
        try:
            current = self._installation.read().current
        except (OSError, ValueError) as error:
            self.problem = str(error)
            return None
        if current.updater in REMOVALS:
            self.problem, self.scripts = "", None
            return Measurement(updater=current.updater)
        self._settings = self._installation.settings(current)
        measurement = super().measure(expected, target, record)
        if measurement is None and target.is_removal:  # A broken application can still be removed.
            measurement = Measurement(health="failed", reason=self.problem)
        return measurement and replace(measurement, updater=current.updater)

    def change(self, verb: str, desired: Target, update: Update) -> CallResult:
        """Runs an updater command. Raises `ReleaseRejected` if the release manifest is for another application."""
        if desired.is_removal and (desired.version or desired.config):
            return CallResult(EXIT_REJECTED, "a removal cannot specify a version or configuration")
        try:
            if desired.is_removal:
                return self._remove(update.state, purge=desired.updater == PURGED)
            setup = self._select_setup(update, desired)
        except ValueError as error:
            return CallResult(EXIT_REJECTED, str(error))
        if setup.updater in REMOVALS:
            return CallResult(EXIT_REJECTED, "the application is not installed; specify an updater and a version")
        if desired.updater not in ("", setup.updater):
            return CallResult(
                EXIT_REJECTED, f"the application was installed with updater {setup.updater}; remove it first"
            )
        self._settings = self._installation.settings(setup)
        result = super().change(verb, desired, update)
        if update.state is UpdateState.STAGING and desired.version and not result.exit_code:
            self._installation.write(replace(self._installation.read(), staged=setup))
        return result

    def restart_with_secrets(self, record: ComponentRecord) -> bool:
        """Calls the updater of the installed release, if there is one."""
        return self._use_installed_release() and super().restart_with_secrets(record)

    def has_hook(self) -> bool:
        """Selects the hook of the installed release, not of the staged one, and returns whether there is one."""
        return self._use_installed_release() and super().has_hook()

    def _use_installed_release(self) -> bool:
        """Switches to the settings of the installed release. Returns False if there is none."""
        with contextlib.suppress(ValueError):  # The next inspection reports the error.
            current = self._installation.read().current
            if current.updater not in REMOVALS:
                self._settings = self._installation.settings(current)
                return True
        return False

    def _remove(self, state: UpdateState, *, purge: bool) -> CallResult:
        if state in (UpdateState.STAGING, UpdateState.COMMITTING):
            return CallResult(0, "")
        try:
            result = self._installation.remove(self._work.updater_directory(), purge=purge)
        except OSError as error:
            return CallResult(1, str(error))
        if not result.exit_code:
            self._work.config_file.unlink(missing_ok=True)
            self._work.erase_secrets()
        return replace(result, output=self._secrets.mask(result.output))

    def _select_setup(self, update: Update, desired_target: Target) -> ReleaseSetup:
        """Returns the release's updater settings for the next update step, and persists any change. Raises
        ValueError.
        """
        setups = self._installation.read()
        state, current_setup, staged_setup = update.state, setups.current, setups.staged
        if state is UpdateState.STAGING and desired_target.version:
            setup = self._read_setup(desired_target, desired_target.updater or current_setup.updater)
            is_new = current_setup.updater == PURGED
            self._installation.write(ReleaseSetups() if is_new else replace(setups, staged=None))
            return setup
        if not desired_target.version or (desired_target.version == current_setup.version and not update.reinstalls):
            return current_setup  # Any other setup for this version belongs to different content.
        if state is UpdateState.APPLYING and staged_setup and staged_setup.version == desired_target.version:
            other_setups = (earlier for earlier in setups.earlier if earlier.version != current_setup.version)
            self._installation.write(ReleaseSetups(current=staged_setup, earlier=(current_setup, *other_setups)[:2]))
            return staged_setup
        if state is UpdateState.ROLLING_BACK and current_setup.updater not in REMOVALS:
            for index, earlier_setup in enumerate(setups.earlier):
                if earlier_setup.version == desired_target.version:
                    self._installation.write(ReleaseSetups(current=earlier_setup, earlier=setups.earlier[index + 1 :]))
                    return earlier_setup
        return current_setup

    def _read_setup(self, desired_target: Target, updater: str) -> ReleaseSetup:
        """Reads the setup from the manifest of an admitted release. Raises ValueError or `ReleaseRejected`."""
        if not desired_target.payload or desired_target.image_id:
            raise ValueError(f"version {desired_target.version} requires an artifact that is a tar archive")
        with self._work.payload_file(desired_target).open("rb") as archive:
            manifest = release.manifest if (release := read_archive(archive)) else None
        if manifest is None or (manifest.component, manifest.updater) != (self._name, updater):
            required_fields = f'component = "{self._name}" and updater = "{updater}"'
            raise ReleaseRejected(f"the release needs a souverix.toml with {required_fields}"[:MAX_REASON_CHARS])
        setup = ReleaseSetup(
            version=desired_target.version,
            updater=updater,
            environment=manifest.environment,
            before_change=manifest.before_change,
        )
        if blocker := next(self._installation.blockers(setup), ""):
            raise ValueError(blocker)
        return setup


class Applications:
    """Keeps the updater service's component list in sync with the installed and requested applications."""

    def __init__(
        self, service_settings: UpdaterServiceSettings, state_dir: Path, work_dir: Path, pins_file: Path
    ) -> None:
        self._service_settings, self._state_dir = service_settings, state_dir
        self._create_component = partial(
            Component,
            state_dir=state_dir,
            work_dir=work_dir,
            pins_file=pins_file,
            secrets_directory=service_settings.secrets_directory,
        )
        self._problem = ""

    def refresh(self, components: dict[str, Component]) -> None:
        """Adds installed or requested applications and drops the rest. Purges all of them if the node is
        being wiped.
        """
        if not self._service_settings.applications.updaters:
            return
        try:
            if (self._state_dir / WIPE_FILE).exists():
                purge_all(self._service_settings)
            else:
                self._refresh(components)
            self._problem = ""
        except OSError as error:
            if str(error) != self._problem:
                EventLog().error("disk_write_failed", cause=error)
            self._problem = str(error)

    def _refresh(self, components: dict[str, Component]) -> None:
        configured_components, requested_names = self._service_settings.components, list_applications(self._state_dir)
        candidates = dict.fromkeys((*self._service_settings.applications.list_added(), *requested_names))
        names = [name for name in candidates if name not in configured_components][:MAX_APPLICATIONS]
        for name in components.keys() - {*configured_components, *names}:
            components.pop(name).step()  # The final step erases the work directory.
        for name in names:
            # The agent lost its state; make it report the application again.
            if name not in requested_names:
                agent_files = AgentFiles(self._state_dir, COMPONENTS_DIRECTORY, name)
                agent_files.create()
                agent_files.write(APPLICATION_FILE, b"")
            if name not in components:
                installation = Installation(name, self._service_settings)
                components[name] = self._create_component(
                    name,
                    installation.settings(ReleaseSetup()),
                    members=components,
                    calls=partial(ApplicationRunner, installation),
                )
