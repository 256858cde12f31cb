"""Decides which notifications a webhook receiver gets about attention items: began, escalated, or ended.

A durable record holds what the receiver knows, so after a restart only changes are sent. A change is sent once it has
lasted for the configured delay.

A group stands for all nodes of a domain with one kind of problem. Once a group is announced, its members are not
announced singly until the last one has recovered, unless one is more severe than the group.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Iterator, Sequence

from controller.features.attention.catalogue import KINDS
from controller.features.attention.conditions import Cause
from controller.features.attention.queue import AttentionQueue, Item
from controller.fleet.attention.rules import Severity
from controller.fleet.facts import timestamp
from souverix.internal.v1 import receivers_pb2
from souverix.v1 import attention_pb2

#: No STARTED messages are added to a record above this size, which is reached by some hundred open items. With all
#: messages about these, it still fits into a store's request.
MAX_RECORD_BYTES = 256 * 1024

#: Share of the record that is reserved for each severity above an item's own.
RESERVED_SHARE = 1 / 8


class EventType(enum.StrEnum):
    """What happened to an item: the type of a message."""

    STARTED = "attention.started"
    ESCALATED = "attention.escalated"
    ENDED = "attention.ended"


class Announcements:
    """The notifications of one receiver: sent and pending."""

    def __init__(self, record: receivers_pb2.WebhookRecord, delay_s: float) -> None:
        #: The items that the receiver knows, or will know, as last announced.
        self.open = {each.id: each for each in record.open}
        #: Messages that the receiver has not accepted, in their order.
        self.waiting = list(record.waiting)
        self._delay_s = delay_s
        #: Since when each difference exists, in monotonic seconds.
        self._since_s: dict[tuple[EventType, str], float] = {}
        #: Messages that the receiver may have got, although it did not confirm them.
        self._tried = {message.id for message in record.waiting}

    def record(self) -> receivers_pb2.WebhookRecord:
        """Returns what must outlive the process."""
        return receivers_pb2.WebhookRecord(open=self.open.values(), waiting=self.waiting)

    def due(
        self,
        items: Iterable[Item],
        queue: AttentionQueue,
        now_s: float,
        *,
        complete: bool,
        may_exist: Callable[[Cause], bool] = lambda _: False,
    ) -> list[tuple[EventType, str]]:
        """Returns the notifications that are due, each with the item's id.

        `items` are those that matter to it. Without `complete`, the queue may lack items, so none has ended.
        Nor has one whose cause `may_exist`.
        """
        differences = list(self._differences(items))
        if complete:
            ended = (
                id_ for id_, item in self.open.items() if not _is_active(item, queue, may_exist)
            )
            differences += ((EventType.ENDED, id_) for id_ in ended)
        self._since_s = {each: self._since_s.get(each, now_s) for each in differences}
        return [each for each, at_s in self._since_s.items() if now_s - at_s >= self._delay_s]

    def _differences(self, items: Iterable[Item]) -> Iterator[tuple[EventType, str]]:
        groups = {(each.kind, each.domain): each for each in self.open.values() if each.examples}
        for item in items:
            before, group = self.open.get(item.id), groups.get((item.kind.number, item.domain))
            if before is not None:
                if item.severity > before.severity:
                    yield EventType.ESCALATED, item.id
            elif group is None or item.severity > group.severity:
                yield EventType.STARTED, item.id

    def enqueue(
        self, messages: Sequence[tuple[EventType, attention_pb2.AttentionItem, str]], now_ms: int
    ) -> None:
        """Adds messages, each with its id. Without room for the beginning of an item, that is due again later."""
        size = self.record().ByteSize()
        for event_type, item, message_id in messages:
            if event_type is EventType.STARTED and size > _size_limit_for(item):
                continue
            if event_type is EventType.ENDED:
                del self.open[item.id]
                if self._drop_undelivered(item.id):
                    continue
            else:
                self.open[item.id] = item
            self.waiting.append(
                receivers_pb2.WebhookMessage(
                    id=message_id, type=event_type, time=timestamp(now_ms), item=item
                )
            )
            size += 2 * item.ByteSize()

    def _drop_undelivered(self, item_id: str) -> bool:
        """Drops the messages about an ended item if the receiver cannot have heard of it. Returns whether it did."""
        unsent = [each for each in self.waiting if each.item.id == item_id]
        if not unsent or unsent[0].type != EventType.STARTED or unsent[0].id in self._tried:
            return False
        self.waiting = [each for each in self.waiting if each.item.id != item_id]
        return True

    def next(self) -> receivers_pb2.WebhookMessage | None:
        """Returns the message to send now, or None."""
        if not self.waiting:
            return None
        self._tried.add(self.waiting[0].id)
        return self.waiting[0]

    def done(self, message: receivers_pb2.WebhookMessage) -> None:
        """Removes a message, because the receiver has it or will never take it."""
        self._tried.discard(message.id)
        self.waiting.remove(message)

    def postpone(self, message: receivers_pb2.WebhookMessage) -> None:
        """Lets other items go first. The messages about one item stay in their order."""
        self.waiting.sort(key=lambda each: each.item.id == message.item.id)


def _size_limit_for(item: attention_pb2.AttentionItem) -> float:
    """Returns the size of the record up to which the beginning of an item is added."""
    return MAX_RECORD_BYTES * (1 - RESERVED_SHARE * (Severity.CRITICAL - item.severity))


def _is_active(
    item: attention_pb2.AttentionItem, queue: AttentionQueue, may_exist: Callable[[Cause], bool]
) -> bool:
    """Tells whether the cause of an item exists; for a group, as long as one member has the problem."""
    kind = KINDS.get(item.kind)
    if kind is None:
        return False
    if item.examples:
        return queue.has_any(kind, item.domain)
    cause = Cause(kind, item.domain, item.resource)
    return queue.since_of(cause) is not None or may_exist(cause)
