"""gRPC in memory: a server and its channels in one event loop, without sockets, for tests of handlers.

As with real gRPC, messages are serialised, interceptors run, and a call has metadata, a deadline, cancellation and a
status with details. `memory_tls` verifies certificates. There is no flow control and no keepalive: tests of these need
real gRPC.
"""

import asyncio
import contextlib
import contextvars
import itertools
import time
import weakref
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, NoReturn

import grpc
from cryptography.hazmat.primitives.serialization import Encoding

from tests.support.clock import Clock
from tests.support.fakes.memory_tls import AuthContext, Credentials, ServerCredentials, handshake

Pairs = Sequence[tuple[str, str | bytes]]
Code = grpc.StatusCode

#: Address of the callers.
PEER = "ipv4:127.0.0.1:50000"


@dataclass(eq=False)
class Machine:
    """A network host. Servers and channels belong to the machine that is current when they are created."""

    unreachable: set[Machine] = field(default_factory=set, init=False, repr=False)
    #: The open calls that this machine has made, with the machine that serves each.
    calls: dict[Context, Machine] = field(default_factory=dict, init=False, repr=False)
    #: Hijacked addresses, each with the address at which this machine's new calls arrive instead.
    routes: dict[str, str] = field(default_factory=dict, init=False, repr=False)
    #: Whether the machine's uplink is dropping packets, and the monotonic times at which it began to.
    is_in_gap: bool = field(default=False, init=False, repr=False)
    gap_starts_s: list[float] = field(default_factory=list, init=False, repr=False)

    def disconnect(self, other: Machine) -> None:
        """Resets the calls between two machines, and rejects new connections in both directions."""
        for client, server in ((self, other), (other, self)):
            client.unreachable.add(server)
            for call in [call for call, peer in client.calls.items() if peer is server]:
                call.give_up(Status(Code.UNAVAILABLE, "the network is partitioned"))

    def reconnect(self, other: Machine) -> None:
        """Reverts `disconnect`."""
        self.unreachable.discard(other)
        other.unreachable.discard(self)

    def drop_responses(self) -> None:
        """Silently drops all further responses on this machine's open calls. Their requests still arrive."""
        for call in self.calls:
            call.drops_responses = True

    @contextlib.contextmanager
    def gap(self) -> Iterator[None]:
        """Silences the open calls permanently. During the block, no `MemorySocket` of this host can connect."""
        self.drop_responses()
        self.gap_starts_s.append(time.monotonic())
        self.is_in_gap = True
        yield
        self.is_in_gap = False


#: The machine on which the current task runs. None: the test itself, which reaches every machine.
current_machine: contextvars.ContextVar[Machine | None] = contextvars.ContextVar("machine", default=None)


class Status(NamedTuple):
    """The status with which a call ended."""

    code: Code
    details: str = ""
    trailing: Pairs = ()


class CallDetails(NamedTuple):
    """The call details that an interceptor receives."""

    method: str
    invocation_metadata: Pairs


