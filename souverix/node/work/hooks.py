"""Runs hooks configured by the node owner. Hooks are killed when the agent stops, or restarts after a crash."""

import asyncio
import secrets
from dataclasses import replace
from pathlib import Path

from souverix.files import write_durably
from souverix.node.errors import StateUnavailable
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.updates.updater import RUN_VARIABLE, CallResult, kill_orphans, run_updater


class HookRunner:
    """Runs hooks in `directory` with a verb as their argument, and kills hooks orphaned by a previous agent.

    `directory` must be a direct child of the agent's state directory. The node's secrets are masked in hook output.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        for marker_file in directory.glob("*.running"):
            kill_orphans(marker_file.read_text())
            marker_file.unlink()

    async def call(self, program: Path, verb: str, timeout_s: float) -> CallResult:
        """Runs a hook and waits for it to exit. Concurrent calls must use different verbs. Raises StateUnavailable."""
        marker_file, run_id = self.directory / f"{verb}.running", secrets.token_hex(8)
        try:
            self.directory.mkdir(mode=0o700, exist_ok=True)
            write_durably(marker_file, run_id.encode())
        except OSError as error:
            raise StateUnavailable(f"failed to write {marker_file}: {error.strerror}") from error
        environment = {RUN_VARIABLE: run_id, "SOUVERIX_DIR": str(self.directory)}
        node_secrets = NodeSecrets(self.directory.parent)
        try:
            result = await asyncio.to_thread(run_updater, program, verb, environment, self.directory, timeout_s)
        except asyncio.CancelledError:
            kill_orphans(run_id)
            raise
        finally:
            marker_file.unlink()
        return replace(result, output=node_secrets.mask(result.output))
