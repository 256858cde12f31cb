"""Tests the trace spans of command delivery."""

import pytest

from controller.fleet.commands.delivery import DeliveryTarget
from controller.telemetry.commands import CommandTraces
from federation.events.aspects import COMMAND, DELIVERY
from souverix.agent.v1 import nodelink_pb2
from souverix.internal.v1 import records_pb2
from souverix.telemetry.context import new_trace
from souverix.telemetry.port import NOOP_TELEMETRY
from souverix.v1 import command_pb2
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller
from tests.unit.controller.telemetry.recorded import RecordingTelemetry

TARGET = DeliveryTarget("global", "c1", "n1")


def deliver(at: MemoryController, domain: str, state: str, trace: str, by: str) -> None:
    record = records_pb2.CommandRecord(command_id="c1", nodes=["n1"], issuing_controller=by, traceparent=trace)
    at.submit(lambda p: p.write(domain, "commands/c1", COMMAND, record, principal="user:a"))
    done = command_pb2.Delivery(command_id="c1", node="n1", state=f"DELIVERY_STATE_{state}")
    at.submit(lambda p: p.write(domain, "commands/c1/n1", DELIVERY, done, principal="c:x"))


def notify_last_commit(root: MemoryController, telemetry: RecordingTelemetry) -> None:
    """Reports the root's last commit to the telemetry."""
    assert root.last_applied is not None
    CommandTraces(telemetry, root.state, root.name).on_commit(root.last_applied)


@pytest.mark.parametrize(
    ("state", "by", "expected_spans"),
    [
        ("SUCCEEDED", "global-control", ["command.outcome"]),
        ("DISPATCHED", "global-control", []),
        ("SUCCEEDED", "another-control", []),
    ],
)
def test_outcome_is_recorded_once_at_the_issuing_controller(state: str, by: str, expected_spans: list[str]) -> None:
    root, telemetry, trace = root_controller(), RecordingTelemetry(), new_trace()
    deliver(root, "global", state, trace, by)
    notify_last_commit(root, telemetry)
    assert [span.name for span in telemetry.spans] == expected_spans
    assert all(span.parent == trace for span in telemetry.spans)


def test_sent_command_carries_its_span_context() -> None:
    telemetry, trace = RecordingTelemetry(), new_trace()
    traces = CommandTraces(telemetry, root_controller().state, "global-control")
    carried = traces.record_send(TARGET, trace, 2)
    (span,) = telemetry.spans
    assert (span.parent, carried) == (trace, span.context)
    assert span.attributes["souverix.command.attempt"] == 2
    answer = nodelink_pb2.CommandResult(
        command_id="c1", state=command_pb2.DELIVERY_STATE_SUCCEEDED, traceparent=carried
    )
    traces.record_result(TARGET, answer)
    assert telemetry.spans[-1].parent == span.context
    assert telemetry.spans[-1].attributes["souverix.delivery.state"] == "SUCCEEDED"


def test_no_span_is_created_without_a_trace_or_when_disabled() -> None:
    telemetry, trace = RecordingTelemetry(), new_trace()
    traces = CommandTraces(telemetry, root_controller().state, "global-control")
    assert traces.record_send(TARGET, "", 1) == ""
    traces.record_result(TARGET, nodelink_pb2.CommandResult(command_id="c1", traceparent="nonsense"))
    assert not telemetry.spans
    off = CommandTraces(NOOP_TELEMETRY, root_controller().state, "global-control")
    assert off.record_send(TARGET, trace, 1) == trace


def test_outcome_is_recorded_once_if_a_commit_has_several_delivery_steps() -> None:
    """After an outage, the batches of several commits of a zone arrive in one commit."""
    root, telemetry = root_controller(), RecordingTelemetry()
    zone = child_controller(root, "zone-control", "zone")
    known = len(zone.commits)
    for state in ("DISPATCHED", "SUCCEEDED"):
        deliver(zone, "zone", state, new_trace(), "global-control")
    batches = [batch for commit in zone.commits[known:] for batch in commit.batches]
    root.submit(lambda p: [p.receive(zone.name, batch) for batch in batches])
    notify_last_commit(root, telemetry)
    assert [span.name for span in telemetry.spans] == ["command.outcome"]
