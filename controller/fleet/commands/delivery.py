"""The state machine for delivering a command to one node.

At-most-once delivery follows from two rules: no transition leads from DISPATCHED back to PENDING, and RESEND is only
triggered for at-least-once commands.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from google.protobuf.struct_pb2 import Struct

from souverix.state_machine import Transition, Transitions
from souverix.v1.script_pb2 import ScriptResult

#: Reason code for a delivery that a constraint, freeze or redundancy group blocks, or that expired while blocked.
MUST_NOT_CHANGE: Final = "NODE_MUST_NOT_CHANGE"


class DeliveryState(enum.IntEnum):
    """The state of a delivery. Values match the protobuf enum."""

    PENDING = 1
    DISPATCHED = 2
    SUCCEEDED = 3
    FAILED = 4
    EXPIRED = 5
    CANCELLED = 6
    REJECTED = 7
    INDETERMINATE = 8


class Semantics(enum.IntEnum):
    """The delivery guarantee of a command. Values match the protobuf enum."""

    AT_MOST_ONCE = 1
    AT_LEAST_ONCE = 2


class DeliveryTrigger(enum.Enum):
    """The events that change the state of a delivery."""

    DISPATCH = "the node is reachable"
    RESEND = "an unanswered at-least-once command may have been lost"
    NODE_SUCCEEDED = "the node reported success"
    NODE_FAILED = "the node reported failure"
    NODE_EXPIRED = "the node reported that the command had expired"
    NODE_CANCELLED = "the node cancelled the command"
    NODE_REJECTED = "the node rejected the command"
    EXPIRY = "the command expired"
    EXPIRY_FORBIDDEN = "the command expired while changes to the node were blocked"
    CANCEL = "cancellation was requested"
    NODE_ISOLATED = "the node is isolated and the command is not read-only"
    DISPATCH_UNCONFIRMED = "an at-most-once command may have been dispatched before a failover or an event log rollback"


#: States in which the command is no longer sent. An answer that arrives in a terminal state is marked as late, and only
#: changes the state if it is INDETERMINATE.
TERMINAL_STATES: Final = frozenset(DeliveryState) - {DeliveryState.PENDING, DeliveryState.DISPATCHED}

#: The trigger for each state that a node can report.
ANSWER_TRIGGERS: Final[dict[DeliveryState, DeliveryTrigger]] = {
    DeliveryState.SUCCEEDED: DeliveryTrigger.NODE_SUCCEEDED,
    DeliveryState.FAILED: DeliveryTrigger.NODE_FAILED,
    DeliveryState.EXPIRED: DeliveryTrigger.NODE_EXPIRED,
    DeliveryState.CANCELLED: DeliveryTrigger.NODE_CANCELLED,
    DeliveryState.REJECTED: DeliveryTrigger.NODE_REJECTED,
}

#: The transition table. A trigger that has no entry for the current state is ignored.
TRANSITIONS: Final[Transitions[DeliveryState, DeliveryTrigger]] = {
    (DeliveryState.PENDING, DeliveryTrigger.DISPATCH): Transition(
        DeliveryState.DISPATCHED, "the dispatch is recorded before the command is sent, so it survives a crash"
    ),
    (DeliveryState.PENDING, DeliveryTrigger.EXPIRY): Transition(
        DeliveryState.EXPIRED, "expired commands are not sent", reason="NOT_SENT"
    ),
    (DeliveryState.PENDING, DeliveryTrigger.EXPIRY_FORBIDDEN): Transition(
        DeliveryState.EXPIRED,
        "a constraint, freeze or redundancy group blocked the command until it expired",
        reason=MUST_NOT_CHANGE,
    ),
    (DeliveryState.PENDING, DeliveryTrigger.CANCEL): Transition(
        DeliveryState.CANCELLED, "the command was never sent to the node", reason="CANCELLED_BEFORE_DISPATCH"
    ),
    (DeliveryState.PENDING, DeliveryTrigger.NODE_ISOLATED): Transition(
        DeliveryState.REJECTED,
        "nodes that are quarantined or out of service must not be changed",
        reason="NODE_ISOLATED",
    ),
    (DeliveryState.PENDING, DeliveryTrigger.DISPATCH_UNCONFIRMED): Transition(
        DeliveryState.INDETERMINATE,
        "the command predates an event log rollback, which may have lost its dispatch record",
        reason="LOG_REWOUND",
    ),
    (DeliveryState.DISPATCHED, DeliveryTrigger.RESEND): Transition(
        DeliveryState.DISPATCHED, "resending is safe because the node's ledger drops duplicates", reason="RESENT"
    ),
    (DeliveryState.DISPATCHED, DeliveryTrigger.EXPIRY): Transition(
        DeliveryState.EXPIRED, "the node did not answer before the command expired", reason="NO_ANSWER"
    ),
    (DeliveryState.DISPATCHED, DeliveryTrigger.DISPATCH_UNCONFIRMED): Transition(
        DeliveryState.INDETERMINATE,
        "the previous leader may have sent the command, and it must not be sent twice",
        reason="LEADER_CHANGED",
    ),
    **{
        (waiting, answer): Transition(state, "the result reported by the node is authoritative")
        for waiting in (DeliveryState.PENDING, DeliveryState.DISPATCHED)
        for state, answer in ANSWER_TRIGGERS.items()
    },
    **{
        (ended, answer): Transition(ended, "the late result is recorded, but the final state does not change")
        for ended in sorted(TERMINAL_STATES - {DeliveryState.INDETERMINATE})
        for answer in ANSWER_TRIGGERS.values()
    },
    **{
        (DeliveryState.INDETERMINATE, answer): Transition(state, "a late result resolves the unknown outcome")
        for state, answer in ANSWER_TRIGGERS.items()
    },
}


class DeliveryTarget(NamedTuple):
    """Identifies a delivery: one command sent to one node."""

    domain: str
    command_id: str
    node: str


@dataclass(frozen=True, slots=True)
class CommandAnswer:
    """The result of a command as reported by a node."""

    state: DeliveryState
    output: Struct | None = None
    error_message: str = ""
    script_result: ScriptResult | None = None


@dataclass(frozen=True, slots=True)
class Delivery:
    """The delivery of a command to one node. Times are milliseconds since the epoch, by the deliverer's clock."""

    target: DeliveryTarget
    state: DeliveryState = DeliveryState.PENDING
    reason: str = ""
    attempts: int = 0
    dispatch_ms: int | None = None
    update_ms: int = 0
    answer: CommandAnswer | None = None
    #: True if the answer arrived after the delivery had reached a terminal state.
    late: bool = False
    #: The fencing token of the leader that last sent the command, or 0 if it was never sent.
    fencing_token: int = 0
    #: The redundancy group that holds the command back, or did so until it expired. Empty if there is none.
    blocking_group: str = ""

    @property
    def is_terminal(self) -> bool:
        """Whether the delivery has reached a terminal state."""
        return self.state in TERMINAL_STATES


