"""Tests the trace spans of sync sessions."""

from types import SimpleNamespace
from typing import Any

from controller.telemetry.sessions import MAX_INGEST_SPANS_PER_S, SessionTrace
from federation.sync.phases import SyncPhase
from souverix.telemetry.port import NO_SPAN, NOOP_TELEMETRY
from tests.unit.controller.telemetry.recorded import RecordingTelemetry


def session(phase: SyncPhase) -> Any:
    return SimpleNamespace(phase=phase, peer="region-a-control")


def test_each_phase_is_a_child_of_the_first_span() -> None:
    telemetry = RecordingTelemetry()
    trace = SessionTrace(telemetry)
    for phase in (SyncPhase.HANDSHAKE, SyncPhase.HANDSHAKE, SyncPhase.COMPARING, SyncPhase.SYNCING):
        trace.update_phase(session(phase))
    names = [span.name for span in telemetry.spans]
    assert names == ["sync.handshake", "sync.comparing", "sync.syncing"]
    assert [span.ended for span in telemetry.spans] == [True, True, False]
    assert {span.parent for span in telemetry.spans[1:]} == {telemetry.spans[0].context}
    trace.end()
    trace.update_phase(session(SyncPhase.CLOSED))
    assert telemetry.spans[-1].ended
    assert len(telemetry.spans) == 3


def test_batch_spans_are_limited() -> None:
    telemetry = RecordingTelemetry()
    trace = SessionTrace(telemetry)
    trace.update_phase(session(SyncPhase.SYNCING))
    for _ in range(1000):
        trace.ingest([], 10)
    # The thousand may straddle a one-second boundary.
    assert len(telemetry.spans) - 1 <= 2 * MAX_INGEST_SPANS_PER_S


def test_no_spans_are_created_when_disabled() -> None:
    trace = SessionTrace(NOOP_TELEMETRY)
    trace.update_phase(session(SyncPhase.SYNCING))
    assert trace.ingest([], 10) is NO_SPAN
