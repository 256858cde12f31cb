"""The calls of one component's updater and hook, with the files and variables that they get."""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING

from souverix.node.logs import EventLog
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.storage.tmpfs import is_on_tmpfs
from souverix.node.updates.comparison import content_variables
from souverix.node.updates.declaration import SHIPPED, ComponentSettings
from souverix.node.updates.file_list import FileChecker
from souverix.node.updates.records import RUNNING_FILE, Measured, Record, Target, Update
from souverix.node.updates.states import State
from souverix.node.updates.updater import (
    EXIT_REFUSED,
    EXIT_TEMPFAIL,
    RUN_VARIABLE,
    TIMED_OUT,
    CallResult,
    call,
    failure_of,
    measured_in,
)
from souverix.node.updates.verification import ReleaseGate
from souverix.node.updates.work_directory import ImageRefused, PayloadUnusable, WorkDirectory
from souverix.settings.config_files import FILES_KEY, MANIFEST_FILE
from souverix.trust.errors import SecretNotDelivered, SecretUnreadable
from souverix.trust.secret_values import PREFIX

if TYPE_CHECKING:
    from souverix.node.updates.config_files.generations import ConfigFiles

INSPECT_TIMEOUT_S = 30.0
"""How long an inspection may take, and the answer of a hook."""

RESTART_PAUSE_S = 30.0
"""Pause between two tries to restart a component whose secrets have come back."""

NOTHING: Mapping[str, str] = MappingProxyType({})


