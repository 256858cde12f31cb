"""Tests that a webhook receiver is notified of each change once, despite restarts and failures."""

import itertools

import pytest

from controller.features.alerts import announcements
from controller.features.alerts.announcements import Announcements, WebhookEventType
from controller.features.attention.checks.connectivity import NODE_DISCONNECTED
from controller.features.attention.conditions import Condition
from controller.features.attention.queue import AttentionQueue, QueueItem
from controller.fleet.attention.rules import Severity
from souverix.internal.v1 import receivers_pb2
from souverix.v1 import attention_pb2

DOMAIN = "edge-a1"
DELAY_S = 30.0


def message_of(item: QueueItem) -> attention_pb2.AttentionItem:
    return attention_pb2.AttentionItem(
        id=item.id,
        kind=item.kind.number,
        domain=item.domain,
        resource=item.subject,
        severity=int(item.severity),
        examples=item.examples,
    )


class AlertHarness:
    """An attention queue with one alert receiver."""

    def __init__(self) -> None:
        self._conditions: dict[str, list[Condition]] = {}
        self.queue = AttentionQueue(self._conditions.__getitem__, group_threshold=2)
        self.announced = Announcements(receivers_pb2.WebhookRecord(), DELAY_S)
        self.now_s = 0.0
        self._numbers = itertools.count(1)

    def put(self, *nodes: int, severity: Severity = Severity.MEDIUM) -> None:
        """Marks exactly these nodes as disconnected."""
        for node in range(9):
            subject = f"nodes/n{node}"
            messages = Condition(NODE_DISCONNECTED, DOMAIN, subject, severity, 1, "", "", nodes=1)
            self._conditions[subject] = [messages] if node in nodes else []
            self.queue.put(subject, self._conditions[subject])
        self.queue.refresh()

    def look(self, *, complete: bool = True) -> None:
        """Checks for changes, as the driver does."""
        due = self.announced.due_notifications(self.queue.items(), self.queue, self.now_s, complete=complete)
        messages = []
        for news, id_ in due:
            item = self.queue.get(id_)
            ended = news is WebhookEventType.ENDED or item is None
            message = self.announced.open_items[id_] if ended else message_of(item)
            messages.append((news, message, f"m{next(self._numbers)}"))
        self.announced.enqueue(messages, 1_000)

    def settle(self, **options: bool) -> None:
        """Advances time until all pending items are old enough to announce."""
        self.look(**options)
        self.now_s += DELAY_S
        self.look(**options)

    def restart(self) -> None:
        """Simulates a failover, after which the leader has only the stored record."""
        stored = self.announced.to_record().SerializeToString()
        self.announced = Announcements(receivers_pb2.WebhookRecord.FromString(stored), DELAY_S)

    def sent(self) -> list[tuple[str, str]]:
        """Sends all pending alerts, and returns the type and resource of each."""
        found = []
        while (message := self.announced.next_message()) is not None:
            found.append((message.type, message.item.resource))
            self.announced.remove(message)
        return found


def test_alert_is_sent_when_an_item_starts_escalates_and_ends() -> None:
    messages = AlertHarness()
    messages.put(1)
    messages.settle()
    assert messages.sent() == [(WebhookEventType.STARTED, "nodes/n1")]
    messages.put(1, severity=Severity.CRITICAL)
    messages.settle()
    assert messages.sent() == [(WebhookEventType.ESCALATED, "nodes/n1")]
    messages.put()
    messages.settle()
    assert messages.sent() == [(WebhookEventType.ENDED, "nodes/n1")]
    messages.settle()
    assert messages.sent() == []


def test_short_lived_item_sends_no_alert() -> None:
    messages = AlertHarness()
    messages.put(1)
    messages.look()
    messages.now_s += DELAY_S - 1
    messages.put()
    messages.look()
    messages.put(1)
    messages.now_s += 2
    messages.look()
    assert messages.sent() == []


