"""Tracks a node's progress through the decommissioning checklist."""

from collections.abc import Sequence
from typing import Final

from controller.fleet.lifecycle.stages import LifecycleStage, get_lifecycle_stage
from controller.fleet.lifecycle.transitions import CHECKLIST
from federation.events.codec import Write
from souverix.v1 import lifecycle_pb2

#: Once a node enters this set of stages, it never leaves the set.
_TERMINAL_STAGES: Final = frozenset({
    LifecycleStage.DECOMMISSIONING_GRACEFUL, LifecycleStage.DECOMMISSIONING_EMERGENCY, LifecycleStage.RETIRED,
})  # fmt: skip


def next_step(lifecycle: lifecycle_pb2.LifecycleState | None) -> lifecycle_pb2.DecommissionStep | None:
    """Returns the first incomplete step of a node's checklist, or None if there is none."""
    if lifecycle is None or get_lifecycle_stage(lifecycle) is not LifecycleStage.DECOMMISSIONING_GRACEFUL:
        return None
    return next((step for step in CHECKLIST if step not in lifecycle.completed_steps), None)


def decommission_start_ms(history: Sequence[Write]) -> int:
    """Returns when a node's decommissioning started, in milliseconds since the epoch.

    `history` lists the node's lifecycle transitions, oldest first, including one for each checklist step.
    """
    start_ms = 0
    for write in reversed(history):
        lifecycle: lifecycle_pb2.LifecycleState = write.body()
        if get_lifecycle_stage(lifecycle) not in _TERMINAL_STAGES:
            break
        start_ms = lifecycle.last_transition_time.ToMilliseconds()
    return start_ms
