"""The state machine for the delivery of a command to one node: states, transitions, and the reason for each transition.

Two missing transitions guarantee at-most-once delivery: none leads from DISPATCHED back to PENDING, and RESEND is
triggered only for at-least-once commands.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from google.protobuf.struct_pb2 import Struct

from souverix.state_machine import Transition, Transitions

#: The reason of a delivery that waits until its node may be changed, or has expired before.
MUST_NOT_CHANGE: Final = "NODE_MUST_NOT_CHANGE"


class DeliveryState(enum.IntEnum):
    """The state of a delivery. The numbers are those of the protocol."""

    PENDING = 1
    DISPATCHED = 2
    SUCCEEDED = 3
    FAILED = 4
    EXPIRED = 5
    CANCELLED = 6
    REJECTED = 7
    INDETERMINATE = 8


class Semantics(enum.IntEnum):
    """How often a command may reach a node. The numbers are those of the protocol."""

    AT_MOST_ONCE = 1
    AT_LEAST_ONCE = 2


class Trigger(enum.Enum):
    """The events that change the state of a delivery."""

    DISPATCH = "the node can be reached"
    RESEND = "a command that may be repeated has no answer, and may have been lost"
    NODE_SUCCEEDED = "the node did it"
    NODE_FAILED = "the node tried and failed"
    NODE_EXPIRED = "the node found it expired"
    NODE_CANCELLED = "the node stopped it"
    NODE_REJECTED = "the node refused it"
    EXPIRY = "its time is over"
    EXPIRY_FORBIDDEN = "its time is over, and the node must not be changed yet"
    CANCEL = "a cancel was asked for"
    NODE_ISOLATED = "the node is isolated, and the command would do more than look"
    NOT_ADMITTED = "the supply policy does not admit the software that the command names"
    DISPATCH_UNCONFIRMED = (
        "the record of an at-most-once dispatch is of an earlier leader, or was lost with the log"
    )


_S, _T = DeliveryState, Trigger

#: States in which nothing more is sent. An answer that arrives in one is recorded as late, and resolves INDETERMINATE.
TERMINAL: Final = frozenset(_S) - {_S.PENDING, _S.DISPATCHED}

#: The trigger for each state that a node can report.
ANSWERS: Final[dict[DeliveryState, Trigger]] = {
    _S.SUCCEEDED: _T.NODE_SUCCEEDED,
    _S.FAILED: _T.NODE_FAILED,
    _S.EXPIRED: _T.NODE_EXPIRED,
    _S.CANCELLED: _T.NODE_CANCELLED,
    _S.REJECTED: _T.NODE_REJECTED,
}

#: All transitions. A trigger that has no entry for a state changes nothing.
TRANSITIONS: Final[Transitions[DeliveryState, Trigger]] = {
    (_S.PENDING, _T.DISPATCH): Transition(
        _S.DISPATCHED, "recorded before the frame leaves, so that no crash can hide a sending"
    ),
    (_S.PENDING, _T.EXPIRY): Transition(
        _S.EXPIRED, "an expired command is not begun", reason="NOT_SENT"
    ),
    (_S.PENDING, _T.EXPIRY_FORBIDDEN): Transition(
        _S.EXPIRED, "constraints or a freeze hold longer than the command", reason=MUST_NOT_CHANGE
    ),
    (_S.PENDING, _T.CANCEL): Transition(
        _S.CANCELLED, "the node never heard of it", reason="CANCELLED_BEFORE_DISPATCH"
    ),
    (_S.PENDING, _T.NODE_ISOLATED): Transition(
        _S.REJECTED,
        "a node in quarantine or out of service is not worked on",
        reason="NODE_ISOLATED",
    ),
    (_S.PENDING, _T.NOT_ADMITTED): Transition(
        _S.REJECTED,
        "the supply policy can change, and trust can end, while a command waits",
        reason="VERSION_NOT_VERIFIED",
    ),
    (_S.PENDING, _T.DISPATCH_UNCONFIRMED): Transition(
        _S.INDETERMINATE,
        "it is older than the rewind of the log, which may have lost the record of its dispatch",
        reason="LOG_REWOUND",
    ),
    (_S.DISPATCHED, _T.RESEND): Transition(
        _S.DISPATCHED,
        "the node's ledger drops repeats, so asking again does no harm",
        reason="RESENT",
    ),
    (_S.DISPATCHED, _T.EXPIRY): Transition(
        _S.EXPIRED, "after its expiry nobody waits for an answer", reason="NO_ANSWER"
    ),
    (_S.DISPATCHED, _T.DISPATCH_UNCONFIRMED): Transition(
        _S.INDETERMINATE,
        "nothing tells whether the frame left before the leader ended, and it may not leave twice",
        reason="LEADER_CHANGED",
    ),
    **{
        (waiting, answer): Transition(state, "the node's word on its own doing is the outcome")
        for waiting in (_S.PENDING, _S.DISPATCHED)
        for state, answer in ANSWERS.items()
    },
    **{
        (ended, answer): Transition(ended, "the outcome was told; the answer is kept beside it")
        for ended in sorted(TERMINAL - {_S.INDETERMINATE})
        for answer in ANSWERS.values()
    },
    **{
        (_S.INDETERMINATE, answer): Transition(state, "a late result resolves the unknown outcome")
        for state, answer in ANSWERS.items()
    },
}


class Target(NamedTuple):
    """One command at one node of one domain."""

    domain: str
    command_id: str
    node: str


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of a command as reported by a node."""

    state: DeliveryState
    output: Struct | None = None
    error_message: str = ""


@dataclass(frozen=True, slots=True)
class Delivery:
    """The delivery of a command to one node. Times are milliseconds since the epoch, by the deliverer's clock."""

    target: Target
    state: DeliveryState = DeliveryState.PENDING
    reason: str = ""
    attempts: int = 0
    dispatch_ms: int | None = None
    update_ms: int = 0
    answer: Answer | None = None
    #: True if the answer came after the terminal state.
    late: bool = False
    #: The leadership that last sent the command; 0 if it was not sent.
    fencing_token: int = 0

    @property
    def is_terminal(self) -> bool:
        """Tells whether the deliverer has finished with this delivery."""
        return self.state in TERMINAL


def advance(
    delivery: Delivery,
    trigger: Trigger,
    now_ms: int,
    *,
    fencing_token: int = 0,
    answer: Answer | None = None,
) -> Delivery | None:
    """Returns the delivery after a trigger, or None if the trigger changes nothing.

    `fencing_token` is given with DISPATCH and RESEND, `answer` with the node's answers. Only the first answer is
    recorded; a second one changes nothing.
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
    )
