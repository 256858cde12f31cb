"""Rejects a queued command that has outlived its reason: its issuer was revoked, or its node has another agent key.

A command records how often each target's key had been reset, as far as the issuing controller knew. It is rejected if
the node's controller knows of more resets. This needs no clock, and holds across an air gap: if a site replaces a node
while a command is on its way, the replacement does not run it. Pinning the first key is not a reset.

A job selects its nodes later, and cannot record a count for each. Its commands therefore compare the time of a node's
latest reset with the job's creation time.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from controller.fleet.commands.messages import CommandForNodes
from controller.fleet.revocation.issuers import is_revoked
from controller.fleet.state_view import StateView
from federation.events.aspects import AGENT_KEY

#: The reason codes of rejected deliveries.
ISSUER_REVOKED: Final = "ISSUER_REVOKED"
AGENT_KEY_REPLACED: Final = "AGENT_KEY_REPLACED"


def count_key_resets(
    state_view: StateView, domain: str, nodes: Iterable[str], before_ms: int | None = None
) -> dict[str, int]:
    """Returns `CommandRecord.agent_key_resets` for a new command to `nodes`.

    For a job's command, `before_ms` is the job's creation time in milliseconds since the epoch. A node whose key was
    reset since then is omitted, so that its delivery is rejected.
    """
    keys = ((node, AGENT_KEY.read(state_view, domain, f"nodes/{node}")) for node in nodes)
    return {
        node: key.reset_count
        for node, key in keys
        if key is not None and key.reset_count and (before_ms is None or key.reset_time.ToMilliseconds() < before_ms)
    }


class Rejections:
    """Finds the reasons to reject deliveries. It caches revocations, so it must not outlive a change of the state."""

    def __init__(self, state_view: StateView) -> None:
        self._state_view = state_view
        self._is_revoked: dict[tuple[str, str], bool] = {}

    def find(self, command: CommandForNodes, node: str) -> str:
        """Returns why a command must no longer be sent to a node, or an empty string."""
        record = (command.domain, command.command_id)
        if record not in self._is_revoked:
            self._is_revoked[record] = is_revoked(self._state_view, command.issuer_certificate)
        if self._is_revoked[record]:
            return ISSUER_REVOKED
        key = AGENT_KEY.read(self._state_view, command.domain, f"nodes/{node}")
        return AGENT_KEY_REPLACED if key and key.reset_count > command.agent_key_resets.get(node, 0) else ""
