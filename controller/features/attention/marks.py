"""Decides what an operator's mark on an item means, and which marks are valid.

A mark names the occurrence it was made for. It counts until one of these happens:

- It is withdrawn, or its snooze ends.
- The item becomes more severe, or affects twice as many nodes.
- Everything it was made for has ended.
"""

from __future__ import annotations

import enum
from typing import Final

from controller.features.attention.queue import Item
from controller.fleet.facts import timestamp
from federation.errors import InvalidWrite, WrongState
from souverix.v1 import attention_pb2

#: A mark no longer counts when the number of affected nodes has grown by this factor.
GROWN_FACTOR = 2

#: Longest snooze. Something that nobody wants to see for longer does not belong in the queue.
MAX_SNOOZE_S = 30 * 86_400

#: Reason recorded when a controller withdraws a mark.
CAUSE_ENDED = "its cause has ended"


class MarkState(enum.IntEnum):
    """The state of an item. Numbers are those of the protocol (`AttentionState`)."""

    OPEN = 1
    ACKNOWLEDGED = 2
    SNOOZED = 3


#: States of a mark that is in force. OPEN withdraws an earlier mark.
ACTIVE_STATES: Final = (
    attention_pb2.ATTENTION_STATE_ACKNOWLEDGED,
    attention_pb2.ATTENTION_STATE_SNOOZED,
)


def applies_to(mark: attention_pb2.AttentionMark, item: Item) -> bool:
    """Returns whether a mark still counts for an item."""
    if mark.state not in ACTIVE_STATES:
        return False
    if mark.severity and item.severity > mark.severity:
        return False
    if mark.node_count and item.nodes >= GROWN_FACTOR * mark.node_count:
        return False
    if not item.kind.dated or not mark.HasField("occurrence_time"):
        return True
    return item.since_ms <= mark.occurrence_time.ToMilliseconds()


def state_of(mark: attention_pb2.AttentionMark | None, item: Item, now_ms: int) -> MarkState:
    """Returns the current state of an item."""
    if mark is None or not applies_to(mark, item):
        return MarkState.OPEN
    if (
        mark.state == attention_pb2.ATTENTION_STATE_SNOOZED
        and now_ms >= mark.snooze_until.ToMilliseconds()
    ):
        return MarkState.OPEN
    return MarkState(mark.state)


def check_mark(state: int, reason: str, snooze_ms: int) -> None:
    """Checks a request to mark an item. Raises `InvalidWrite`."""
    if state not in set(MarkState):
        raise InvalidWrite("state is required: acknowledged, snoozed or open", field="state")
    if not reason and state != MarkState.OPEN:
        raise InvalidWrite(
            "reason is required: say what is known, or being done, or why it can wait",
            field="reason",
        )
    longest_ms = MAX_SNOOZE_S * 1000 if state == MarkState.SNOOZED else 0
    if not min(longest_ms, 1) <= snooze_ms <= longest_ms:
        raise InvalidWrite(
            f"snooze is needed to snooze an item, and only then: at most {MAX_SNOOZE_S // 86_400} days",
            field="snooze",
        )


def new_mark(
    item: Item,
    previous: attention_pb2.AttentionMark | None,
    state: int,
    reason: str,
    snooze_ms: int,
    now_ms: int,
) -> attention_pb2.AttentionMark:
    """Returns a mark that replaces the present one. Raises `WrongState` if there is none to withdraw."""
    if state == MarkState.OPEN and (previous is None or previous.state not in ACTIVE_STATES):
        raise WrongState(
            f"attention/{item.id} is neither acknowledged nor snoozed; there is nothing to take back",
            subject=f"attention/{item.id}",
            domain=item.domain,
        )
    return attention_pb2.AttentionMark(
        state=state,  # type: ignore[arg-type]
        reason=reason,
        node_count=item.nodes,
        severity=int(item.severity),  # type: ignore[arg-type]
        kind=item.kind.number,
        subject=item.subject,
        snooze_until=timestamp(now_ms + snooze_ms) if snooze_ms else None,
        # The members of a group change. The mark counts for all that were in the group when it was made.
        occurrence_time=timestamp(now_ms if item.is_group else item.since_ms),
    )


def withdrawal(previous: attention_pb2.AttentionMark) -> attention_pb2.AttentionMark:
    """Returns a mark that withdraws the one on an ended item, so that it does not count for the next occurrence."""
    return attention_pb2.AttentionMark(
        state=attention_pb2.ATTENTION_STATE_OPEN,
        reason=CAUSE_ENDED,
        kind=previous.kind,
        subject=previous.subject,
    )
