"""Rules for marks, which record that an operator has acknowledged or snoozed an attention item.

A mark is tied to one occurrence of a problem. It stops applying when:

- It is withdrawn, or the snooze expires.
- The item becomes more severe, or affects twice as many nodes.
- All the conditions that existed when the mark was created have ended.
"""

import enum
from typing import Final

from controller.features.attention.queue import QueueItem
from controller.fleet.state_view import timestamp
from federation.errors import InvalidWrite, WrongState
from souverix.v1 import attention_pb2

#: A mark stops applying when the number of affected nodes grows by this factor.
REOPEN_GROWTH_FACTOR = 2

#: Maximum snooze duration. A problem that can be ignored for longer does not belong in the queue.
MAX_SNOOZE_S = 30 * 86_400

#: Reason recorded when a controller withdraws a mark.
CAUSE_ENDED = "the problem was resolved"


class MarkState(enum.IntEnum):
    """The state of an attention item. Values match the protobuf enum `AttentionState`."""

    OPEN = 1
    ACKNOWLEDGED = 2
    SNOOZED = 3


#: The states of an active mark. A mark with state OPEN withdraws the previous mark.
ACTIVE_STATES: Final = (attention_pb2.ATTENTION_STATE_ACKNOWLEDGED, attention_pb2.ATTENTION_STATE_SNOOZED)


def applies_to(mark: attention_pb2.AttentionMark, item: QueueItem) -> bool:
    """Returns whether an acknowledgement or snooze still applies to an attention item."""
    if mark.state not in ACTIVE_STATES:
        return False
    if item.must_be_fixed and mark.state == attention_pb2.ATTENTION_STATE_ACKNOWLEDGED:
        return False
    if mark.severity and item.severity > mark.severity:
        return False
    if mark.node_count and item.nodes >= REOPEN_GROWTH_FACTOR * mark.node_count:
        return False
    if not item.kind.has_start_time or not mark.HasField("occurrence_time"):
        return True
    return item.since_ms <= mark.occurrence_time.ToMilliseconds()


def get_mark_state(mark: attention_pb2.AttentionMark | None, item: QueueItem, now_ms: int) -> MarkState:
    """Returns whether an item is open, acknowledged or snoozed at `now_ms`."""
    if mark is None or not applies_to(mark, item):
        return MarkState.OPEN
    if mark.state == attention_pb2.ATTENTION_STATE_SNOOZED and now_ms >= mark.snooze_until.ToMilliseconds():
        return MarkState.OPEN
    return MarkState(mark.state)


def check_mark(state: int, reason: str, snooze_ms: int) -> None:
    """Validates a request to acknowledge, snooze or reopen an item. Raises `InvalidWrite` if it is invalid."""
    if state not in set(MarkState):
        raise InvalidWrite("state is required: acknowledged, snoozed or open", field="state")
    if not reason and state != MarkState.OPEN:
        raise InvalidWrite("reason is required when acknowledging or snoozing an attention item", field="reason")
    max_snooze_ms = MAX_SNOOZE_S * 1000 if state == MarkState.SNOOZED else 0
    if not min(max_snooze_ms, 1) <= snooze_ms <= max_snooze_ms:
        raise InvalidWrite(
            f"snooze must be a positive duration of at most {MAX_SNOOZE_S // 86_400} days when "
            "snoozing an item, and unset otherwise",
            field="snooze",
        )


def new_mark(
    item: QueueItem,
    previous_mark: attention_pb2.AttentionMark | None,
    state: int,
    reason: str,
    snooze_ms: int,
    now_ms: int,
) -> attention_pb2.AttentionMark:
    """Builds a mark that acknowledges, snoozes or reopens an item.

    Args:
        item: The item to mark. Its severity and node count are recorded to detect escalation.
        previous_mark: The item's existing mark, if any.
        state: The requested `MarkState`.
        reason: The operator's explanation.
        snooze_ms: The snooze duration, or 0 for other states.

    Raises:
        WrongState: If the request reopens an item that has no active mark, or acknowledges one that must be fixed.
    """
    if state == MarkState.ACKNOWLEDGED and item.must_be_fixed:
        raise WrongState(
            f"cannot acknowledge attention/{item.id}: it stays until the problem is fixed, but you can snooze it",
            subject=f"attention/{item.id}",
            domain=item.domain,
            next_step=item.next_step,
        )
    if state == MarkState.OPEN and (previous_mark is None or previous_mark.state not in ACTIVE_STATES):
        raise WrongState(
            f"cannot reopen attention/{item.id}: it is neither acknowledged nor snoozed",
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
        # Group membership changes over time, so the mark covers every member whose problem has started by now.
        occurrence_time=timestamp(now_ms if item.is_group else item.since_ms),
    )


def build_withdrawal(previous_mark: attention_pb2.AttentionMark) -> attention_pb2.AttentionMark:
    """Builds the record that cancels an ended item's acknowledgement or snooze, so that a recurrence is not hidden."""
    return attention_pb2.AttentionMark(
        state=attention_pb2.ATTENTION_STATE_OPEN,
        reason=CAUSE_ENDED,
        kind=previous_mark.kind,
        subject=previous_mark.subject,
    )
