"""Calls the programs that the node's owner named for its decommissioning (docs/deploy/nodes.md).

They are called like updaters (docs/reference/updaters.md), with the step as the verb. A program may be called
again, because the node may have lost its power in the middle of it.
"""

from __future__ import annotations

import asyncio
import hashlib
from pathlib import Path
from typing import Final

from souverix.node.errors import CommandRefused, StepFailed
from souverix.node.logs import EventLog
from souverix.node.settings import DecommissioningSettings
from souverix.node.updates.updater import EXIT_TEMPFAIL
from souverix.node.work.hooks import HookRunner
from souverix.trust.documents import Json
from souverix.v1 import lifecycle_pb2

#: Directory in the agent's state directory, in which the programs run.
DIRECTORY: Final = "decommissioning"

#: Pause before a program is called again that said "not now".
TEMPFAIL_PAUSE_S = 60.0


class DecommissionHooks:
    """The programs of one node. `state_dir` is the agent's state directory."""

    def __init__(self, settings: DecommissioningSettings, state_dir: Path, node: str) -> None:
        self._timeout_s = settings.timeout_s
        self._caller = HookRunner(state_dir / DIRECTORY)
        self._log = EventLog(node)
        #: Verb and program of each step.
        self._programs = {
            lifecycle_pb2.DECOMMISSION_STEP_WORKLOAD_MOVED: (
                "move-workload",
                settings.move_workload,
            ),
            lifecycle_pb2.DECOMMISSION_STEP_DATA_EXPORTED: ("export-data", settings.export_data),
            lifecycle_pb2.DECOMMISSION_STEP_WIPED: ("wipe-data", settings.wipe_data),
        }

    async def complete(self, step: lifecycle_pb2.DecommissionStep) -> dict[str, Json]:
        """Does a step, and returns the evidence. This takes as long as the program says "not now".

        Raises CommandRefused if there is no program for the step, StepFailed, StateUnavailable.
        """
        verb, program = self._programs.get(step, ("", ""))
        if not program:
            name = lifecycle_pb2.DecommissionStep.Name(step) if verb else str(step)
            raise CommandRefused(
                f"this node has no program for {name}: do it by hand, and confirm the step"
            )
        while (
            result := await self._caller.call(Path(program), verb, self._timeout_s)
        ).exit_code == EXIT_TEMPFAIL:
            self._log.info("step_postponed", step=verb, cause=result.reason)
            await asyncio.sleep(TEMPFAIL_PAUSE_S)
        if result.exit_code != 0:
            raise StepFailed(f"{verb} failed: {result.reason}")
        evidence: dict[str, Json] = {"program": program}
        if step == lifecycle_pb2.DECOMMISSION_STEP_DATA_EXPORTED:
            evidence |= await asyncio.to_thread(self._exported, result.output)
        return evidence

    def _exported(self, output: str) -> dict[str, Json]:
        """Returns path, size and digest of the file that `export-data` printed."""
        names = [line.removeprefix("file=") for line in output.splitlines() if "file=" in line]
        if not names:
            raise StepFailed("export-data printed no file=PATH")
        path = self._caller.directory / names[-1].strip()
        try:
            with path.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256").hexdigest()
                size_bytes = file.tell()
        except OSError as error:
            raise StepFailed(f"the export {path} cannot be read: {error.strerror}") from error
        return {"file": str(path), "size_bytes": size_bytes, "digest": f"sha256:{digest}"}
