"""Tests acknowledgements that are deferred until blobs arrive."""

import pytest

from federation.events.identifiers import Lane, Origin, StreamId
from federation.sync import acknowledgement
from federation.sync.acknowledgement import PendingAcknowledgements

STREAM = StreamId("edge-a1", Origin("edge-a1-control", "1"), Lane.TELEMETRY)
OTHER = StreamId("edge-a2", Origin("edge-a2-control", "1"), Lane.TELEMETRY)


def test_events_before_the_first_pending_event_are_acknowledged() -> None:
    waiting = PendingAcknowledgements(known=True)
    waiting.hold(STREAM, 5, ["a", "b"])
    waiting.hold(STREAM, 7, ["b"])
    assert waiting.durable_sequence(STREAM, 9) == 4
    assert waiting.resolve("a") == set()
    assert waiting.durable_sequence(STREAM, 9) == 4
    assert waiting.resolve("b") == {STREAM}
    assert waiting.durable_sequence(STREAM, 9) == 9


def test_later_event_stays_pending_when_an_earlier_one_is_released() -> None:
    waiting = PendingAcknowledgements(known=True)
    waiting.hold(STREAM, 7, ["b"])
    waiting.hold(STREAM, 5, ["a"])
    assert waiting.resolve("a") == {STREAM}
    assert waiting.durable_sequence(STREAM, 9) == 6


def test_one_chunk_releases_every_stream_that_waits_for_it() -> None:
    waiting = PendingAcknowledgements(known=True)
    waiting.hold(STREAM, 1, ["a"])
    waiting.hold(OTHER, 3, ["a"])
    assert waiting.resolve("a") == {STREAM, OTHER}
    assert waiting.resolve("a") == set()


def test_event_deferred_twice_is_released_once() -> None:
    waiting = PendingAcknowledgements(known=True)
    waiting.hold(STREAM, 1, ["a", "a"])
    waiting.hold(STREAM, 1, ["a"])
    assert waiting.resolve("a") == {STREAM}
    assert waiting.durable_sequence(STREAM, 1) == 1


def test_only_telemetry_waits() -> None:
    waiting = PendingAcknowledgements(known=False)
    assert waiting.durable_sequence(STREAM._replace(lane=Lane.CONTROL), 9) == 9
    assert waiting.durable_sequence(STREAM, 9) == 0
    waiting.known = True
    assert waiting.durable_sequence(STREAM, 9) == 9


def test_event_is_not_acknowledged_before_it_is_received() -> None:
    waiting = PendingAcknowledgements(known=True)
    waiting.hold(STREAM, 12, ["a"])
    assert waiting.durable_sequence(STREAM, 9) == 9


def test_acknowledgements_stop_at_the_pending_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acknowledgement, "MAX_CHUNKS", 2)
    waiting = PendingAcknowledgements(known=True)
    waiting.hold(STREAM, 3, ["a", "b"])
    waiting.hold(STREAM, 6, ["c"])
    waiting.hold(STREAM, 5, ["d"])
    waiting.resolve("a")
    waiting.resolve("b")
    assert waiting.durable_sequence(STREAM, 9) == 4
