"""Tests behaviour common to all RPCs on a real server: caller identity, error statuses and auditing of rejections."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from google.rpc import error_details_pb2
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_status import rpc_status

from controller.auth.caller import Caller
from controller.errors.exceptions import JournalOverloaded, ServiceError
from controller.rpc import calls
from controller.rpc.calls import ANONYMOUS, REJECTIONS_BURST, CallInterceptor, RejectionAudit, get_caller
from federation.errors import DomainOutOfScope, NotFound
from souverix.v1 import audit_pb2, node_pb2, policy_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import run_controller_tree
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import DEADLINE_S, until


@dataclass
class ScriptedService:
    """A service whose methods the test scripts."""

    raises: Exception | None = None
    callers: list[Caller] = field(default_factory=list)
    endless: bool = False
    open_streams: int = 0

    async def unary(self, request: Any, context: Any) -> Any:
        self.callers.append(get_caller(context))
        if self.raises is not None:
            raise self.raises
        return policy_pb2.GetPolicyResponse()

    async def stream(self, request: Any, context: Any) -> AsyncGenerator[Any]:
        self.open_streams += 1
        try:
            yield policy_pb2.GetPolicyResponse()
            while self.endless:
                yield policy_pb2.GetPolicyResponse()
            if self.raises is not None:
                raise self.raises
        finally:
            self.open_streams -= 1

    async def talk(self, requests: Any, context: Any) -> AsyncGenerator[Any]:
        async for _ in requests:
            yield policy_pb2.GetPolicyResponse()

    async def writing(self, request: Any, context: Any) -> None:
        await context.write(policy_pb2.GetPolicyResponse())
        if self.raises is not None:
            raise self.raises


REQUEST = policy_pb2.GetPolicyRequest(name="x")


@dataclass
class CallHarness:
    """A channel to a scripted service behind the interceptor of a real controller."""

    service: ScriptedService
    channel: grpc.aio.Channel
    controller: Controller

    def unary(self, method: str = "UpdateThing", request: bytes | None = None, **options: Any) -> Any:
        call: Any = self.channel.unary_unary(f"/test.Service/{method}")
        data = REQUEST.SerializeToString() if request is None else request
        return call(data, timeout=DEADLINE_S, **options)

    def stream(self, method: str) -> Any:
        call: Any = self.channel.unary_stream(f"/test.Service/{method}")
        return call(REQUEST.SerializeToString(), timeout=DEADLINE_S)

    def audited(self) -> list[audit_pb2.AuditRecord]:
        records = [item.write.body() for item in self.controller.replica.state.audits]
        return [record for record in records if record.action.startswith("test.Service/")]


@pytest.fixture
async def harness(root: Controller) -> AsyncIterator[CallHarness]:
    service = ScriptedService()
    parse = policy_pb2.GetPolicyRequest.FromString
    serialise = policy_pb2.GetPolicyResponse.SerializeToString
    unary = grpc.unary_unary_rpc_method_handler(service.unary, parse, serialise)
    parse_history = node_pb2.ListEventsRequest.FromString
    handlers: dict[str, Any] = {
        "GetHistory": grpc.unary_unary_rpc_method_handler(service.unary, parse_history, serialise),
        "Talk": grpc.stream_stream_rpc_method_handler(service.talk, parse, serialise),
        "UpdateThing": unary,
        "GetThing": unary,
        "Follow": grpc.unary_stream_rpc_method_handler(service.stream, parse, serialise),
        "Written": grpc.unary_stream_rpc_method_handler(service.writing, parse, serialise),
    }
    server = grpc.aio.server(interceptors=[CallInterceptor(RejectionAudit(root.replica))])
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test.Service", handlers),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        yield CallHarness(service, channel, root)
    await server.stop(None)


async def _last(call: Any) -> Any:
    """Returns a stream's last response."""
    return [answer async for answer in call][-1]


async def test_unnamed_caller_is_anonymous_and_a_claimed_name_is_trusted(harness: CallHarness) -> None:
    await harness.unary()
    await harness.unary(metadata=(("souverix-principal", "user:alice"),))
    assert [c.principal for c in harness.service.callers] == [ANONYMOUS, "user:alice"]
    caller = harness.service.callers[1]
    assert "127.0.0.1" in caller.source
    assert caller.remaining_s is not None
    assert 0 < caller.remaining_s < 2 * DEADLINE_S
    assert caller.via == ()


