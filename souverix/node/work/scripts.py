"""Runs the scripts that the node's owner allowed by name. No text of a command becomes part of what runs."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from souverix.node.errors import CommandRefused, StepFailed
from souverix.node.work.hooks import HookRunner
from souverix.trust.documents import Json

DIRECTORY = "scripts"
"""Directory in the agent's state directory, in which the scripts run."""

TIMEOUT_S = 300.0
"""How long a script may run. The node's other commands wait meanwhile."""

MAX_OUTPUT_BYTES = 4096
"""The end of the output that is returned: about a page. A command can have thousands of answers."""


class Scripts:
    """The scripts of one node. `allowed` has the path of each by its name."""

    def __init__(self, allowed: Mapping[str, str], state_dir: Path) -> None:
        self._allowed = allowed
        self._caller = HookRunner(state_dir / DIRECTORY)

    async def run(self, name: str) -> dict[str, Json]:
        """Runs a script to its end, and returns what it printed last.

        Raises CommandRefused if it is not allowed, StepFailed, StateUnavailable.
        """
        if name not in self._allowed:
            known = ", ".join(sorted(self._allowed)) or "none"
            raise CommandRefused(
                f"the owner of this node has not allowed a script {name[:63]!r}; allowed are: {known}"
            )
        result = await self._caller.call(Path(self._allowed[name]), name, TIMEOUT_S)
        if result.exit_code != 0:
            raise StepFailed(f"{name} failed: {result.reason}")
        end = result.output.encode()[-MAX_OUTPUT_BYTES:]
        return {"script": name, "output": end.decode(errors="ignore").strip()}
