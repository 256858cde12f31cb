"""Calls programs that the node's owner named. A call ends with the agent, also if the agent is killed."""

from __future__ import annotations

import asyncio
import secrets
from dataclasses import replace
from pathlib import Path

from souverix.node.errors import StateUnavailable
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.updates.updater import RUN_VARIABLE, CallResult, kill_orphans, run_updater
from souverix.trust.durable_files import write_durably


class HookRunner:
    """Calls programs in `directory`, each like an updater: with a verb. What a killed agent left is ended.

    `directory` is directly in the agent's state directory. The node's secrets are masked in what the programs print.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        for running in directory.glob("*.running"):
            kill_orphans(running.read_text())
            running.unlink()

    async def call(self, program: Path, verb: str, timeout_s: float) -> CallResult:
        """Waits for the end of a program. Two calls at a time need different verbs. Raises StateUnavailable."""
        running, run = self.directory / f"{verb}.running", secrets.token_hex(8)
        try:
            self.directory.mkdir(mode=0o700, exist_ok=True)
            write_durably(running, run.encode())
        except OSError as error:
            raise StateUnavailable(f"{running} cannot be written: {error.strerror}") from error
        environment = {RUN_VARIABLE: run, "SOUVERIX_DIR": str(self.directory)}
        own = NodeSecrets(self.directory.parent)
        try:
            result = await asyncio.to_thread(
                run_updater,
                program,
                verb,
                environment,
                self.directory,
                timeout_s,
                in_memory=own.is_in_tpm,
            )
        except asyncio.CancelledError:
            kill_orphans(run)
            raise
        finally:
            running.unlink()
        return replace(result, output=own.masked(result.output))