@pytest.mark.parametrize("principal", ["alice", "user:", "user:a b", "User:x", "user:" + "x" * 129])
async def test_invalid_principal_is_rejected(harness: CallHarness, principal: str) -> None:
    metadata = (("souverix-principal", principal),)
    error = await expect_rpc_error(harness.unary(metadata=metadata))
    assert error.code is grpc.StatusCode.UNAUTHENTICATED
    assert error.info.reason == "PRINCIPAL_MALFORMED"
    assert "souverix-principal" in error.message


async def test_malformed_request_is_rejected_before_the_handler(harness: CallHarness) -> None:
    error = await expect_rpc_error(harness.unary(request=b"\xff\xff\xff"))
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT
    assert error.info.reason == "MALFORMED"
    assert not harness.service.callers


async def test_malformed_frame_closes_its_stream_with_a_reason(harness: CallHarness) -> None:
    frames: Any = harness.channel.stream_stream("/test.Service/Talk")
    good = REQUEST.SerializeToString()
    error = await expect_rpc_error(_last(frames(iter([good, b"\xff\xff"]), timeout=DEADLINE_S)))
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT
    assert error.info.reason == "MALFORMED"


async def test_invalid_timestamp_is_rejected_before_the_handler(harness: CallHarness) -> None:
    request = node_pb2.ListEventsRequest(node="n1", kinds=["EVENT_KIND_RECORD"])
    request.start_time.nanos = -1
    call: Any = harness.channel.unary_unary("/test.Service/GetHistory")
    error = await expect_rpc_error(call(request.SerializeToString(), timeout=DEADLINE_S))
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT
    assert "start_time" in error.message
    assert not harness.service.callers


async def test_method_without_a_handler_is_unimplemented(harness: CallHarness) -> None:
    harness.service.raises = NotImplementedError("Method not implemented!")
    error = await expect_rpc_error(harness.unary())
    assert (error.code, error.info.reason) == (grpc.StatusCode.UNIMPLEMENTED, "METHOD_UNKNOWN")


async def test_errors_become_status_with_reason_and_metadata(harness: CallHarness) -> None:
    harness.service.raises = DomainOutOfScope("not yours", domain="elsewhere")
    error = await expect_rpc_error(harness.unary())
    assert error.code is grpc.StatusCode.PERMISSION_DENIED
    assert (error.info.reason, error.message) == ("DOMAIN_OUT_OF_SCOPE", "not yours")
    assert dict(error.info.metadata) == {"domain": "elsewhere"}


