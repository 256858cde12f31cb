"""Runs a component's updater and hook, and prepares their files and environment variables."""

import contextlib
import os
import secrets
import stat
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import MappingProxyType

from souverix.node.logs import EventLog
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.storage.tmpfs import is_on_tmpfs
from souverix.node.updates.comparison import content_variables
from souverix.node.updates.declaration import BUILTIN_UPDATERS_DIR, ComponentSettings
from souverix.node.updates.file_list import FileChecker
from souverix.node.updates.records import RUNNING_FILE, ComponentRecord, Measurement, Target, Update
from souverix.node.updates.release_scripts import ReleaseScripts, find_release_scripts
from souverix.node.updates.states import UpdateState
from souverix.node.updates.updater import (
    EXIT_REJECTED,
    EXIT_TEMPFAIL,
    RELOAD_VARIABLE,
    RUN_VARIABLE,
    TIMED_OUT,
    CallResult,
    error_to_result,
    parse_inspection,
    run_updater,
)
from souverix.node.updates.verification import ReleaseGate
from souverix.node.updates.work_directory import ImageRejected, PayloadUnusable, WorkDirectory
from souverix.settings.config_files import FILES_KEY, MANIFEST_FILE
from souverix.trust.errors import SecretNotDelivered, SecretUnreadable
from souverix.trust.secret_values import PREFIX
lazy from souverix.node.updates.config_files.directory import Directory

# Imported lazily to save memory on nodes that do not use templates.
lazy from souverix.node.updates.config_files.generations import ConfigFiles

INSPECT_TIMEOUT_S = 30.0
"""Timeout for an inspection or a hook."""

RESTART_RETRY_S = 30.0
"""Delay between attempts to restart a component after its secrets have been restored."""

NO_VARIABLES: Mapping[str, str] = MappingProxyType({})


