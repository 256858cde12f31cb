"""In-memory gRPC behaves like real gRPC for both handlers and clients."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from google.rpc import code_pb2, status_pb2
from grpc_status import rpc_status

from tests.support.fakes.memory_channel import MemoryChannel, MemoryServer


class Handlers:
    """Raw byte handlers that record how their calls ended."""

    def __init__(self) -> None:
        self.ended = asyncio.Event()

    async def echo(self, request: bytes, context: Any) -> bytes:
        metadata = dict(context.invocation_metadata())
        await context.send_initial_metadata((("seen", metadata.get("said", "")),))
        context.set_trailing_metadata((("last", "word"),))
        return request

    async def refuse(self, request: bytes, context: Any) -> bytes:
        status = status_pb2.Status(code=code_pb2.NOT_FOUND, message="there is none")
        await context.abort_with_status(rpc_status.to_status(status))
        return request

    async def fail(self, request: bytes, context: Any) -> bytes:
        raise ValueError("a fault")

    async def hang(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        context.add_done_callback(lambda _: self.ended.set())
        yield request
        await asyncio.Event().wait()

    async def talk(self, requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request.upper()

    async def join(self, requests: AsyncIterator[bytes], context: Any) -> bytes:
        return b"".join([request async for request in requests])


@pytest.fixture
def handlers() -> Handlers:
    return Handlers()


@pytest.fixture(params=["memory", "sockets"])
async def channel(request: pytest.FixtureRequest, handlers: Handlers) -> AsyncIterator[Any]:
    in_memory = request.param == "memory"
    server = MemoryServer() if in_memory else grpc.aio.server()
    methods: dict[str, Any] = {
        "Echo": grpc.unary_unary_rpc_method_handler(handlers.echo),
        "Refuse": grpc.unary_unary_rpc_method_handler(handlers.refuse),
        "Fail": grpc.unary_unary_rpc_method_handler(handlers.fail),
        "Hang": grpc.unary_stream_rpc_method_handler(handlers.hang),
        "Talk": grpc.stream_stream_rpc_method_handler(handlers.talk),
        "Join": grpc.stream_unary_rpc_method_handler(handlers.join),
    }
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    opened = MemoryChannel if in_memory else grpc.aio.insecure_channel
    async with opened(f"127.0.0.1:{port}") as channel:
        yield channel
    await server.stop(None)


async def test_metadata_is_sent_in_both_directions(channel: Any) -> None:
    call = channel.unary_unary("/test/Echo")(b"hello", metadata=(("said", "this"),))
    assert dict(await call.initial_metadata()) == {"seen": "this"}
    assert await call == b"hello"
    assert dict(await call.trailing_metadata())["last"] == "word"
    assert await call.code() is grpc.StatusCode.OK


async def test_rejection_includes_its_status(channel: Any) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as exc_info:
        await channel.unary_unary("/test/Refuse")(b"")
    status = rpc_status.from_call(exc_info.value)
    assert status == status_pb2.Status(code=code_pb2.NOT_FOUND, message="there is none")


@pytest.mark.parametrize(
    ("method", "code"), [("Fail", grpc.StatusCode.UNKNOWN), ("Unheard", grpc.StatusCode.UNIMPLEMENTED)]
)
async def test_errors_map_to_a_status(channel: Any, method: str, code: grpc.StatusCode) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as exc_info:
        await channel.unary_unary(f"/test/{method}")(b"")
    assert exc_info.value.code() is code


async def test_deadline_terminates_both_sides(channel: Any, handlers: Handlers) -> None:
    call = channel.unary_stream("/test/Hang")(b"first", timeout=0.2)
    with pytest.raises(grpc.aio.AioRpcError) as exc_info:
        assert [response async for response in call] == [b"first"]
    assert exc_info.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    await asyncio.wait_for(handlers.ended.wait(), 60)


async def test_client_cancellation_stops_the_handler(channel: Any, handlers: Handlers) -> None:
    call = channel.unary_stream("/test/Hang")(b"first")
    assert await call.read() == b"first"
    call.cancel()
    assert await call.code() is grpc.StatusCode.CANCELLED
    with pytest.raises(asyncio.CancelledError):
        await call.read()
    await asyncio.wait_for(handlers.ended.wait(), 60)


async def test_request_streams_can_be_written_or_iterated(channel: Any) -> None:
    talk = channel.stream_stream("/test/Talk")()
    await talk.write(b"a")
    assert await talk.read() == b"A"
    await talk.done_writing()
    assert await talk.read() is grpc.aio.EOF

    async def pieces() -> AsyncIterator[bytes]:
        yield b"a"
        yield b"b"

    assert await channel.stream_unary("/test/Join")(pieces()) == b"ab"
    assert await channel.stream_unary("/test/Join")([b"c", b"d"]) == b"cd"
