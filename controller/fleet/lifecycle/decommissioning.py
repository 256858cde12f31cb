"""Tracks a node's progress through the decommissioning checklist."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from controller.fleet.lifecycle.stages import Stage, stage_of
from controller.fleet.lifecycle.transitions import CHECKLIST
from federation.events.codec import Write
from souverix.v1 import lifecycle_pb2

#: Stages that a node does not leave any more, except to another of them.
_LEAVING: Final = frozenset({
    Stage.DECOMMISSIONING_GRACEFUL, Stage.DECOMMISSIONING_EMERGENCY, Stage.RETIRED,
})  # fmt: skip


def next_step(
    recorded: lifecycle_pb2.LifecycleState | None,
) -> lifecycle_pb2.DecommissionStep | None:
    """Returns the first open step of a node's checklist, or None if there is none."""
    if recorded is None or stage_of(recorded) is not Stage.DECOMMISSIONING_GRACEFUL:
        return None
    return next((step for step in CHECKLIST if step not in recorded.completed_steps), None)


def began_ms(history: Sequence[Write]) -> int:
    """Returns when the present decommissioning began, in milliseconds since the epoch. `history` has the transitions of
    the node; each step of the checklist is one.
    """
    began = 0
    for write in reversed(history):
        entered: lifecycle_pb2.LifecycleState = write.body()
        if stage_of(entered) not in _LEAVING:
            break
        began = entered.last_transition_time.ToMilliseconds()
    return began
