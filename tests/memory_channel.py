"""gRPC in memory: a server and its channels in one event loop, without sockets, for tests of handlers.

As with real gRPC, messages are serialised, interceptors run, and a call has metadata, a deadline, cancellation and a
status with details. There is no flow control and no TLS: tests of these need real gRPC.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import weakref
from collections.abc import AsyncIterable, AsyncIterator, Callable, Generator, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple, NoReturn

import grpc

Pairs = Sequence[tuple[str, str | bytes]]
Code = grpc.StatusCode

#: Address of the callers.
PEER = "ipv4:127.0.0.1:50000"


class Status(NamedTuple):
    """The status with which a call ended."""

    code: Code
    details: str = ""
    trailing: Pairs = ()


class CallDetails(NamedTuple):
    """What an interceptor knows of a call."""

    method: str
    invocation_metadata: Pairs


class Context:
    """The server's side of one call: `grpc.aio.ServicerContext` for handlers."""

    def __init__(self, metadata: Pairs, timeout_s: float | None) -> None:
        self._loop = asyncio.get_running_loop()
        self._metadata = metadata
        self._deadline_s = None if timeout_s is None else self._loop.time() + timeout_s
        self._status = Status(Code.OK)
        #: Serialised messages of each direction. None marks the end.
        self.requests: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.responses: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.initial: asyncio.Future[Pairs] = self._loop.create_future()
        self.ended: asyncio.Future[Status] = self._loop.create_future()
        self.serialize: Callable[[Any], bytes] = bytes
        #: Runs the handler.
        self.task: asyncio.Task[None]

    def end(self, status: Status | None = None) -> None:
        """Ends the call for both sides. Only the first status counts."""
        if not self.ended.done():
            if not self.initial.done():
                self.initial.set_result(())
            self.ended.set_result(status or self._status)
            self.requests.put_nowait(None)
            self.responses.put_nowait(None)

    def give_up(self, status: Status) -> None:
        """Ends the call, although its handler may still run."""
        self.end(status)
        self.task.cancel()

    def peer(self) -> str:
        return PEER

    def auth_context(self) -> dict[str, Iterable[bytes]]:
        return {}

    def invocation_metadata(self) -> Pairs:
        return self._metadata

    def time_remaining(self) -> float | None:
        return None if self._deadline_s is None else max(0, self._deadline_s - self._loop.time())

    async def send_initial_metadata(self, metadata: Pairs) -> None:
        self.initial.set_result(metadata)

    def set_trailing_metadata(self, metadata: Pairs) -> None:
        self._status = self._status._replace(trailing=metadata)

    def set_code(self, code: Code) -> None:
        self._status = self._status._replace(code=code)

    def set_details(self, details: str) -> None:
        self._status = self._status._replace(details=details)

    def code(self) -> Code:
        return self._status.code

    async def abort(self, code: Code, details: str = "", trailing_metadata: Pairs = ()) -> NoReturn:
        self._status = Status(code, details, trailing_metadata or self._status.trailing)
        self.end()
        raise grpc.aio.AbortError(details)

    async def abort_with_status(self, status: Any) -> NoReturn:
        await self.abort(status.code, status.details, status.trailing_metadata)

    async def write(self, message: Any) -> None:
        if self.ended.done():
            raise asyncio.InvalidStateError("the call has ended")
        if not self.initial.done():
            self.initial.set_result(())
        self.responses.put_nowait(self.serialize(message))
        # Lets the other side run, as with a socket.
        await asyncio.sleep(0)

    def cancelled(self) -> bool:
        return self.ended.done() and self.ended.result().code is Code.CANCELLED

    def done(self) -> bool:
        return self.ended.done()

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        self.ended.add_done_callback(lambda _: callback(self))


_servers: dict[str, MemoryServer | MemoryLink] = {}
#: Ports that no other test has used.
PORTS = itertools.count(50_001)


