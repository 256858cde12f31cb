"""Tests RPC metrics and spans."""

from typing import Any

import grpc
import pytest

from controller.telemetry import catalogue
from controller.telemetry.calls import CallTelemetry
from souverix.telemetry.context import new_trace
from souverix.telemetry.port import NOOP_TELEMETRY
from tests.unit.controller.telemetry.recorded import RecordingTelemetry

METHOD = "souverix.v1.NodeService/GetNode"


class CallAborted(Exception):
    """The exception with which gRPC aborts a handler."""


class Call:
    """The context of a call that carries a trace."""

    def __init__(self, trace: str) -> None:
        self.trace = trace
        self.status: grpc.StatusCode | None = None

    def invocation_metadata(self) -> list[tuple[str, str]]:
        return [("traceparent", self.trace)]

    def cancelled(self) -> bool:
        return False

    def code(self) -> grpc.StatusCode | None:
        return self.status


async def handler(request: str, context: Call) -> str:
    if request == "unknown":
        context.status = grpc.StatusCode.NOT_FOUND
        raise CallAborted
    return "node"


async def test_rpc_records_a_span_in_the_callers_trace_and_a_duration() -> None:
    telemetry, trace = RecordingTelemetry(), new_trace()
    recorded = CallTelemetry(telemetry).instrument(f"/{METHOD}", handler)
    assert await recorded("n1", Call(trace)) == "node"
    with pytest.raises(CallAborted):
        await recorded("unknown", Call(trace))
    assert [(span.name, span.parent, span.error) for span in telemetry.spans] == [
        (METHOD, trace, ""),
        (METHOD, trace, "NOT_FOUND"),
    ]
    durations = telemetry.values[catalogue.RPC_DURATION.name]
    assert [attributes for _, *attributes in durations] == [["grpc", METHOD, "OK"], ["grpc", METHOD, "NOT_FOUND"]]


async def test_stream_records_only_a_duration() -> None:
    telemetry = RecordingTelemetry()
    recorded = CallTelemetry(telemetry).instrument(f"/{METHOD}", handler, spanned=False)
    await recorded("n1", Call(new_trace()))
    assert not telemetry.spans
    assert len(telemetry.values[catalogue.RPC_DURATION.name]) == 1


def test_handler_is_not_wrapped_when_telemetry_is_disabled() -> None:
    call: Any = handler
    assert CallTelemetry(NOOP_TELEMETRY).instrument(METHOD, call) is call
