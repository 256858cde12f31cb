"""Runs scripts from the node owner's allowlist. A command selects a script by name, and cannot pass code or input."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from souverix.node.errors import CommandRejected, StepFailed
from souverix.node.work.hooks import HookRunner
from souverix.trust.documents import Json

DIRECTORY = "scripts"
"""The scripts' working directory, relative to the agent's state directory."""

TIMEOUT_S = 300.0
"""Script timeout. The node's other commands are blocked while a script runs."""

MAX_OUTPUT_BYTES = 4096
"""Size of the output tail that is returned. It is small because one command can have thousands of results."""


class Scripts:
    """One node's scripts. `allowed` maps script names to paths."""

    def __init__(self, allowed_scripts: Mapping[str, str], state_dir: Path) -> None:
        self._allowed_scripts = allowed_scripts
        self._runner = HookRunner(state_dir / DIRECTORY)

    async def run(self, name: str) -> dict[str, Json]:
        """Runs a script to completion and returns the tail of its output.

        Raises CommandRejected if the script is not allowed, StepFailed or StateUnavailable.
        """
        if name not in self._allowed_scripts:
            allowed_names = ", ".join(sorted(self._allowed_scripts)) or "none"
            raise CommandRejected(f"script {name[:63]!r} is not allowed on this node (allowed: {allowed_names})")
        result = await self._runner.call(Path(self._allowed_scripts[name]), name, TIMEOUT_S)
        if result.exit_code != 0:
            raise StepFailed(f"{name} failed: {result.reason}")
        tail = result.output.encode()[-MAX_OUTPUT_BYTES:]
        return {"script": name, "output": tail.decode(errors="ignore").strip()}
