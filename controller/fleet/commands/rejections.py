"""Rejects a queued command that has outlived its reason: its issuer was revoked, or its node has another agent key.

A command records the latest reset of each target's key that the issuing controller knew of. It is rejected if the
node's controller has another one. A reset's time only identifies it, because a counter could repeat after a restore.
This holds across an air gap: if a site replaces a node while a command is on its way, the replacement does not run it.
Pinning the first key is not a reset.

A job selects its nodes later, and cannot record a reset for each. Its commands therefore compare the time of a node's
latest reset with the job's creation time.
"""

from collections.abc import Iterable
from typing import Final

from controller.fleet.commands.messages import CommandForNodes
from controller.fleet.revocation.issuers import is_revoked
from controller.fleet.skew.removed_features import explain_removed_action
from controller.fleet.state_view import StateView
from federation.events.aspects import AGENT_KEY

#: The reason codes of rejected deliveries.
ISSUER_REVOKED: Final = "ISSUER_REVOKED"
AGENT_KEY_REPLACED: Final = "AGENT_KEY_REPLACED"
ACTION_REMOVED: Final = "ACTION_REMOVED"


def read_key_resets(
    state_view: StateView, domain: str, nodes: Iterable[str], before_ms: int | None = None
) -> dict[str, int]:
    """Returns `CommandRecord.agent_key_resets` for a new command to `nodes`.

    For a job's command, `before_ms` is the job's creation time in milliseconds since the epoch. A node whose key was
    reset since then is omitted, so that its delivery is rejected.
    """
    resets_ms = ((node, _read_reset_ms(state_view, domain, node)) for node in nodes)
    return {node: reset_ms for node, reset_ms in resets_ms if reset_ms and (before_ms is None or reset_ms < before_ms)}


def _read_reset_ms(state_view: StateView, domain: str, node: str) -> int:
    """Returns when a node's agent key was last reset, in milliseconds since the epoch, or 0 if it never was."""
    key = AGENT_KEY.read(state_view, domain, f"nodes/{node}")
    return key.reset_time.ToMilliseconds() if key is not None and key.HasField("reset_time") else 0


class Rejections:
    """Finds the reasons to reject deliveries. It caches revocations, so it must not outlive a change of the state."""

    def __init__(self, state_view: StateView) -> None:
        self._state_view = state_view
        self._is_revoked: dict[tuple[str, str], bool] = {}

    def find(self, command: CommandForNodes, node: str) -> str:
        """Returns why a command must no longer be sent to a node, or an empty string."""
        if not command.is_supported and explain_removed_action(command.action):
            return ACTION_REMOVED
        record = (command.domain, command.command_id)
        if record not in self._is_revoked:
            self._is_revoked[record] = is_revoked(self._state_view, command.issuer_certificate)
        if self._is_revoked[record]:
            return ISSUER_REVOKED
        reset_ms = _read_reset_ms(self._state_view, command.domain, node)
        return AGENT_KEY_REPLACED if reset_ms and reset_ms != command.agent_key_resets.get(node) else ""