class MemoryServer(grpc.aio.Server):
    """Serves channels to its address, from `start` to `stop`."""

    def __init__(
        self,
        *,
        interceptors: Sequence[grpc.aio.ServerInterceptor] = (),
        options: Sequence[tuple[str, Any]] = (),
        maximum_concurrent_rpcs: int | None = None,
    ) -> None:
        self._interceptors = interceptors
        self._addresses: list[str] = []
        self._handlers: list[Any] = []
        self._calls: dict[asyncio.Task[None], Context] = {}

    def add_generic_rpc_handlers(self, handlers: Iterable[Any]) -> None:
        self._handlers += handlers

    def add_registered_method_handlers(self, service: str, handlers: Any) -> None:
        """Does nothing: generated code also adds the same handlers as generic ones."""

    def add_insecure_port(self, address: str) -> int:
        host, _, port = address.rpartition(":")
        chosen = int(port) or next(PORTS)
        self._addresses.append(f"{host}:{chosen}")
        return chosen

    def add_secure_port(self, address: str, server_credentials: Any) -> int:
        raise NotImplementedError("there is no TLS in memory: use real gRPC")

    async def start(self) -> None:
        _servers.update(dict.fromkeys(self._addresses, self))

    async def wait_for_termination(self, timeout: float | None = None) -> bool:  # noqa: ASYNC109
        raise NotImplementedError("tests stop their servers")

    async def stop(self, grace: float | None) -> None:
        """Ends all calls, and waits for their handlers."""
        for address in self._addresses:
            _servers.pop(address, None)
        for context in self._calls.values():
            context.give_up(Status(Code.UNAVAILABLE, "the server has stopped"))
        await asyncio.gather(*self._calls, return_exceptions=True)

    def begin(self, method: str, context: Context) -> None:
        """Serves a call in its own context, as calls from another process."""
        context.task = asyncio.get_running_loop().create_task(
            self._serve(CallDetails(method, context.invocation_metadata()), context),
            context=contextvars.Context(),
        )
        self._calls[context.task] = context
        context.task.add_done_callback(self._calls.pop)

    async def _serve(self, details: CallDetails, context: Context) -> None:
        try:
            handler = await self._handler(details)
            if handler is None:
                context.end(Status(Code.UNIMPLEMENTED, "Method not found!"))
            else:
                await _answer(handler, context)
                context.end()
        except grpc.aio.AbortError:
            pass
        except Exception as error:  # noqa: BLE001 the caller gets it, as with real gRPC
            context.end(Status(Code.UNKNOWN, f"Unexpected {type(error)}: {error}"))

    async def _handler(self, details: CallDetails) -> Any:
        async def find(details: Any) -> Any:
            found = (handlers.service(details) for handlers in self._handlers)
            return next(filter(None, found), None)

        for interceptor in reversed(self._interceptors):
            find = partial(interceptor.intercept_service, find)
        return await find(details)


class MemoryLink:
    """A second address of a server, which a test can cut."""

    def __init__(self, target: str) -> None:
        self.address = f"127.0.0.1:{next(PORTS)}"
        self._target = target
        self._calls: list[Context] = []
        self.heal()

    def cut(self) -> None:
        """Ends all calls, and refuses new ones."""
        _servers.pop(self.address, None)
        while self._calls:
            self._calls.pop().give_up(Status(Code.UNAVAILABLE, "the link is cut"))

    def heal(self) -> None:
        """Takes calls again."""
        _servers[self.address] = self

    def begin(self, method: str, context: Context) -> None:
        """Passes a call on to the server, which must run."""
        _servers[self._target].begin(method, context)
        self._calls.append(context)


async def _answer(handler: Any, context: Context) -> None:
    parse = handler.request_deserializer or bytes
    context.serialize = handler.response_serializer or bytes

    async def requests() -> AsyncIterator[Any]:
        while (data := await context.requests.get()) is not None:
            yield parse(data)

    given = requests() if handler.request_streaming else await anext(requests())
    handle = (
        handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
    )
    answer = handle(given, context)
    if isinstance(answer, AsyncIterable):
        async for response in answer:
            await context.write(response)
    elif handler.response_streaming:
        await answer
    else:
        await context.write(await answer)