def advance(
    delivery: Delivery,
    trigger: DeliveryTrigger,
    now_ms: int,
    *,
    fencing_token: int = 0,
    answer: CommandAnswer | None = None,
) -> Delivery | None:
    """Applies a trigger and returns the updated delivery, or None if the trigger has no effect.

    Args:
        delivery: The current delivery, which is not modified.
        trigger: The event to apply.
        fencing_token: The leader's fencing token, for DISPATCH and RESEND.
        answer: The node's result, if the trigger reports one. Only the first answer is recorded.
    """
    transition = TRANSITIONS.get((delivery.state, trigger))
    if transition is None:
        return None
    if answer is not None and delivery.answer is not None:
        return None
    if answer is not None and transition.to is delivery.state:
        reason = f"{delivery.reason}_THEN_{answer.state.name}".lstrip("_")
        return replace(delivery, reason=reason, answer=answer, late=True)
    is_sent = transition.to is DeliveryState.DISPATCHED
    return Delivery(
        delivery.target,
        transition.to,
        transition.reason,
        attempts=delivery.attempts + is_sent,
        dispatch_ms=now_ms if is_sent and delivery.dispatch_ms is None else delivery.dispatch_ms,
        update_ms=now_ms,
        answer=answer,
        late=delivery.is_terminal,
        fencing_token=fencing_token if is_sent else delivery.fencing_token,
        blocking_group=delivery.blocking_group if transition.reason == MUST_NOT_CHANGE else "",
    )
