"""The state machine for delivering a command to one node.

Invariant: EXPIRED and REJECTED mean that the command never ran and never will. The controller therefore sets them only
from PENDING. Once a command may have been sent, only the node's answer can end it with a known outcome. No transition
leads from DISPATCHED back to PENDING.
"""

import enum
from dataclasses import dataclass
from typing import Final, NamedTuple

from google.protobuf.struct_pb2 import Struct

from souverix.command_reasons import RUNNING, WITHDRAWN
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
    RESEND = "an at-least-once command was lost or interrupted"
    DISPATCH_UNCONFIRMED = "records of a dispatch may have been lost"
    NODE_STARTED = "the node reported that a script has started"
    NODE_SUCCEEDED = "the node reported success"
    NODE_FAILED = "the node reported failure"
    NODE_EXPIRED = "the node reported that the command had expired"
    NODE_CANCELLED = "the node cancelled the command"
    NODE_REJECTED = "the node rejected the command"
    NODE_UNSURE = "the node cannot tell whether the command has run"
    EXPIRY = "the command expired"
    EXPIRY_FORBIDDEN = "the command expired while changes to the node were blocked"
    CANCEL = "cancellation was requested"
    WITHDRAW = "the command's job may no longer start it"
    REJECT = "the command is no longer allowed"
    OVERDUE = "the command's timeout has passed without a result"


#: States in which the command is no longer sent.
TERMINAL_STATES: Final = frozenset(DeliveryState) - {DeliveryState.PENDING, DeliveryState.DISPATCHED}

#: The terminal states that never change.
OUTCOMES: Final = TERMINAL_STATES - {DeliveryState.INDETERMINATE}

#: The trigger for each state that a node can report as its result.
ANSWER_TRIGGERS: Final[dict[DeliveryState, DeliveryTrigger]] = {
    DeliveryState.SUCCEEDED: DeliveryTrigger.NODE_SUCCEEDED,
    DeliveryState.FAILED: DeliveryTrigger.NODE_FAILED,
    DeliveryState.EXPIRED: DeliveryTrigger.NODE_EXPIRED,
    DeliveryState.CANCELLED: DeliveryTrigger.NODE_CANCELLED,
    DeliveryState.REJECTED: DeliveryTrigger.NODE_REJECTED,
    DeliveryState.INDETERMINATE: DeliveryTrigger.NODE_UNSURE,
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
    (DeliveryState.PENDING, DeliveryTrigger.WITHDRAW): Transition(
        DeliveryState.CANCELLED, "the job frees the node's slot, and issues a new command later", reason=WITHDRAWN
    ),
    (DeliveryState.PENDING, DeliveryTrigger.REJECT): Transition(
        DeliveryState.REJECTED, "a check before the dispatch failed, for example because the node is quarantined"
    ),
    **{
        (waiting, DeliveryTrigger.DISPATCH_UNCONFIRMED): Transition(
            DeliveryState.DISPATCHED,
            "the command predates a restore or a change of controller, so it may have been sent without a record",
            reason="LOG_REWOUND",
        )
        for waiting in (DeliveryState.PENDING, DeliveryState.DISPATCHED)
    },
    (DeliveryState.DISPATCHED, DeliveryTrigger.RESEND): Transition(
        DeliveryState.DISPATCHED, "resending is safe because the node's ledger drops duplicates", reason="RESENT"
    ),
    (DeliveryState.DISPATCHED, DeliveryTrigger.NODE_STARTED): Transition(
        DeliveryState.DISPATCHED, "only the node knows a script's timeout", reason=RUNNING
    ),
    (DeliveryState.DISPATCHED, DeliveryTrigger.OVERDUE): Transition(
        DeliveryState.INDETERMINATE, "the command may have run, and must not block later commands", reason="NO_ANSWER"
    ),
    **{
        (waiting, answer): Transition(state, "the result reported by the node is authoritative")
        for waiting in (DeliveryState.PENDING, DeliveryState.DISPATCHED)
        for state, answer in ANSWER_TRIGGERS.items()
    },
    **{
        (DeliveryState.INDETERMINATE, answer): Transition(state, "a late result resolves the unknown outcome")
        for state, answer in ANSWER_TRIGGERS.items()
        if state in OUTCOMES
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
    #: The fencing token of the leader that last sent the command, or 0 if none is known to have done so.
    fencing_token: int = 0
    #: The redundancy group that holds the command back, or did so until it expired. Empty if there is none.
    blocking_group: str = ""
    #: The timeout of a script whose start the node has reported, counted from `update_ms`. 0 if there is none.
    timeout_ms: int = 0
    #: The agent process to which every attempt was sent. Empty if there is no such process.
    agent_instance_id: str = ""

    @property
    def is_terminal(self) -> bool:
        """Whether the delivery has reached a terminal state."""
        return self.state in TERMINAL_STATES

    def may_have_started_elsewhere(self, agent_instance_id: str) -> bool:
        """Returns whether the command may have reached an agent process other than the given one."""
        is_known_recipient = bool(agent_instance_id) and agent_instance_id == self.agent_instance_id
        return self.state is not DeliveryState.PENDING and not is_known_recipient


def advance(
    delivery: Delivery, trigger: DeliveryTrigger, now_ms: int, *, reason: str = "", answer: CommandAnswer | None = None
) -> Delivery | None:
    """Applies a trigger and returns the updated delivery, or None if the trigger has no effect.

    Args:
        delivery: The current delivery, which is not modified.
        trigger: The event to apply. For DISPATCH and RESEND, use `record_attempt`.
        now_ms: The time of the event.
        reason: The reason code, if the transition has none of its own.
        answer: The node's result, if the trigger reports one.
    """
    transition = TRANSITIONS.get((delivery.state, trigger))
    if transition is None:
        return None
    is_unconfirmed = trigger is DeliveryTrigger.DISPATCH_UNCONFIRMED
    return Delivery(
        delivery.target,
        transition.to,
        transition.reason or reason,
        delivery.attempts,
        delivery.dispatch_ms,
        now_ms,
        answer,
        fencing_token=0 if is_unconfirmed else delivery.fencing_token,
        blocking_group=delivery.blocking_group if transition.reason == MUST_NOT_CHANGE else "",
        agent_instance_id=delivery.agent_instance_id if trigger is DeliveryTrigger.NODE_STARTED else "",
    )


def record_attempt(delivery: Delivery, now_ms: int, fencing_token: int, agent_instance_id: str) -> Delivery:
    """Returns an unfinished delivery after a leader has sent it to an agent process, for the first time or again."""
    trigger = DeliveryTrigger.DISPATCH if delivery.state is DeliveryState.PENDING else DeliveryTrigger.RESEND
    transition = TRANSITIONS[delivery.state, trigger]
    return Delivery(
        delivery.target,
        transition.to,
        transition.reason,
        delivery.attempts + 1,
        now_ms if delivery.dispatch_ms is None else delivery.dispatch_ms,
        now_ms,
        fencing_token=fencing_token,
        agent_instance_id="" if delivery.may_have_started_elsewhere(agent_instance_id) else agent_instance_id,
    )