class MemoryChannel:
    """The part of `grpc.aio.Channel` that stubs need. A call goes to the server that has the address when the call
    begins.
    """

    def __init__(self, address: str, options: Sequence[tuple[str, Any]] = ()) -> None:
        self._address = address
        self._calls: weakref.WeakSet[Call] = weakref.WeakSet()

    async def __aenter__(self) -> MemoryChannel:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        state = grpc.ChannelConnectivity
        return state.READY if self._address in _servers else state.TRANSIENT_FAILURE

    def check_connectivity_state(self, try_to_connect: bool) -> int:
        return self.get_state().value[0]

    async def close(self, grace: float | None = None) -> None:
        """Cancels the channel's calls."""
        for call in list(self._calls):
            call.cancel()

    def unary_unary(
        self,
        method: str,
        request_serializer: Callable[[Any], bytes] | None = None,
        response_deserializer: Callable[[bytes], Any] | None = None,
        _registered_method: bool = False,
    ) -> Callable[..., Call]:
        """Returns a function that makes calls with one request."""
        begin = self.stream_unary(method, request_serializer, response_deserializer)

        def call(request: Any, **options: Any) -> Call:
            return begin([request], **options)

        return call

    def stream_unary(
        self,
        method: str,
        request_serializer: Callable[[Any], bytes] | None = None,
        response_deserializer: Callable[[bytes], Any] | None = None,
        _registered_method: bool = False,
    ) -> Callable[..., Call]:
        """Returns a function that makes calls with the requests of an iterator, or of `Call.write`."""

        def call(
            requests: Iterable[Any] | AsyncIterable[Any] | None = None,
            *,
            timeout: float | None = None,
            metadata: Pairs | None = None,
            wait_for_ready: bool | None = None,
        ) -> Call:
            context = Context(tuple(metadata or ()), timeout)
            made = Call(context, request_serializer or bytes, response_deserializer or bytes)
            self._calls.add(made)
            if server := _servers.get(self._address):
                server.begin(method, context)
                made.begin(requests, timeout)
            else:
                context.end(Status(Code.UNAVAILABLE, f"nothing listens on {self._address}"))
            return made

        return call

    # The handler decides how many responses there are, and the caller decides how to read them.
    unary_stream = unary_unary
    stream_stream = stream_unary


class Call:
    """The client's side of one call."""

    def __init__(
        self, context: Context, serialize: Callable[[Any], bytes], parse: Callable[[bytes], Any]
    ) -> None:
        self._context = context
        self._serialize = serialize
        self._parse = parse
        self._cancelled = False
        self._sending: asyncio.Task[None] | None = None

    def begin(
        self, requests: Iterable[Any] | AsyncIterable[Any] | None, timeout_s: float | None
    ) -> None:
        """Sends the requests, and starts the deadline."""
        context = self._context
        if timeout_s is not None:
            late = Status(Code.DEADLINE_EXCEEDED, "Deadline Exceeded")
            timer = asyncio.get_running_loop().call_later(timeout_s, context.give_up, late)
            context.ended.add_done_callback(lambda _: timer.cancel())
        if isinstance(requests, AsyncIterable):
            self._sending = asyncio.create_task(self._send(requests))
        elif requests is not None:
            for request in requests:
                context.requests.put_nowait(self._serialize(request))
            context.requests.put_nowait(None)

    def __await__(self) -> Generator[Any, None, Any]:
        return self.read().__await__()

    async def __aiter__(self) -> AsyncIterator[Any]:
        while (response := await self.read()) is not grpc.aio.EOF:
            yield response

    async def read(self) -> Any:
        """Returns the next response, or `grpc.aio.EOF`. Raises `grpc.aio.AioRpcError`."""
        try:
            data = None if self._cancelled else await self._context.responses.get()
        except asyncio.CancelledError:
            self.cancel()
            raise
        if data is not None:
            return self._parse(data)
        self._context.responses.put_nowait(None)
        await self._raise_refusal()
        return grpc.aio.EOF

    async def write(self, request: Any) -> None:
        """Sends another request."""
        if self._context.done():
            raise asyncio.InvalidStateError("RPC already finished.")
        self._context.requests.put_nowait(self._serialize(request))
        await asyncio.sleep(0)

    async def done_writing(self) -> None:
        """Ends the requests."""
        self._context.requests.put_nowait(None)

    def cancel(self) -> bool:
        """Ends the call for both sides. Returns whether it was still running."""
        if self._context.done():
            return False
        self._cancelled = True
        self._context.give_up(Status(Code.CANCELLED, "Locally cancelled by application!"))
        return True

    def cancelled(self) -> bool:
        return self._context.cancelled()

    def done(self) -> bool:
        return self._context.done()

    async def initial_metadata(self) -> grpc.aio.Metadata:
        return grpc.aio.Metadata(*await asyncio.shield(self._context.initial))

    async def trailing_metadata(self) -> grpc.aio.Metadata:
        return grpc.aio.Metadata(*(await asyncio.shield(self._context.ended)).trailing)

    async def code(self) -> Code:
        return (await asyncio.shield(self._context.ended)).code

    async def details(self) -> str:
        return (await asyncio.shield(self._context.ended)).details

    async def _raise_refusal(self) -> None:
        if self._cancelled:
            raise asyncio.CancelledError
        code, details, trailing = await asyncio.shield(self._context.ended)
        if code is not Code.OK:
            raise grpc.aio.AioRpcError(
                code, await self.initial_metadata(), grpc.aio.Metadata(*trailing), details
            )

    async def _send(self, requests: AsyncIterable[Any]) -> None:
        async for request in requests:
            if self._context.done():
                return
            await self.write(request)
        await self.done_writing()


