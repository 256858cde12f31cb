"""Decides when to notify a webhook receiver that an attention item has started, escalated or ended.

The announced items are persisted, so only changes are sent after a restart. A change is sent only after it has lasted
for the configured delay.

A group item represents all nodes in a domain that have the same kind of problem. After a group has been announced, its
members are not announced individually until all of them have recovered, unless a member is more severe than the group.
"""

import enum
from collections.abc import Callable, Iterable, Iterator, Sequence

from controller.features.attention.catalogue import KINDS
from controller.features.attention.conditions import Cause
from controller.features.attention.queue import AttentionQueue, QueueItem
from controller.fleet.attention.rules import Severity
from controller.fleet.state_view import timestamp
from souverix.internal.v1 import receivers_pb2
from souverix.v1 import attention_pb2

#: Size of the persisted record above which no more STARTED messages are queued (a few hundred open items). The record
#: still fits into a single store request after the follow-up messages for those items are added.
MAX_RECORD_BYTES = 256 * 1024

#: Fraction of `MAX_RECORD_BYTES` reserved for each higher severity, so that minor items cannot crowd out critical
#: items.
RESERVED_FRACTION = 1 / 8


class WebhookEventType(enum.StrEnum):
    """The type of a webhook message."""

    STARTED = "attention.started"
    ESCALATED = "attention.escalated"
    ENDED = "attention.ended"


class Announcements:
    """Tracks the sent and pending notifications for one webhook receiver."""

    def __init__(self, record: receivers_pb2.WebhookRecord, delay_s: float) -> None:
        #: Open items that have been announced or are queued for announcement, by item ID.
        self.open_items = {item.id: item for item in record.open}
        #: Messages that the receiver has not accepted yet, in delivery order.
        self.pending_messages = list(record.waiting)
        self._delay_s = delay_s
        #: When each unannounced change was first seen, in monotonic seconds.
        self._first_seen_s: dict[tuple[WebhookEventType, str], float] = {}
        #: IDs of messages that may have been delivered but were not acknowledged.
        self._attempted_ids = {message.id for message in record.waiting}

    def to_record(self) -> receivers_pb2.WebhookRecord:
        """Returns the state to persist across restarts."""
        return receivers_pb2.WebhookRecord(open=self.open_items.values(), waiting=self.pending_messages)

    def due_notifications(
        self,
        items: Iterable[QueueItem],
        queue: AttentionQueue,
        now_s: float,
        *,
        complete: bool,
        may_exist: Callable[[Cause], bool] = lambda _: False,
    ) -> list[tuple[WebhookEventType, str]]:
        """Returns the event type and item ID of each notification that is due.

        Args:
            items: The current items that match the receiver's filters.
            queue: The attention queue, used to detect items that have ended.
            now_s: The current monotonic time, in seconds.
            complete: Whether the queue has caught up. If not, no item is reported as ended.
            may_exist: Returns whether a cause that is missing from the queue may still exist, in which case its item is
                not reported as ended.
        """
        differences = list(self._find_changes(items))
        if complete:
            ended_ids = (id_ for id_, item in self.open_items.items() if not _is_active(item, queue, may_exist))
            differences += ((WebhookEventType.ENDED, id_) for id_ in ended_ids)
        self._first_seen_s = {change: self._first_seen_s.get(change, now_s) for change in differences}
        return [change for change, first_seen_s in self._first_seen_s.items() if now_s - first_seen_s >= self._delay_s]

    def _find_changes(self, items: Iterable[QueueItem]) -> Iterator[tuple[WebhookEventType, str]]:
        groups = {(group.kind, group.domain): group for group in self.open_items.values() if group.examples}
        for item in items:
            announced_item, group = self.open_items.get(item.id), groups.get((item.kind.number, item.domain))
            if announced_item is not None:
                if item.severity > announced_item.severity:
                    yield WebhookEventType.ESCALATED, item.id
            elif group is None or item.severity > group.severity:
                yield WebhookEventType.STARTED, item.id

    def enqueue(
        self, messages: Sequence[tuple[WebhookEventType, attention_pb2.AttentionItem, str]], now_ms: int
    ) -> None:
        """Queues (event type, item, message ID) tuples for delivery.

        A STARTED message that does not fit into the record is skipped, and becomes due again later.
        """
        size = self.to_record().ByteSize()
        for event_type, item, message_id in messages:
            if event_type is WebhookEventType.STARTED and size > _get_size_limit(item):
                continue
            if event_type is WebhookEventType.ENDED:
                del self.open_items[item.id]
                if self._drop_undelivered(item.id):
                    continue
            else:
                self.open_items[item.id] = item
            self.pending_messages.append(
                receivers_pb2.WebhookMessage(id=message_id, type=event_type, time=timestamp(now_ms), item=item)
            )
            size += 2 * item.ByteSize()

    def _drop_undelivered(self, item_id: str) -> bool:
        """Drops an ended item's messages if delivery was never attempted. Returns whether they were dropped."""
        unsent_messages = [message for message in self.pending_messages if message.item.id == item_id]
        if (
            not unsent_messages
            or unsent_messages[0].type != WebhookEventType.STARTED
            or unsent_messages[0].id in self._attempted_ids
        ):
            return False
        self.pending_messages = [message for message in self.pending_messages if message.item.id != item_id]
        return True

    def next_message(self) -> receivers_pb2.WebhookMessage | None:
        """Returns the next message to send and marks it as attempted, or None if no messages are pending."""
        if not self.pending_messages:
            return None
        self._attempted_ids.add(self.pending_messages[0].id)
        return self.pending_messages[0]

    def remove(self, message: receivers_pb2.WebhookMessage) -> None:
        """Removes a message that was delivered or permanently rejected."""
        self._attempted_ids.discard(message.id)
        self.pending_messages.remove(message)

    def postpone(self, message: receivers_pb2.WebhookMessage) -> None:
        """Moves all messages about this message's item to the back of the queue, preserving their order."""
        self.pending_messages.sort(key=lambda pending: pending.item.id == message.item.id)


def _get_size_limit(item: attention_pb2.AttentionItem) -> float:
    """Returns the record size, in bytes, above which the item's STARTED message is not queued."""
    return MAX_RECORD_BYTES * (1 - RESERVED_FRACTION * (Severity.CRITICAL - item.severity))


def _is_active(item: attention_pb2.AttentionItem, queue: AttentionQueue, may_exist: Callable[[Cause], bool]) -> bool:
    """Returns whether an item's cause still exists. A group is active while any member has the problem."""
    kind = KINDS.get(item.kind)
    if kind is None:
        return False
    cause = Cause(kind, item.domain, item.resource)
    is_queued = queue.has_any(kind, item.domain) if item.examples else queue.start_time_ms(cause) is not None
    return is_queued or may_exist(cause)
