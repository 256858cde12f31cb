"""Spans of commits."""

from __future__ import annotations

from controller.telemetry.commits import MAX_LINKS, CommitTelemetry
from souverix.telemetry.context import new_trace
from souverix.telemetry.port import OFF
from tests.unit.controller.telemetry.recorded import RecordingTelemetry


def test_a_shared_commit_stands_in_one_trace_and_is_linked_to_the_others() -> None:
    telemetry = RecordingTelemetry()
    first, second = new_trace(), new_trace()
    with CommitTelemetry(telemetry).append(3, 100, ["", first, second]):
        pass
    (span,) = telemetry.spans
    assert (span.name, span.parent, span.links, span.ended) == (
        "log.append",
        first,
        [second],
        True,
    )
    assert span.attributes["souverix.commit.requests"] == 3


def test_links_are_bounded() -> None:
    telemetry = RecordingTelemetry()
    with CommitTelemetry(telemetry).append(500, 100, [new_trace() for _ in range(500)]):
        pass
    assert len(telemetry.spans[0].links) == MAX_LINKS


def test_a_commit_of_no_trace_has_no_span() -> None:
    telemetry = RecordingTelemetry()
    with CommitTelemetry(telemetry).append(1, 100, [""]):
        pass
    assert not telemetry.spans


def test_off_the_traces_are_not_even_looked_at() -> None:
    with CommitTelemetry(OFF).append(1, 100, (str(1 / 0) for _ in range(1))):
        pass