def test_restart_neither_repeats_alerts_nor_misses_resolutions() -> None:
    messages = AlertHarness()
    messages.put(1, 2)
    messages.settle()
    assert len(messages.sent()) == 2
    messages.restart()
    messages.settle()
    assert messages.sent() == []
    messages.put(2)
    messages.restart()
    # The new leader's queue is incomplete, so no item counts as resolved.
    messages.settle(complete=False)
    assert messages.sent() == []
    messages.settle()
    assert messages.sent() == [(WebhookEventType.ENDED, "nodes/n1")]


def test_a_message_keeps_its_id_until_it_is_accepted() -> None:
    messages = AlertHarness()
    messages.put(1)
    messages.settle()
    message = messages.announced.next_message()
    messages.restart()
    assert message is not None
    assert messages.announced.next_message() == message


def test_nodes_share_one_alert_until_the_last_one_recovers() -> None:
    messages = AlertHarness()
    messages.put(1, 2, 3, 4)
    messages.settle()
    assert messages.sent() == [(WebhookEventType.STARTED, f"domains/{DOMAIN}")]
    messages.put(1, 2)
    messages.settle()
    assert messages.sent() == []
    messages.put(1, 5, severity=Severity.CRITICAL)
    messages.settle()
    assert messages.sent() == [(WebhookEventType.STARTED, "nodes/n1"), (WebhookEventType.STARTED, "nodes/n5")]
    messages.put()
    messages.settle()
    assert sorted(messages.sent()) == [
        (WebhookEventType.ENDED, f"domains/{DOMAIN}"),
        (WebhookEventType.ENDED, "nodes/n1"),
        (WebhookEventType.ENDED, "nodes/n5"),
    ]


def test_item_that_ends_before_delivery_sends_no_alert() -> None:
    messages = AlertHarness()
    messages.put(1, 2)
    messages.settle()
    tried = messages.announced.next_message()  # It may have arrived.
    assert tried is not None
    messages.put()
    messages.settle()
    assert messages.sent() == [
        (WebhookEventType.STARTED, tried.item.resource),
        (WebhookEventType.ENDED, tried.item.resource),
    ]
    assert messages.announced.to_record() == receivers_pb2.WebhookRecord()


def test_a_postponed_message_lets_other_items_go_first() -> None:
    messages = AlertHarness()
    messages.put(1, 2)
    messages.settle()
    first = messages.announced.next_message()
    assert first is not None
    messages.put()
    messages.settle()
    messages.put(3)
    messages.settle()
    messages.announced.postpone(first)
    assert messages.sent() == [
        (WebhookEventType.STARTED, "nodes/n3"),
        (WebhookEventType.STARTED, first.item.resource),
        (WebhookEventType.ENDED, first.item.resource),
    ]


def test_new_alert_is_deferred_while_the_record_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    messages = AlertHarness()
    messages.put(1)
    messages.settle()
    monkeypatch.setattr(announcements, "MAX_RECORD_BYTES", 10)
    messages.put(1, 2)
    messages.settle()
    assert messages.sent() == [(WebhookEventType.STARTED, "nodes/n1")]
    messages.put(2)
    messages.settle()
    assert messages.sent() == [(WebhookEventType.ENDED, "nodes/n1")]
    messages.look()
    assert messages.sent() == [(WebhookEventType.STARTED, "nodes/n2")]


def test_more_severe_item_is_sent_even_if_the_record_is_full() -> None:
    announced = Announcements(receivers_pb2.WebhookRecord(), DELAY_S)
    for severity in Severity:
        items = [
            attention_pb2.AttentionItem(
                id=f"{severity}-{number}", severity=f"ATTENTION_SEVERITY_{severity.name}", cause="x" * 500
            )
            for number in range(600)
        ]
        for _ in range(10):  # Sent alerts free capacity for more.
            announced.enqueue(
                [(WebhookEventType.STARTED, item, item.id) for item in items if item.id not in announced.open_items],
                1_000,
            )
            announced.pending_messages.clear()
        assert items[0].id in announced.open_items
        assert items[-1].id not in announced.open_items