class Context:
    """The server's side of one call: `grpc.aio.ServicerContext` for handlers."""

    def __init__(self, metadata: Pairs, timeout_s: float | None, auth: AuthContext) -> None:
        self._auth = auth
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
        self.drops_responses = False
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
        """Aborts the call. Its handler may still be running."""
        self.end(status)
        self.task.cancel()

    def peer(self) -> str:
        return PEER

    def auth_context(self) -> AuthContext:
        return self._auth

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
        if not self.drops_responses:
            self.responses.put_nowait(self.serialize(message))
        # Lets the other side run, as with a socket.
        await asyncio.sleep(0)

    def cancelled(self) -> bool:
        return self.ended.done() and self.ended.result().code is Code.CANCELLED

    def done(self) -> bool:
        return self.ended.done()

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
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
        self.machine = current_machine.get()
        #: The credentials of each address; None for plaintext.
        self.listeners: dict[str, ServerCredentials | None] = {}
        self._handlers: list[Any] = []
        self._calls: dict[asyncio.Task[None], Context] = {}

    def add_generic_rpc_handlers(self, handlers: Iterable[Any]) -> None:
        self._handlers += handlers

    def add_registered_method_handlers(self, service: str, handlers: Any) -> None:
        """Does nothing: generated code also adds the same handlers as generic ones."""

    def add_insecure_port(self, address: str) -> int:
        return self.add_secure_port(address, None)

    def add_secure_port(self, address: str, server_credentials: Any) -> int:
        host, _, port = address.rpartition(":")
        chosen = int(port) or next(PORTS)
        self.listeners[f"{host}:{chosen}"] = server_credentials
        return chosen

    async def start(self) -> None:
        _servers.update(dict.fromkeys(self.listeners, self))

    async def wait_for_termination(self, timeout: float | None = None) -> bool:  # noqa: ASYNC109
        raise NotImplementedError("tests stop their servers")

    async def stop(self, grace: float | None) -> None:
        """Ends all calls, and waits for their handlers."""
        for address in self.listeners:
            _servers.pop(address, None)
        for context in self._calls.values():
            context.give_up(Status(Code.UNAVAILABLE, "the server has stopped"))
        await asyncio.gather(*self._calls, return_exceptions=True)

    def begin(self, method: str, context: Context) -> None:
        """Serves a call in its own context, as if it came from another process."""
        variables = contextvars.Context()
        variables.run(current_machine.set, self.machine)
        context.task = asyncio.get_running_loop().create_task(
            self._serve(CallDetails(method, context.invocation_metadata()), context), context=variables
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
            candidates = (handlers.service(details) for handlers in self._handlers)
            return next(filter(None, candidates), None)

        for interceptor in reversed(self._interceptors):
            find = partial(interceptor.intercept_service, find)
        return await find(details)


class MemoryLink:
    """An additional server address that a test can partition."""

    def __init__(self, target: str, address: str = "") -> None:
        self.address = address or f"127.0.0.1:{next(PORTS)}"
        self.target = target
        self._calls: list[Context] = []
        self.heal()

    def cut(self) -> None:
        """Aborts all calls, and rejects new ones."""
        _servers.pop(self.address, None)
        while self._calls:
            self._calls.pop().give_up(Status(Code.UNAVAILABLE, "the link is cut"))

    def heal(self) -> None:
        """Accepts calls again."""
        _servers[self.address] = self

    def begin(self, method: str, context: Context) -> None:
        """Forwards a call to the server, which must be running."""
        _servers[self.target].begin(method, context)
        self._calls.append(context)


def _route(address: str, caller: Machine | None) -> str:
    return address if caller is None else caller.routes.get(address, address)


def _listener_at(address: str, caller: Machine | None) -> tuple[MemoryServer, ServerCredentials | None]:
    """Returns the server behind an address, and its credentials. Raises `ConnectionError`."""
    address = _route(address, caller)
    while isinstance(server := _servers.get(address), MemoryLink):
        address = server.target
    if server is None:
        raise ConnectionError("Connection refused")
    if caller is not None and server.machine in caller.unreachable:
        raise ConnectionError("No route to host")
    return server, server.listeners[address]


def resolve_listener(address: str, caller: Machine) -> str:
    """Returns the address at which the caller's connections to `address` arrive. Raises `ConnectionError`."""
    _listener_at(address, caller)
    return _route(address, caller)


def served_chain(address: str) -> list[bytes]:
    """Returns a listener's certificate chain in DER, without verifying it. Raises `ConnectionError`."""
    _, credentials = _listener_at(address, current_machine.get())
    if credentials is None:
        raise ConnectionError("the server does not use TLS")
    return [certificate.public_bytes(Encoding.DER) for certificate in credentials.current().chain]


async def _answer(handler: Any, context: Context) -> None:
    parse = handler.request_deserializer or bytes
    context.serialize = handler.response_serializer or bytes

    async def requests() -> AsyncIterator[Any]:
        while (data := await context.requests.get()) is not None:
            yield parse(data)

    given = requests() if handler.request_streaming else await anext(requests())
    handle = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
    answer = handle(given, context)
    if isinstance(answer, AsyncIterable):
        async for response in answer:
            await context.write(response)
    elif handler.response_streaming:
        await answer
    else:
        await context.write(await answer)


class MemoryChannel:
    """The subset of `grpc.aio.Channel` that stubs need. The address is resolved when each call starts."""

    def __init__(
        self, address: str, options: Sequence[tuple[str, Any]] = (), credentials: Credentials | None = None
    ) -> None:
        self._address = address.removeprefix("dns:///")
        self._credentials = credentials
        host = self._address.rpartition(":")[0]
        self._server_name = dict(options).get("grpc.ssl_target_name_override", host)
        self._machine = current_machine.get()
        self._connection: tuple[MemoryServer, AuthContext] | None = None
        self._calls: weakref.WeakSet[Call] = weakref.WeakSet()

    async def __aenter__(self) -> MemoryChannel:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        with contextlib.suppress(ConnectionError):
            self._connect()
            return grpc.ChannelConnectivity.READY
        return grpc.ChannelConnectivity.TRANSIENT_FAILURE

    async def channel_ready(self) -> None:
        while self.get_state() is not grpc.ChannelConnectivity.READY:  # noqa: ASYNC110 gRPC also retries
            await asyncio.sleep(0.1)

    def _connect(self) -> tuple[MemoryServer, AuthContext]:
        """Returns the connection. As with real TLS, only a new one verifies certificates. Raises `ConnectionError`."""
        connection, self._connection = self._connection, None
        server, credentials = _listener_at(self._address, self._machine)
        if connection is None or connection[0] is not server:
            connection = server, handshake(self._credentials, credentials, self._server_name)
        self._connection = connection
        return connection

    def _open_call(self, method: str, metadata: Pairs, timeout_s: float | None) -> Context:
        try:
            server, auth = self._connect()
        except ConnectionError as error:
            context = Context(metadata, timeout_s, {})
            context.end(Status(Code.UNAVAILABLE, str(error)))
            return context
        context = Context(metadata, timeout_s, auth)
        _servers[_route(self._address, self._machine)].begin(method, context)
        if self._machine is not None and server.machine is not None:
            self._machine.calls[context] = server.machine
            context.add_done_callback(self._machine.calls.pop)
        return context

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
            context = self._open_call(method, tuple(metadata or ()), timeout)
            new_call = Call(context, request_serializer or bytes, response_deserializer or bytes)
            self._calls.add(new_call)
            if not context.done():
                new_call.begin(requests, timeout)
            return new_call

        return call

    # The handler decides how many responses there are, and the caller decides how to read them.
    unary_stream = unary_unary
    stream_stream = stream_unary


class Call:
    """The client's side of one call."""

    def __init__(self, context: Context, serialize: Callable[[Any], bytes], parse: Callable[[bytes], Any]) -> None:
        self._context = context
        self._serialize = serialize
        self._parse = parse
        self._cancelled = False
        self._sending: asyncio.Task[None] | None = None

    def begin(self, requests: Iterable[Any] | AsyncIterable[Any] | None, timeout_s: float | None) -> None:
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
        await self._raise_for_status()
        return grpc.aio.EOF

    async def write(self, request: Any) -> None:
        """Sends another request."""
        if self._context.done():
            raise asyncio.InvalidStateError("RPC already finished.")
        self._context.requests.put_nowait(self._serialize(request))
        await asyncio.sleep(0)

    async def done_writing(self) -> None:
        """Half-closes the call."""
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

    async def _raise_for_status(self) -> None:
        if self._cancelled:
            raise asyncio.CancelledError
        code, details, trailing = await asyncio.shield(self._context.ended)
        if code is not Code.OK:
            raise grpc.aio.AioRpcError(code, await self.initial_metadata(), grpc.aio.Metadata(*trailing), details)

    async def _send(self, requests: AsyncIterable[Any]) -> None:
        async for request in requests:
            if self._context.done():
                return
            await self.write(request)
        await self.done_writing()


class BlockingChannel:
    """The part of `grpc.Channel` that programs without an event loop need.

    Handlers run while the program waits: on the loop of the virtual clock if there is one, or else on a private loop.
    """

    def __init__(
        self, address: str, options: Sequence[tuple[str, Any]] = (), credentials: Credentials | None = None
    ) -> None:
        self._channel = MemoryChannel(address, options, credentials)
        self._runner = asyncio.Runner()
        self._clock = Clock.installed

    def __enter__(self) -> BlockingChannel:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Cancels the channel's calls."""
        if self._clock is not None:
            self._clock.run(self._channel.close())
        self._runner.close()

    def _run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return (self._clock or self._runner).run(coroutine)

    def unary_stream(self, *method: Any, **codecs: Any) -> Callable[..., BlockingCall]:
        """Returns a function that makes calls with one request."""
        return partial(BlockingCall, self._run, self._channel.unary_stream(*method, **codecs))

    def stream_stream(self, *method: Any, **codecs: Any) -> Callable[..., BlockingCall]:
        """Returns a function that makes calls with the requests of an iterator."""
        return partial(BlockingCall, self._run, self._channel.stream_stream(*method, **codecs))

    def unary_unary(self, *method: Any, **codecs: Any) -> BlockingMethod:
        """Returns a function that makes a call with one request."""
        return BlockingMethod(self.unary_stream(*method, **codecs))

    def stream_unary(self, *method: Any, **codecs: Any) -> BlockingMethod:
        """Returns a function that makes a call with the requests of an iterator."""
        return BlockingMethod(self.stream_stream(*method, **codecs))


class BlockingCall:
    """Iterates over the responses of a call."""

    def __init__(self, run: Callable[..., Any], method: Callable[..., Call], request: Any, **options: Any) -> None:
        async def begin() -> tuple[Call, asyncio.AbstractEventLoop]:
            return method(request, **options), asyncio.get_running_loop()

        self._run = run
        self._call, self._loop = run(begin())

    def __iter__(self) -> BlockingCall:
        return self

    def __next__(self) -> Any:
        response = self._run(self._call.read())
        if response is grpc.aio.EOF:
            raise StopIteration
        return response

    def initial_metadata(self) -> Any:
        return self._run(self._call.initial_metadata())

    def trailing_metadata(self) -> Any:
        return self._run(self._call.trailing_metadata())

    def cancel(self) -> None:
        # The garbage collector may cancel an abandoned stream after its test has ended.
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._call.cancel)


class BlockingMethod:
    """A blocking method with a unary response."""

    def __init__(self, begin: Callable[..., BlockingCall]) -> None:
        self._begin = begin

    def __call__(self, request: Any, **options: Any) -> Any:
        return self.with_call(request, **options)[0]

    def with_call(self, request: Any, **options: Any) -> tuple[Any, BlockingCall]:
        """Returns the response and its call."""
        call = self._begin(request, **options)
        return next(call), call