async def test_internal_error_message_is_hidden_from_the_caller(
    harness: CallHarness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.service.raises = RuntimeError("the secret")
    error = await expect_rpc_error(harness.unary())
    assert error.code is grpc.StatusCode.INTERNAL
    assert error.info.reason == "INTERNAL"
    assert "secret" not in error.message
    assert "the secret" in caplog.text


async def test_error_that_quotes_a_huge_request_is_still_delivered(harness: CallHarness) -> None:
    harness.service.raises = NotFound("no " + "x" * 100_000, subject="y" * 100_000)
    error = await expect_rpc_error(harness.unary())
    assert error.code is grpc.StatusCode.NOT_FOUND
    assert error.message.startswith("no xxx")
    assert error.info.metadata["subject"].startswith("yyy")
    [record] = harness.audited()
    assert len(record.message) == len(record.resource) == calls.MAX_TEXT_LENGTH


@pytest.mark.parametrize("method", ["Follow", "Written"])
async def test_stream_error_follows_the_messages_already_sent(harness: CallHarness, method: str) -> None:
    harness.service.raises = NotFound("gone")
    stream = harness.stream(method)
    assert await stream.read() is not grpc.aio.EOF
    with pytest.raises(grpc.aio.AioRpcError) as exc_info:
        await stream.read()
    status = rpc_status.from_call(exc_info.value)
    assert status is not None
    info = error_details_pb2.ErrorInfo()
    assert status.details[0].Unpack(info)
    assert info.reason == "NOT_FOUND"


async def test_stream_is_closed_when_a_stalled_caller_disconnects(harness: CallHarness) -> None:
    harness.service.endless = True
    stream = harness.stream("Follow")
    await stream.read()
    assert harness.service.open_streams == 1
    stream.cancel()
    await until(lambda: harness.service.open_streams == 0, "the end of the stream")


async def test_rejected_writes_are_audited_but_rejected_reads_are_not(
    harness: CallHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls, "READ_METHODS", {"/test.Service/GetThing"})
    harness.service.raises = DomainOutOfScope("not yours", domain="elsewhere")
    await expect_rpc_error(harness.unary("GetThing"))
    await expect_rpc_error(harness.unary(metadata=(("souverix-principal", "user:mallory"),)))
    [record] = harness.audited()
    assert record.action == "test.Service/UpdateThing"
    assert record.principal == "user:mallory"
    assert record.outcome == audit_pb2.AUDIT_OUTCOME_DENIED
    assert (record.reason, record.message) == ("DOMAIN_OUT_OF_SCOPE", "not yours")
    assert record.resource == "x", "what the request names"


async def test_rejection_auditing_is_rate_limited_and_counts_suppressed_entries(
    harness: CallHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = 1000.0
    clock = SimpleNamespace(monotonic=lambda: now_s)
    monkeypatch.setattr("controller.rpc.calls.time", clock)
    audit = RejectionAudit(harness.controller.replica)
    caller = Caller("user:mallory", "ipv4:127.0.0.1:1")
    for _ in range(REJECTIONS_BURST + 7):
        await audit.record("/test.Service/UpdateThing", caller, NotFound("gone"))
    assert len(harness.audited()) == REJECTIONS_BURST
    now_s += 1 / calls.REJECTIONS_PER_S
    await audit.record("/test.Service/UpdateThing", caller, NotFound("gone"))
    assert [r.suppressed_count for r in harness.audited()] == [0] * REJECTIONS_BURST + [7]
    now_s += 3600
    for _ in range(REJECTIONS_BURST + 1):
        await audit.record("/test.Service/UpdateThing", caller, NotFound("gone"))
    assert len(harness.audited()) == 2 * REJECTIONS_BURST + 1


async def test_failed_audit_write_is_counted_in_the_next_entry(
    harness: CallHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    audit = RejectionAudit(harness.controller.replica)
    caller = Caller("user:mallory", "ipv4:127.0.0.1:1")
    journal = harness.controller.replica.journal()

    async def full(decide: Any) -> Any:
        raise JournalOverloaded("too many")

    with monkeypatch.context() as patch:
        patch.setattr(journal, "submit", full)
        for _ in range(3):
            await audit.record("/test.Service/UpdateThing", caller, NotFound("gone"))
    await audit.record("/test.Service/UpdateThing", caller, NotFound("gone"))
    [record] = harness.audited()
    assert record.suppressed_count == 3


async def test_a_service_error_keeps_its_own_code_and_retry(harness: CallHarness) -> None:
    harness.service.raises = ServiceError(
        grpc.StatusCode.UNAVAILABLE, "LATER", "not now", {"a": "b"}, retry_after_ms=250
    )
    with pytest.raises(grpc.aio.AioRpcError) as exc_info:
        await harness.unary()
    status = rpc_status.from_call(exc_info.value)
    assert status is not None
    retry = error_details_pb2.RetryInfo()
    assert any(detail.Unpack(retry) for detail in status.details)
    assert retry.retry_delay.ToMilliseconds() == 250


async def test_serving_controller_answers_health_watches(tmp_path: Path) -> None:

    async with run_controller_tree(tmp_path) as tree:
        tree.add("global")
        await tree.start()
        stub: Any = health_pb2_grpc.HealthStub(tree["global"].channel)
        watch = stub.Watch(health_pb2.HealthCheckRequest(), timeout=DEADLINE_S)
        first = await watch.read()
        assert first.status == health_pb2.HealthCheckResponse.SERVING
        with contextlib.suppress(asyncio.CancelledError):
            watch.cancel()