class Calls:
    """Calls the programs of one component. All methods can raise OSError."""

    def __init__(
        self,
        name: str,
        settings: ComponentSettings,
        shared: AgentFiles,
        work: WorkDirectory,
        gate: ReleaseGate,
        monotonic_s: Callable[[], float],
    ) -> None:
        self._name, self._settings = name, settings
        self._shared, self._work, self._gate = shared, work, gate
        self._log = EventLog(component=name)
        self._secrets = NodeSecrets(shared.state_dir)
        self._monotonic_s, self._restart_s = monotonic_s, 0.0
        self._has_checked_disk = False
        self._files = FileChecker(monotonic_s)
        #: Why the component could not be inspected the last time; empty if it could.
        self.problem = ""
        #: The labels on which the result of the last `stage` depends.
        self.label_names: tuple[str, ...] = ()

    def open_secrets(self, target: Target, record: Record) -> str:
        """With keys in a TPM, provides the component's files with secrets. Returns why it cannot; empty if it has."""
        try:
            if self._work.secrets_copy.exists() or self._needs_tmpfs(target, record):
                self._secrets.keys()
                self._work.open_secrets()
        except (OSError, SecretUnreadable) as error:
            return str(error)
        return ""

    def _needs_tmpfs(self, target: Target, record: Record) -> bool:
        if not self._secrets.is_in_tpm:
            return False
        parts = [each for u in record.updates for each in (u.target, u.previous)]
        configs = [each.config for each in (target, record.measured, *parts) if each]
        if not self._has_checked_disk:  # An update that failed before the move may have left one.
            with contextlib.suppress(FileNotFoundError, ValueError):
                left = self._work.config_file.read_text("utf-8")
                if PREFIX in self._secrets.hidden(left, configs[:1]):
                    return True
            self._has_checked_disk = True
        return any(PREFIX in each for each in configs)

    @property
    def is_restart_due(self) -> bool:
        """Whether `restart_with_secrets` should be called now."""
        secret = self._work.secret_directory
        return bool(secret and secret.restarts_left) and self._monotonic_s() >= self._restart_s

    def restart_with_secrets(self, record: Record) -> bool:
        """Restarts a component that may have started without its files. Returns whether the updater was called."""
        secret, state = self._work.secret_directory, record.update and record.update.state
        # These end with a restart, and their work may be half done.
        if secret is None or state in (State.APPLYING, State.ROLLING_BACK):
            return False
        secret.ask_for_restart(secret.restarts_left - 1)
        more, timeout_s = {"SOUVERIX_SECRETS_RESTORED": "1"}, self._settings.verb_timeout_s
        result = CallResult(0, "")
        # `stage` forgets what `apply` would install, but also the way back of an update.
        if state is State.STAGING or not (record.update or record.soaking):
            result = self._call("stage", Target(), None, timeout_s, more)
        if not result.exit_code:
            result = self._call("apply", Target(), None, timeout_s, more)
        if result.exit_code:
            self._restart_s = self._monotonic_s() + RESTART_PAUSE_S
            self._log.warning("restart_failed", reason=result.reason)
        return True

    def _move_secrets(self, config_file: Path | None, files: ConfigFiles | None) -> None:
        """Takes files off the disk that were written before the node's keys moved, or by hand."""
        if (secret := self._work.secret_directory) is None:
            return
        from souverix.node.updates.config_files.directory import Directory

        # A container needs another mount to follow the links.
        needs_restart = self._settings.program.name in ("podman", "compose")
        if files is not None:
            files.move_secrets(needs_restart=needs_restart)
        if config_file and self._settings.program.parent == SHIPPED:
            directory = Directory(config_file.parent.resolve(), secret.path)
            secret.take(directory, config_file.name, needs_restart=needs_restart)

    def _with_warning(self, measured: Measured, file: Path | None) -> Measured:
        """Adds a value if the owner's updater keeps secrets on the disk of a node that should have none there."""
        if self._work.secret_directory and file and not is_on_tmpfs(file):
            return replace(measured, values=measured.values | {"secrets_on_disk": str(file)})
        return measured

    def measure(self, expected: Target, target: Target, record: Record) -> Measured | None:
        """Inspects the component, which should be like `expected`. None: nothing is known of it now."""
        result = self._call("inspect", target, record.update, INSPECT_TIMEOUT_S)
        measured, problem = None, result.reason
        if result.exit_code == 0:
            try:
                found = self._measured_in(result)
                files = self._config_files(result.release_directory, found.config)
                config = self._without_secrets(found, expected, record).config
                secret_file = result.config_file if PREFIX in config else None
                self._move_secrets(secret_file, files)
                if files:
                    found = files.measure(found, result.release_directory, record)
                measured = self._with_warning(replace(found, config=config), secret_file)
                problem = ""
            except (ValueError, SecretUnreadable) as error:
                problem = str(error)
        if problem and problem != self.problem:
            self._log.warning("inspect_failed", reason=problem)
        self.problem = problem
        return measured

    def _measured_in(self, result: CallResult) -> Measured:
        masker = cache(self._secrets.masker)  # Most inspections have no text to mask.
        return measured_in(result.output, self._files, lambda text: text and masker()(text))

    def _without_secrets(self, measured: Measured, expected: Target, record: Record) -> Measured:
        """Encrypts the secret values in a measured configuration, because it is written down and reported.

        Equal values get the texts of `expected`, so that the configurations are equal, too. Raises SecretUnreadable.
        """
        last = record.measured
        known = [expected.config, last.config if last else ""]
        for update in filter(None, (record.update, record.soaking)):
            known += [update.target.config, update.previous.config]
        return replace(measured, config=self._secrets.hidden(measured.config, known))

    def provide_payload(self, state: State, desired: Target) -> CallResult | None:
        """Provides the version's content. Returns what counts as the result of the verb if it cannot be called.

        Raises PayloadUnusable while staging. Later, the agent may have deleted the content, and most updaters have
        their own copy.
        """
        self.label_names = ()
        if not desired.payload:
            if state is State.STAGING and desired.version and desired.requires_content:
                return CallResult(EXIT_REFUSED, "the version has no content, and must have one")
            return None
        if state is not State.STAGING:
            if not self._work.payload_file(desired).exists():
                with contextlib.suppress(PayloadUnusable, OSError):
                    self._work.provide_payload(desired)
            return None
        try:
            self._work.provide_payload(desired)
        except ImageRefused as error:
            return CallResult(EXIT_REFUSED, str(error))
        except OSError as error:
            return CallResult(EXIT_TEMPFAIL, f"the content cannot be copied: {error.strerror}")
        return None

    def change(self, verb: str, desired: Target, update: Update) -> CallResult:
        """Calls a verb that changes the component. Only now, the secret values in its configuration are decrypted."""
        try:
            config = self._secrets.decrypted(desired.config)
            if PREFIX in desired.config and self._secrets.is_in_tpm:
                self._work.open_secrets()  # The keys may have moved since this step began.
        except SecretUnreadable as error:
            may_wait = isinstance(error, SecretNotDelivered) and update.state is State.STAGING
            return CallResult(EXIT_TEMPFAIL if may_wait else EXIT_REFUSED, str(error))
        run = secrets.token_hex(8)
        self._shared.write(RUNNING_FILE, run.encode())
        if config:
            self._work.write_config(config)
        more = {RUN_VARIABLE: run}
        if update.state is State.ROLLING_BACK and update.is_first_config:
            more["SOUVERIX_REMOVE_CONFIG"] = "1"
        result = self._write_files(desired, update, more)
        if (secret := self._work.secret_directory) and secret.restarts_left:
            more.pop("SOUVERIX_RELOAD", None)
        # The release goes back even if its files cannot.
        if not result.exit_code or update.state is State.ROLLING_BACK:
            called = self._call(verb, desired, update, self._settings.verb_timeout_s, more)
            result = result if result.exit_code else called
        if update.state is State.STAGING and not (result.exit_code or desired.is_restart):
            try:
                result = self._stage_files(desired, update, result.release_directory, more)
            except (ValueError, SecretUnreadable) as error:
                result = failure_of(error)
        self._shared.remove(RUNNING_FILE)
        return result

    def _config_files(self, release: Path | None = None, config: str = "") -> ConfigFiles | None:
        """Returns None if the component never had templates or a manifest. Raises ValueError."""
        has_manifest = release is not None and os.path.lexists(release / MANIFEST_FILE)
        if not (has_manifest or f'"{FILES_KEY}":' in config or self._work.generations.exists()):
            return None
        # Imported here, so that other nodes need no memory for it.
        from souverix.node.updates.config_files.generations import ConfigFiles

        return ConfigFiles(self._settings, self._work.generations, self._work.secret_directory)

    def _stage_files(
        self, desired: Target, update: Update, release: Path | None, more: Mapping[str, str]
    ) -> CallResult:
        """Prepares the files for a staged release, or for the one in force. Raises ValueError and SecretUnreadable."""
        config = desired.config or update.previous.config
        files = self._config_files(release, config)
        if files is None:
            return CallResult(0, "")
        if not desired.version:
            inspected = self._call("inspect", desired, update, INSPECT_TIMEOUT_S)
            if inspected.exit_code:
                return replace(inspected, exit_code=EXIT_TEMPFAIL)
            release = inspected.release_directory
            if release and (damage := self._measured_in(inspected).damage):
                raise ValueError(f"the release is damaged, so install it again: {damage}")

        def run(script: Path, directory: Path, variables: dict[str, str]) -> CallResult:
            settings, name = self._settings, {"SOUVERIX_COMPONENT": self._name}
            environment = {**settings.environment, **name, **more, **variables}
            ran = self._run(
                Path("sh"), str(script), environment, directory, settings.verb_timeout_s
            )
            return replace(ran, output=self._secrets.masked(ran.output))

        config = self._secrets.decrypted(config)
        result = files.stage(desired, update, release, config, run, is_pinned=self._gate.is_pinned)
        self.label_names = files.label_names
        return result

    def _write_files(self, desired: Target, update: Update, more: dict[str, str]) -> CallResult:
        """Writes the files that `apply` or `rollback` needs, and adds to the updater's variables."""
        try:
            if files := self._config_files():
                if update.state is State.APPLYING:
                    more |= files.apply(desired)
                elif update.state is State.ROLLING_BACK and not update.target.is_restart:
                    files.restore(desired.generation)
                more["SOUVERIX_CONFIG_PRIVATE"] = "1" if files.is_private else "0"
        except (OSError, ValueError) as error:
            return failure_of(error)
        return CallResult(0, "")

    def adopt(self, target: Target) -> None:
        """Has the updater compare what is installed with the content of a target."""
        with contextlib.suppress(PayloadUnusable, OSError):  # The content stays unknown.
            self._work.provide_payload(target)
            self._call("adopt", replace(target, config=""), None, self._settings.verb_timeout_s)
        self._work.remove_copies()

    def why_not_now(self, version: str) -> str:
        """Asks the owner's hook whether the component may be changed. Returns why not; empty if it may.

        A hook that fails holds nothing back: it may need the very application that the update repairs.
        """
        if not self._settings.before_change:
            return ""
        environment = {
            **self._settings.environment,
            "SOUVERIX_COMPONENT": self._name,
            "SOUVERIX_VERSION": version,
        }
        hook, directory = Path(self._settings.before_change), self._work.updater_directory()
        result = self._run(hook, "before-change", environment, directory, INSPECT_TIMEOUT_S)
        result = replace(result, output=self._secrets.masked(result.output))
        if result.exit_code in (EXIT_TEMPFAIL, TIMED_OUT):
            last_line = replace(result, output=result.output.strip().rpartition("\n")[2])
            return f"{self._name} says not now: {last_line.reason}"
        if result.exit_code != 0:
            self._log.warning("hook_failed", reason=result.reason)
        return ""

    def _run(
        self,
        program: Path,
        verb: str,
        environment: Mapping[str, str],
        directory: Path,
        timeout_s: float,
    ) -> CallResult:
        in_memory = self._secrets.is_in_tpm
        return call(program, verb, environment, directory, timeout_s, in_memory=in_memory)

    def _call(
        self,
        verb: str,
        desired: Target,
        update: Update | None,
        timeout_s: float,
        more: Mapping[str, str] = NOTHING,
    ) -> CallResult:
        directory = self._work.updater_directory()
        payload = self._work.payload_file(desired) if desired.payload else ""
        environment = {
            **self._settings.environment,
            "SOUVERIX_COMPONENT": self._name,
            "SOUVERIX_VERSION": desired.version,
            "SOUVERIX_PAYLOAD": str(payload),
            "SOUVERIX_IMAGE_ID": desired.image_id,
            "SOUVERIX_CONFIG": str(self._work.config_file) if desired.config else "",
            "SOUVERIX_DIR": str(directory),
            "SOUVERIX_UPDATERS": str(SHIPPED),
            **content_variables(verb, desired, self._gate.trusted(update, desired)),
            **more,
        }
        if secret := self._work.secret_directory:
            environment["SOUVERIX_SECRET_DIR"] = str(secret.path)
        result = self._run(self._settings.program, verb, environment, directory, timeout_s)
        if secret:
            try:
                secret.save()
            except OSError as error:  # Otherwise the last inspection would count for ever.
                return failure_of(error)
            if verb in ("apply", "rollback") and not result.exit_code:
                secret.ask_for_restart(0)
        if verb in ("inspect", "stage") and result.exit_code == 0:
            return result  # A short secret can be a part of a version or a path in it.
        return replace(result, output=self._secrets.masked(result.output))
