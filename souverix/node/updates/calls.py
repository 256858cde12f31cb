"""The calls of one component's updater and hook, with the files and variables that they get."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType

from souverix.node.logs import EventLog
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.storage.node_secrets import NodeSecrets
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
    measured_in,
)
from souverix.node.updates.verification import ReleaseGate
from souverix.node.updates.work_directory import ImageRefused, PayloadUnusable, WorkDirectory
from souverix.trust.errors import SecretUnreadable

INSPECT_TIMEOUT_S = 30.0
"""How long an inspection may take, and the answer of a hook."""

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
        self._files = FileChecker(monotonic_s)
        #: Why the component could not be inspected the last time; empty if it could.
        self.problem = ""

    def measure(self, expected: Target, target: Target, record: Record) -> Measured | None:
        """Inspects the component, which should be like `expected`. None: nothing is known of it now."""
        result = self._call("inspect", target, record.update, INSPECT_TIMEOUT_S)
        measured, problem = None, result.reason
        if result.exit_code == 0:
            try:
                found = measured_in(result.output, self._files)
                measured = self._without_secrets(found, expected, record)
                problem = ""
            except (ValueError, SecretUnreadable) as error:
                problem = str(error)
        if problem and problem != self.problem:
            self._log.warning("inspect_failed", reason=problem)
        self.problem = problem
        return measured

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
        except SecretUnreadable as error:
            return CallResult(EXIT_REFUSED, str(error))
        run = secrets.token_hex(8)
        self._shared.write(RUNNING_FILE, run.encode())
        if config:
            self._work.write_config(config)
        more = {RUN_VARIABLE: run}
        if update.state is State.ROLLING_BACK and update.is_first_config:
            more["SOUVERIX_REMOVE_CONFIG"] = "1"
        result = self._call(verb, desired, update, self._settings.verb_timeout_s, more)
        self._shared.remove(RUNNING_FILE)
        return result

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
        result = call(hook, "before-change", environment, directory, INSPECT_TIMEOUT_S)
        if result.exit_code in (EXIT_TEMPFAIL, TIMED_OUT):
            last_line = replace(result, output=result.output.strip().rpartition("\n")[2])
            return f"{self._name} says not now: {last_line.reason}"
        if result.exit_code != 0:
            self._log.warning("hook_failed", reason=result.reason)
        return ""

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
        return call(self._settings.program, verb, environment, directory, timeout_s)
