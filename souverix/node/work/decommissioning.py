"""Runs the decommissioning hooks configured by the node owner (docs/deploy/nodes.md).

Hooks are invoked like updaters (docs/reference/updaters.md), with the step as the verb. They must be idempotent,
because a hook that is interrupted by a power loss runs again.
"""

import asyncio
import hashlib
from pathlib import Path
from typing import Final

from souverix.node.errors import CommandRejected, StepFailed
from souverix.node.logs import EventLog
from souverix.node.settings import DecommissioningSettings
from souverix.node.updates.updater import EXIT_TEMPFAIL
from souverix.node.work.hooks import HookRunner
from souverix.trust.documents import Json
from souverix.v1 import lifecycle_pb2

#: The hooks' working directory, relative to the agent's state directory.
DIRECTORY: Final = "decommissioning"

#: Delay before retrying a hook that reported a temporary failure.
TEMPFAIL_RETRY_S = 60.0


class DecommissionHooks:
    """One node's decommissioning hooks. `state_dir` is the agent's state directory."""

    def __init__(self, settings: DecommissioningSettings, state_dir: Path, node: str) -> None:
        self._timeout_s = settings.timeout_s
        self._runner = HookRunner(state_dir / DIRECTORY)
        self._log = EventLog(node)
        #: The verb and hook path for each step.
        self._hooks = {
            lifecycle_pb2.DECOMMISSION_STEP_WORKLOAD_MOVED: ("move-workload", settings.move_workload),
            lifecycle_pb2.DECOMMISSION_STEP_DATA_EXPORTED: ("export-data", settings.export_data),
            lifecycle_pb2.DECOMMISSION_STEP_WIPED: ("wipe-data", settings.wipe_data),
        }

    async def complete(self, step: lifecycle_pb2.DecommissionStep) -> dict[str, Json]:
        """Runs a step's hook and returns the evidence. Retries indefinitely while the hook exits with code 75.

        Raises CommandRejected if the step has no hook, StepFailed or StateUnavailable.
        """
        verb, program = self._hooks.get(step, ("", ""))
        if not program:
            name = lifecycle_pb2.DecommissionStep.Name(step) if verb else str(step)
            raise CommandRejected(f"this node has no hook for {name}; perform the step manually and confirm it")
        while (result := await self._runner.call(Path(program), verb, self._timeout_s)).exit_code == EXIT_TEMPFAIL:
            self._log.info("step_postponed", step=verb, cause=result.reason)
            await asyncio.sleep(TEMPFAIL_RETRY_S)
        if result.exit_code != 0:
            raise StepFailed(f"{verb} failed: {result.reason}")
        evidence: dict[str, Json] = {"program": program}
        if step == lifecycle_pb2.DECOMMISSION_STEP_DATA_EXPORTED:
            evidence |= await asyncio.to_thread(self._describe_export, result.output)
        return evidence

    def _describe_export(self, output: str) -> dict[str, Json]:
        """Returns the path, size and digest of the file reported by `export-data`."""
        names = [line.removeprefix("file=") for line in output.splitlines() if "file=" in line]
        if not names:
            raise StepFailed("export-data did not print a file=PATH line")
        path = self._runner.directory / names[-1].strip()
        try:
            with path.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256").hexdigest()
                size_bytes = file.tell()
        except OSError as error:
            raise StepFailed(f"failed to read export file {path}: {error.strerror}") from error
        return {"file": str(path), "size_bytes": size_bytes, "digest": f"sha256:{digest}"}