class BlockingChannel:
    """The part of `grpc.Channel` that programs without an event loop need. Handlers run while the program waits."""

    def __init__(self, address: str, options: Sequence[tuple[str, Any]] = ()) -> None:
        self._channel = MemoryChannel(address)
        self._runner = asyncio.Runner()

    def close(self) -> None:
        """Cancels the channel's calls."""
        self._runner.close()

    def unary_stream(self, *method: Any, **codecs: Any) -> Callable[..., BlockingCall]:
        """Returns a function that makes calls with one request."""
        return partial(BlockingCall, self._runner, self._channel.unary_stream(*method, **codecs))

    def stream_stream(self, *method: Any, **codecs: Any) -> Callable[..., BlockingCall]:
        """Returns a function that makes calls with the requests of an iterator."""
        return partial(BlockingCall, self._runner, self._channel.stream_stream(*method, **codecs))

    def unary_unary(self, *method: Any, **codecs: Any) -> BlockingMethod:
        """Returns a function that makes a call with one request."""
        return BlockingMethod(self.unary_stream(*method, **codecs))

    def stream_unary(self, *method: Any, **codecs: Any) -> BlockingMethod:
        """Returns a function that makes a call with the requests of an iterator."""
        return BlockingMethod(self.stream_stream(*method, **codecs))


class BlockingCall:
    """Iterates over the responses of a call."""

    def __init__(
        self, runner: asyncio.Runner, method: Callable[..., Call], request: Any, **options: Any
    ) -> None:
        async def begin() -> Call:
            return method(request, **options)

        self._runner = runner
        self._call = runner.run(begin())

    def __iter__(self) -> BlockingCall:
        return self

    def __next__(self) -> Any:
        response = self._runner.run(self._call.read())
        if response is grpc.aio.EOF:
            raise StopIteration
        return response

    def initial_metadata(self) -> grpc.aio.Metadata:
        return self._runner.run(self._call.initial_metadata())

    def cancel(self) -> None:
        self._runner.get_loop().call_soon_threadsafe(self._call.cancel)


class BlockingMethod:
    """Makes calls that have one response."""

    def __init__(self, begin: Callable[..., BlockingCall]) -> None:
        self._begin = begin

    def __call__(self, request: Any, **options: Any) -> Any:
        return self.with_call(request, **options)[0]

    def with_call(self, request: Any, **options: Any) -> tuple[Any, BlockingCall]:
        """Returns the response and its call."""
        call = self._begin(request, **options)
        return next(call), call