class UpdaterRunner:
    """Runs one component's updater and hook. All methods can raise OSError."""

    def __init__(
        self,
        name: str,
        settings: ComponentSettings,
        agent_files: AgentFiles,
        work: WorkDirectory,
        gate: ReleaseGate,
        monotonic_s: Callable[[], float],
    ) -> None:
        self._name, self._settings = name, settings
        self._agent_files, self._work, self._gate = agent_files, work, gate
        self._log = EventLog(component=name)
        self._secrets = NodeSecrets(agent_files.state_dir)
        self._monotonic_s, self._restart_s = monotonic_s, 0.0
        self._has_checked_disk = False
        self._file_checker = FileChecker(monotonic_s)
        #: Why the last inspection failed, or empty if it succeeded.
        self.problem = ""
        #: The labels on which the result of the last `stage` depends.
        self.label_names: tuple[str, ...] = ()
        #: The scripts that the last successful inspection found, or None if there were none.
        self.scripts: ReleaseScripts | None = None

    def open_secrets(self, target: Target, record: ComponentRecord) -> str:
        """Restores the component's secret files on a TPM-backed node. Returns an error message, or "" on success."""
        try:
            if self._work.secrets_copy.exists() or self._needs_tmpfs(target, record):
                self._secrets.keys()
                self._work.open_secrets()
        except (OSError, SecretUnreadable) as error:
            return str(error)
        return ""

    def _needs_tmpfs(self, target: Target, record: ComponentRecord) -> bool:
        """Returns whether the component has secrets that must be kept off the disk of a TPM-backed node."""
        if not self._secrets.is_in_tpm:
            return False
        targets = [version for update in record.updates for version in (update.target, update.previous)]
        configs = [source.config for source in (target, record.measured, *targets) if source]
        # An update that failed before TPM migration may have left secrets on disk.
        if not self._has_checked_disk:
            with contextlib.suppress(FileNotFoundError, ValueError):
                stored_config = self._work.config_file.read_text("utf-8")
                if PREFIX in self._secrets.encrypt_config(stored_config, configs[:1]):
                    return True
            self._has_checked_disk = True
        return any(PREFIX in config for config in configs)

    @property
    def is_restart_pending(self) -> bool:
        """Whether the component has yet to be restarted with its restored secret files."""
        secret_directory = self._work.secret_directory
        return bool(secret_directory and secret_directory.restarts_left)

    @property
    def is_restart_due(self) -> bool:
        """Whether `restart_with_secrets` should be called now."""
        return self.is_restart_pending and self._monotonic_s() >= self._restart_s

    def restart_with_secrets(self, record: ComponentRecord) -> bool:
        """Restarts a component that may have started without its secret files. Returns whether the updater ran."""
        secret_directory, state = self._work.secret_directory, record.update and record.update.state
        # These states end with a restart anyway, and their changes may be incomplete.
        if secret_directory is None or state in (UpdateState.APPLYING, UpdateState.ROLLING_BACK):
            return False
        secret_directory.request_restart(secret_directory.restarts_left - 1)
        extra_env, timeout_s = {"SOUVERIX_SECRETS_RESTORED": "1"}, self._settings.verb_timeout_s
        result = CallResult(0, "")
        # An empty `stage` clears the staged release so that `apply` only restarts. It also discards the rollback
        # target, so skip it while an update still needs one.
        if state is UpdateState.STAGING or not (record.update or record.soaking):
            result = self._run_verb("stage", Target(), None, timeout_s, extra_env)
        if not result.exit_code:
            result = self._run_verb("apply", Target(), None, timeout_s, extra_env)
        if result.exit_code:
            self._restart_s = self._monotonic_s() + RESTART_RETRY_S
            self._log.warning("restart_failed", reason=result.reason)
        return True

    def _move_secrets(self, config_file: Path | None, files: ConfigFiles | None) -> None:
        """Moves secret files to tmpfs if they were written manually, or before the node's keys moved to a TPM."""
        if (secret_directory := self._work.secret_directory) is None:
            return
        # A container needs an additional mount to resolve the symlinks.
        needs_restart = self._settings.program.name in ("podman", "compose")
        if files is not None:
            files.move_secrets(needs_restart=needs_restart)
        if config_file and self._settings.program.parent == BUILTIN_UPDATERS_DIR:
            directory = Directory(config_file.parent.resolve(), secret_directory.path)
            secret_directory.move_to_tmpfs(directory, config_file.name, needs_restart=needs_restart)

    def _flag_secrets_on_disk(self, measurement: Measurement, file: Path | None) -> Measurement:
        """Adds the `secrets_on_disk` value if a custom updater stores secrets on the disk of a TPM-backed node."""
        if self._work.secret_directory and file and not is_on_tmpfs(file):
            return replace(measurement, values=measurement.values | {"secrets_on_disk": str(file)})
        return measurement

    def _list_exposed_files(self, config_file: Path | None, files: ConfigFiles | None) -> tuple[str, ...]:
        """Returns the world-readable files of a component whose configuration contains secrets."""
        paths = files.list_private_files() if files else []
        # No other user can enter the updater's own directory.
        if config_file and not config_file.is_relative_to(self._work.updater_directory()):
            paths.append(config_file)
        return tuple(sorted(str(path) for path in paths if _is_world_readable(path)))

    def measure(self, expected: Target, target: Target, record: ComponentRecord) -> Measurement | None:
        """Inspects the component, whose expected state is `expected`. Returns None and sets `problem` on failure."""
        result = self._run_verb("inspect", target, record.update, INSPECT_TIMEOUT_S)
        measurement, problem = None, result.reason
        if result.exit_code == 0:
            try:
                inspection = self._parse_inspection(result)
                self.scripts = find_release_scripts(result, inspection)
                files = self._get_config_files(result.release_directory, inspection.config)
                config = self._encrypt_secrets(inspection, expected, record).config
                secret_file = result.config_file if PREFIX in config else None
                self._move_secrets(secret_file, files)
                if files:
                    inspection = files.measure(inspection, result.release_directory, record)
                exposed_files = self._list_exposed_files(secret_file, files) if PREFIX in config else None
                inspection = replace(inspection, config=config, exposed_files=exposed_files)
                measurement = self._flag_secrets_on_disk(inspection, secret_file)
                problem = ""
            except (ValueError, SecretUnreadable) as error:
                problem = str(error)
        if problem and problem != self.problem:
            self._log.warning("inspect_failed", reason=problem)
        self.problem = problem
        return measurement

    def _parse_inspection(self, result: CallResult) -> Measurement:
        masker = cache(self._secrets.create_masker)  # Most inspections have no text to mask.
        return parse_inspection(result.output, self._file_checker, lambda text: text and masker()(text))

    def _encrypt_secrets(
        self, measurement: Measurement, expected_target: Target, record: ComponentRecord
    ) -> Measurement:
        """Encrypts the secret values in a measured configuration before it is stored and reported.

        Unchanged secrets reuse the ciphertexts in `expected_target`, so that equal configurations compare equal. Raises
        SecretUnreadable.
        """
        last_measured = record.measured
        known_configs = [expected_target.config, last_measured.config if last_measured else ""]
        for update in filter(None, (record.update, record.soaking)):
            known_configs += [update.target.config, update.previous.config]
        return replace(measurement, config=self._secrets.encrypt_config(measurement.config, known_configs))

    def provide_payload(self, state: UpdateState, desired: Target) -> CallResult | None:
        """Makes the target's payload available to the updater. Returns a failed result if the verb cannot run.

        Raises PayloadUnusable only while staging. In later states the agent may have deleted the payload, and most
        updaters have their own copy.
        """
        self.label_names = ()
        if not desired.payload:
            if state is UpdateState.STAGING and desired.version and desired.requires_content:
                return CallResult(EXIT_REJECTED, "an artifact is required, but none is registered for this version")
            return None
        if state is not UpdateState.STAGING:
            if not self._work.payload_file(desired).exists():
                with contextlib.suppress(PayloadUnusable, OSError):
                    self._work.provide_payload(desired)
            return None
        try:
            self._work.provide_payload(desired)
        except ImageRejected as error:
            return CallResult(EXIT_REJECTED, str(error))
        except OSError as error:
            return CallResult(EXIT_TEMPFAIL, f"failed to copy the artifact: {error.strerror}")
        return None

    def change(self, verb: str, desired: Target, update: Update) -> CallResult:
        """Runs an updater command that modifies the component, such as `apply`.

        Secret values in the configuration are decrypted only at this point.
        """
        try:
            config = self._secrets.decrypt_config(desired.config)
            if PREFIX in desired.config and self._secrets.is_in_tpm:
                self._work.open_secrets()  # The keys may have moved to the TPM during this step.
        except SecretUnreadable as error:
            may_wait = isinstance(error, SecretNotDelivered) and update.state is UpdateState.STAGING
            return CallResult(EXIT_TEMPFAIL if may_wait else EXIT_REJECTED, str(error))
        run_id = secrets.token_hex(8)
        self._agent_files.write(RUNNING_FILE, run_id.encode())
        if config:
            self._work.write_config(config)
        extra_env = {RUN_VARIABLE: run_id}
        if update.state is UpdateState.ROLLING_BACK and update.is_first_config:
            extra_env["SOUVERIX_REMOVE_CONFIG"] = "1"
        result = self._write_files(desired, update, extra_env)
        if self.is_restart_pending:
            extra_env.pop(RELOAD_VARIABLE, None)
        # Roll back the release even if its configuration files could not be restored.
        if not result.exit_code or update.state is UpdateState.ROLLING_BACK:
            verb_result = self._run_verb(verb, desired, update, self._settings.verb_timeout_s, extra_env)
            result = result if result.exit_code else verb_result
        if update.state is UpdateState.STAGING and not (result.exit_code or desired.is_restart):
            try:
                result = self._stage_files(desired, update, result.release_directory, extra_env)
            except (ValueError, SecretUnreadable) as error:
                result = error_to_result(error)
        self._agent_files.remove(RUNNING_FILE)
        return result

    def _get_config_files(self, release_dir: Path | None = None, config: str = "") -> ConfigFiles | None:
        """Returns the rendered files, or None if the component never had templates or a manifest. Raises ValueError."""
        has_manifest = release_dir is not None and os.path.lexists(release_dir / MANIFEST_FILE)
        if not (has_manifest or f'"{FILES_KEY}":' in config or self._work.generations.exists()):
            return None
        return ConfigFiles(self._settings, self._work.generations, self._work.secret_directory)

    def _stage_files(
        self, desired_target: Target, update: Update, release_dir: Path | None, extra_env: Mapping[str, str]
    ) -> CallResult:
        """Renders the configuration files for the staged or active release. Raises ValueError or SecretUnreadable."""
        config = desired_target.config or update.previous.config
        files = self._get_config_files(release_dir, config)
        if files is None:
            return CallResult(0, "")
        if not desired_target.version:
            inspect_result = self._run_verb("inspect", desired_target, update, INSPECT_TIMEOUT_S)
            if inspect_result.exit_code:
                return replace(inspect_result, exit_code=EXIT_TEMPFAIL)
            release_dir = inspect_result.release_directory
            if release_dir and (damage := self._parse_inspection(inspect_result).damage):
                raise ValueError(f"the installed release is corrupt and must be reinstalled: {damage}")

        def run(script: Path, directory: Path, variables: dict[str, str]) -> CallResult:
            settings, component_env = self._settings, {"SOUVERIX_COMPONENT": self._name}
            environment = {**settings.environment, **component_env, **extra_env, **variables}
            script_result = run_updater(Path("sh"), str(script), environment, directory, settings.verb_timeout_s)
            return replace(script_result, output=self._secrets.mask(script_result.output))

        config = self._secrets.decrypt_config(config)
        result = files.stage(desired_target, update, release_dir, config, run, is_pinned=self._gate.is_pinned)
        self.label_names = files.label_names
        return result

    def _write_files(self, desired_target: Target, update: Update, extra_env: dict[str, str]) -> CallResult:
        """Writes the configuration files for `apply` or `rollback`, and adds the related variables to `extra_env`."""
        is_private, result = _must_be_private(desired_target, update), CallResult(0, "")
        try:
            if files := self._get_config_files():
                if update.state is UpdateState.APPLYING:
                    extra_env |= files.apply(desired_target)
                elif update.state is UpdateState.ROLLING_BACK and not update.target.is_restart:
                    may_keep_running = not update.changes_release and self._is_as_healthy_as_before(update)
                    variables = files.restore(desired_target.generation)
                    extra_env |= variables if may_keep_running else {}
                is_private |= files.is_private
        except (OSError, ValueError) as error:
            result = error_to_result(error)
        if not update.target.is_restart:
            extra_env["SOUVERIX_CONFIG_PRIVATE"] = "1" if is_private else "0"
        return result

    def _is_as_healthy_as_before(self, update: Update) -> bool:
        """Inspects the component, and returns whether `update` has left its health intact."""
        result = self._run_verb("inspect", update.target, update, INSPECT_TIMEOUT_S)
        with contextlib.suppress(ValueError, SecretUnreadable):
            if result.exit_code == 0:
                health = self._parse_inspection(result).health
                return health in ("", "ok") or (health == "degraded" and update.was_unhealthy)
        return False

    def adopt(self, target: Target) -> None:
        """Asks the updater to compare the installed files with the target's payload."""
        # The installed digest remains unknown.
        with contextlib.suppress(PayloadUnusable, OSError):
            self._work.provide_payload(target)
            self._run_verb("adopt", replace(target, config=""), None, self._settings.verb_timeout_s)
        self._work.remove_copies()

    def has_hook(self) -> bool:
        """Returns whether the component has a `before_change` hook."""
        return bool(self._settings.before_change)

    def run_hook(self, verb: str, version: str) -> str:
        """Calls the hook with `verb`. Returns its reason for asking to be called again, or an empty string.

        A failing hook does not block the change, because it may depend on the application that the update repairs.
        """
        if not self.has_hook():
            return ""
        environment = {**self._settings.environment, "SOUVERIX_COMPONENT": self._name, "SOUVERIX_VERSION": version}
        hook, directory = Path(self._settings.before_change), self._work.updater_directory()
        result = run_updater(hook, verb, environment, directory, INSPECT_TIMEOUT_S)
        result = replace(result, output=self._secrets.mask(result.output))
        if result.exit_code in (EXIT_TEMPFAIL, TIMED_OUT):
            last_line = replace(result, output=result.output.strip().rpartition("\n")[2])
            return f"postponed by {self._name}: {last_line.reason}"
        if result.exit_code != 0:
            self._log.warning("hook_failed", verb=verb, reason=result.reason)
        return ""

    def _run_verb(
        self,
        verb: str,
        desired_target: Target,
        update: Update | None,
        timeout_s: float,
        extra_env: Mapping[str, str] = NO_VARIABLES,
    ) -> CallResult:
        """Runs one updater command (`verb`), passing the desired state in environment variables."""
        directory = self._work.updater_directory()
        payload = self._work.payload_file(desired_target) if desired_target.payload else ""
        environment = {
            **self._settings.environment,
            "SOUVERIX_COMPONENT": self._name,
            "SOUVERIX_VERSION": desired_target.version,
            "SOUVERIX_PAYLOAD": str(payload),
            "SOUVERIX_IMAGE_ID": desired_target.image_id,
            "SOUVERIX_CONFIG": str(self._work.config_file) if desired_target.config else "",
            "SOUVERIX_DIR": str(directory),
            "SOUVERIX_UPDATERS": str(BUILTIN_UPDATERS_DIR),
            **content_variables(verb, desired_target, self._gate.with_trusted_digest(update, desired_target)),
            **extra_env,
        }
        if secret_directory := self._work.secret_directory:
            environment["SOUVERIX_SECRET_DIR"] = str(secret_directory.path)
        result = run_updater(self._settings.program, verb, environment, directory, timeout_s)
        if secret_directory:
            try:
                secret_directory.save()
            # Report the failure, or the last inspection would stay current forever.
            except OSError as error:
                return error_to_result(error)
            if verb in ("apply", "rollback") and not result.exit_code:
                secret_directory.request_restart(0)
        if verb in ("inspect", "stage") and result.exit_code == 0:
            # Not masked, because a short secret could match part of a version or path.
            return result
        return replace(result, output=self._secrets.mask(result.output))


def _must_be_private(desired_target: Target, update: Update) -> bool:
    """Returns whether a verb must leave the configuration unreadable to other users.

    A rollback restores the previous access even to a secret, because the update may have failed for lack of it.
    """
    if update.state is UpdateState.ROLLING_BACK:
        return update.previously_exposed == ()
    return PREFIX in (desired_target.config or update.previous.config)


def _is_world_readable(path: Path) -> bool:
    with contextlib.suppress(OSError):
        return bool(path.stat().st_mode & stat.S_IROTH)
    return False
