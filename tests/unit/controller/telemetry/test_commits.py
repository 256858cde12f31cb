"""Tests the trace spans of commits."""

from controller.telemetry.commits import MAX_LINKS, CommitTelemetry
from souverix.telemetry.context import new_trace
from souverix.telemetry.port import NOOP_TELEMETRY
from tests.unit.controller.telemetry.recorded import RecordingTelemetry


def test_shared_commit_belongs_to_one_trace_and_links_to_the_others() -> None:
    telemetry = RecordingTelemetry()
    first, second = new_trace(), new_trace()
    with CommitTelemetry(telemetry).append(3, 100, ["", first, second]):
        pass
    (span,) = telemetry.spans
    assert (span.name, span.parent, span.links, span.ended) == ("log.append", first, [second], True)
    assert span.attributes["souverix.commit.requests"] == 3


def test_span_links_are_limited() -> None:
    telemetry = RecordingTelemetry()
    with CommitTelemetry(telemetry).append(500, 100, [new_trace() for _ in range(500)]):
        pass
    assert len(telemetry.spans[0].links) == MAX_LINKS


def test_untraced_commit_has_no_span() -> None:
    telemetry = RecordingTelemetry()
    with CommitTelemetry(telemetry).append(1, 100, [""]):
        pass
    assert not telemetry.spans


def test_traces_are_not_inspected_when_disabled() -> None:
    with CommitTelemetry(NOOP_TELEMETRY).append(1, 100, (str(1 / 0) for _ in range(1))):
        pass
