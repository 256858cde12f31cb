"""Decides which commands may run on a node at the same time.

Each action belongs to a *lane*, which limits how many of its commands run at once. The controller sends a command only
if its lane has room. The agent enforces the same limits, because the controller can lose track of a running command,
for example in a restore.
"""

import enum
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from souverix.agent.v1.action_pb2 import ResolvedAction
    from souverix.v1.command_pb2 import Action


class Lane(enum.Enum):
    """A class of commands that share a concurrency limit on each node."""

    #: Restarts, and scripts that were not issued as read-only.
    CHANGE = enum.auto()
    #: Changes that can take days. They wait until CHANGE has room, but do not occupy it.
    BACKGROUND_CHANGE = enum.auto()
    READ_ONLY_SCRIPT = enum.auto()
    #: Collections of the inventory or the logs.
    INSPECTION = enum.auto()
    PING = enum.auto()

    @property
    def changes_node(self) -> bool:
        """Whether the lane's commands may modify the node."""
        return self in (Lane.CHANGE, Lane.BACKGROUND_CHANGE)


#: Maximum number of commands that run in each lane of a node.
LANE_LIMITS: Final = {
    Lane.CHANGE: 1,
    Lane.BACKGROUND_CHANGE: 8,
    Lane.READ_ONLY_SCRIPT: 4,
    Lane.INSPECTION: 1,
    Lane.PING: 32,
}

_LANES: Final = {
    "ping": Lane.PING,
    "refresh_inventory": Lane.INSPECTION,
    "collect_logs": Lane.INSPECTION,
    "apply_desired_state": Lane.BACKGROUND_CHANGE,
    "complete_step": Lane.BACKGROUND_CHANGE,
}


def get_lane(action: Action | ResolvedAction) -> Lane:
    """Returns an action's lane. An action that is not known to be read-only is a change."""
    kind = action.WhichOneof("action") or ""
    if kind == "run_script" and action.run_script.read_only:
        return Lane.READ_ONLY_SCRIPT
    return _LANES.get(kind, Lane.CHANGE)
