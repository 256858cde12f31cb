"""The client: `Client` blocks, `AsyncClient` is for programs with an event loop.

Both run the same coroutines. Over blocking channels, a coroutine never waits for an event loop, so `Client` runs it
to its end in one step.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import logging
import time
import uuid
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Iterator
from contextlib import aclosing
from functools import cache
from typing import Any, Protocol, Self, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from grpc import StatusCode

from souverix.client.contexts import Context
from souverix.client.errors import ClientError, Refused, WaitedTooLong, diagnose
from souverix.v1 import command_pb2

T = TypeVar("T")
Reply = TypeVar("Reply", covariant=True)

INITIAL_BACKOFF_S = 0.25
MAX_BACKOFF_S = 0.5
# The longest pause that a controller can request.
MAX_RETRY_AFTER_S = 5.0
# Consecutive streams without a reply, before a watch fails. Each one already tries every address several times.
MAX_EMPTY_STREAMS = 5
# The largest page that a controller returns.
MAX_PAGE_SIZE = 1000
# A page of 1000 nodes with their inventories is a few MiB.
MAX_REPLY_BYTES = 32 * 1024 * 1024
# The longest time for connecting, whatever the time limit of a call is: several round trips over satellites.
MAX_CONNECT_MS = 60_000

_CHANNEL_OPTIONS = (
    ("grpc.max_receive_message_length", MAX_REPLY_BYTES),
    ("grpc.enable_http_proxy", 0),
    # Retry a refused connection in the next round, not after gRPC's own longer backoff.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # Detects a dead peer during a watch without changes.
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 10_000),
)
_RESUMABLE_CODES = {
    StatusCode.UNAVAILABLE,
    StatusCode.RESOURCE_EXHAUSTED,
    StatusCode.DEADLINE_EXCEEDED,
}
# Why an answer may be old, by the cause that the controller names.
_STALE_CAUSES = {
    "log": "the replica cannot reach its log",
    "schedule": "a link awaits its next sync",
}
_LOG = logging.getLogger("souverix.client")


class Unary(Protocol[Reply]):
    """A request with one reply. The generated stubs name the type of the reply."""

    @property
    def __reply__(self) -> Reply: ...


class Streaming(Protocol[Reply]):
    """A request with a stream of replies."""

    @property
    def __replies__(self) -> Reply: ...


class AsyncClient:
    """Calls a controller at the first of its addresses that answers.

    `note` is called with messages for the user, for example when another address is tried. They are logged by default.
    Without a context, `Context.load` reads it from the environment and the file. Use the client as a context manager,
    or close it.
    """

    _grpc: Any = grpc.aio
    _sleep: Callable[[float], Any] = staticmethod(asyncio.sleep)
    _run: Any = staticmethod(asyncio.to_thread)

    def __init__(
        self, context: Context | None = None, note: Callable[[str], None] = _LOG.info
    ) -> None:
        #: Where the client connects, and as whom.
        self.context = Context.load() if context is None else context
        self._credentials = self.context.credentials()
        self._addresses = self.context.addresses()
        self._address_index = 0
        self._channels: dict[str, Any] = {}
        self._stale_addresses: set[str] = set()
        self._note = note

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes all channels."""
        for channel in self._channels.values():
            await _awaited(channel.close())
        self._channels.clear()

    @property
    def address(self) -> str:
        """The address in use."""
        return self._addresses[self._address_index]

    async def call(self, request: Unary[T] | Callable[[], Iterator[Unary[T]]]) -> T:
        """Sends a request and returns the reply. Raises Refused.

        If an address does not answer or is not the master, the next one is tried. A write without a request id gets
        one, so that it is carried out at most once. If the method takes a stream of requests, give a function that
        returns them. It is called for each address that is tried, and there is no time limit.
        """
        limit_s = None if callable(request) else self.context.timeout_s
        replies: list[T] = [reply async for reply in self._replies(request, limit_s)]
        return replies[0]

    def stream(
        self,
        request: Streaming[T] | Callable[[], Iterator[Streaming[T]]],
        limit_s: float | None = None,
    ) -> AsyncGenerator[T, None]:
        """Yields the replies to a request as they arrive, for at most `limit_s`. Raises Refused.

        Other addresses are tried until the first reply. If the stream breaks later, Refused is raised.
        """
        return self._replies(request, limit_s)

    async def watch(
        self,
        request: Streaming[T],
        limit_s: float | None = None,
        opened: Callable[[], object] = lambda: None,
    ) -> AsyncGenerator[T, None]:
        """Yields the replies of a watch for at most `limit_s`, across reconnects. Raises Refused.

        A new stream continues after the last resume token. Without a token, or if the controller no longer knows its
        position, it starts again with the present state. `opened` is called before each stream.
        """
        sent = _copy(request)
        deadline_s = time.monotonic() + (float("inf") if limit_s is None else limit_s)
        failures = 0
        while True:
            left_s = None if limit_s is None else deadline_s - time.monotonic()
            opened()
            try:
                async with aclosing(self._replies(sent, left_s)) as replies:
                    async for reply in replies:
                        failures = 0
                        if token := _resume_token(reply):
                            sent.resume_token = token
                        yield reply
                raise Refused(
                    StatusCode.UNAVAILABLE, "the stream ended", type(sent).__name__, self.address
                )
            except Refused as refused:
                if time.monotonic() >= deadline_s:
                    return
                failures += 1
                resume_token = _resume_token(sent)
                if refused.code is StatusCode.OUT_OF_RANGE and resume_token:
                    sent.resume_token = resume_token = (
                        ""  # The controller no longer knows this position.
                    )
                elif refused.code not in _RESUMABLE_CODES or failures >= MAX_EMPTY_STREAMS:
                    raise
                then = "continuing" if resume_token else "starting again; changes may be missing"
                self._note(f"{refused.address}: {refused.message}; the watch is {then}")
            await _awaited(self._sleep(INITIAL_BACKOFF_S))

    async def fetch_all(self, request: Unary[T], limit: int = 0) -> T:
        """Fetches the pages of a list, up to `limit` entries (0: all), and returns them as one reply. Raises Refused.

        The next page token is that of the last page; it is set if the list continues. All other fields are those of
        the last page that has them.
        Raises `ClientError` if the controller repeats a page token.
        """
        sent = _copy(request)
        merged: Any = None
        count = 0
        while merged is None or (merged.next_page_token and (not limit or count < limit)):
            sent.page_size = min(MAX_PAGE_SIZE, limit - count) if limit else MAX_PAGE_SIZE
            page: Any = await self.call(sent)
            if page.next_page_token and page.next_page_token == sent.page_token:
                raise ClientError(
                    "the controller returned the same page token twice: the list is incomplete"
                )
            sent.page_token = page.next_page_token
            if merged is None:
                merged = page
            else:
                merged.MergeFrom(page)
                merged.next_page_token = page.next_page_token
            items = next(field.name for field in page.DESCRIPTOR.fields if field.is_repeated)
            count = len(getattr(merged, items))
        if merged.next_page_token:
            self._note(f"the list is longer than {count}; `limit` 0 shows all")
        found: T = merged
        return found

    async def command(self, request: command_pb2.IssueCommandRequest) -> AsyncCommand:
        """Issues a command to nodes. Raises Refused."""
        return AsyncCommand(self, (await self.call(request)).command)

    async def _replies(self, request: Any, limit_s: float | None) -> AsyncGenerator[Any, None]:
        """Sends a request, or a stream of them, to one address after the other until one replies. Raises Refused."""
        sample: Message = next(request()) if callable(request) else request
        if getattr(request, "request_id", None) == "":
            request = _copy(request)
            request.request_id = uuid.uuid4().hex
        request_id = getattr(request, "request_id", "")
        deadline_s = time.monotonic() + self.context.retry_for_s
        timed_out = False
        ambiguous: Refused | None = None
        for attempt in itertools.count(1):
            address, answered = self.address, False
            method, call = self._start(address, sample, request, limit_s)
            replies = _iterate(call)
            try:
                async for reply in replies:
                    if not answered:
                        answered = True
                        self._note_if_stale(address, await _awaited(call.initial_metadata()))
                    yield reply
                return
            except grpc.RpcError as error:
                refused = Refused.of(error, method, address)
                if answered:
                    raise refused from error
            finally:
                call.cancel()
                await replies.aclose()
            if refused.outcome_unknown:
                ambiguous = refused
            if refused.code is StatusCode.DEADLINE_EXCEEDED:
                # A write that timed out is repeated once. The controller answers the repeat with the first outcome.
                if timed_out or not request_id:
                    break
                timed_out = True
            elif not refused.is_retryable_elsewhere:
                raise refused  # This controller knows the outcome of earlier attempts.
            if not await self._fail_over(refused, attempt, deadline_s):
                break
        if refused.code is StatusCode.UNAVAILABLE and not refused.reason:
            # No controller answered. The advice depends on what listens at the address.
            uses_tls = self._credentials is not None
            found, nothing_was_sent = await _awaited(self._run(diagnose, refused.address, uses_tls))
            refused.next_step = found or refused.next_step
            if nothing_was_sent:
                raise refused
        if request_id and ambiguous is not None:
            refused = ambiguous
            refused.next_step += (
                f"; it is unknown whether the write was carried out: repeat it with `request_id` {request_id}, which"
                " carries it out at most once"
            )
        raise refused

    def _start(
        self, address: str, sample: Message, request: Any, limit_s: float | None
    ) -> tuple[str, Any]:
        """Starts the call of the method that takes messages like `sample`. Returns the method's name, and the call."""
        if address not in self._channels:
            # Despite its name, this option is gRPC's time limit for connecting. The other half of the call's time is
            # left, so that a silent address ends as unavailable, and the next one is tried.
            connect_ms = int(self.context.timeout_s * 1000 / 2)
            options: list[tuple[str, Any]] = [
                *_CHANNEL_OPTIONS,
                ("grpc.min_reconnect_backoff_ms", min(connect_ms, MAX_CONNECT_MS)),
            ]
            if self._credentials is None:
                channel = self._grpc.insecure_channel(address, options)
            else:
                if self.context.server_name:
                    options.append(("grpc.ssl_target_name_override", self.context.server_name))
                channel = self._grpc.secure_channel(address, self._credentials, options)
            self._channels[address] = channel
        method, reply_type = _method_of(sample.DESCRIPTOR)
        # On the wire, a single message is a stream of one, so that all methods can be called in the same way.
        kind = "stream_stream" if callable(request) else "unary_stream"
        start = getattr(self._channels[address], kind)(
            method, type(sample).SerializeToString, reply_type.FromString
        )
        sent = request() if callable(request) else request
        return method, start(sent, timeout=limit_s, metadata=self.context.metadata())

    async def _fail_over(self, refused: Refused, attempts: int, deadline_s: float) -> bool:
        """Chooses the next address, after a pause if all were tried. Returns False if it is too late."""
        rounds, rest = divmod(attempts, len(self._addresses))
        if rest == 0:
            backoff_s = min(INITIAL_BACKOFF_S * 2 ** (rounds - 1), MAX_BACKOFF_S)
            backoff_s = max(backoff_s, min(refused.retry_after_s or 0.0, MAX_RETRY_AFTER_S))
            if time.monotonic() + backoff_s > deadline_s:
                return False
            await _awaited(self._sleep(backoff_s))
        # Another call may have moved on meanwhile.
        if self.address == refused.address and len(self._addresses) > 1:
            self._address_index = (self._address_index + 1) % len(self._addresses)
            cause = refused.reason or refused.code.name
            self._note(f"{refused.address}: {cause}; trying {self.address}")
        return True

    def _note_if_stale(self, address: str, metadata: Any) -> None:
        """Tells the user, once for each address, if an answer may be old."""
        fields = dict(metadata or ())
        as_of = fields.get("souverix-as-of")
        if as_of is not None and address not in self._stale_addresses:
            self._stale_addresses.add(address)
            cause = _STALE_CAUSES.get(fields.get("souverix-as-of-cause", ""), "a link is down")
            self._note(f"may be stale (as of {as_of}): {cause}")


class AsyncCommand:
    """A command that was issued. `state` is its last known state."""

    def __init__(self, client: AsyncClient, state: command_pb2.Command) -> None:
        self._client = client
        self.state = state

    async def wait(self, limit_s: float | None = None) -> command_pb2.Command:
        """Waits until all targets have finished, and returns the command. Raises WaitedTooLong, Refused."""
        finished: set[str] = set()
        request = command_pb2.WatchDeliveriesRequest(name=self.state.name)
        async with aclosing(self._client.watch(request, limit_s)) as steps:
            async for step in steps:
                if step.changed.state > command_pb2.DELIVERY_STATE_DISPATCHED:
                    finished.add(step.changed.node)
                if len(finished) >= self.state.target_count:
                    get = command_pb2.GetCommandRequest(name=self.state.name)
                    self.state = (await self._client.call(get)).command
                    return self.state
        raise WaitedTooLong(
            f"{self.state.name} is not finished after {limit_s} s", "it continues: wait again"
        )


class _BlockingCalls(AsyncClient):
    """The same calls over blocking channels."""

    _grpc = grpc
    _sleep = staticmethod(time.sleep)
    _run = staticmethod(lambda function, *arguments: function(*arguments))


class Client:
    """Does the same as `AsyncClient`, for programs without an event loop."""

    def __init__(
        self, context: Context | None = None, note: Callable[[str], None] = _LOG.info
    ) -> None:
        self._calls = _BlockingCalls(context, note)
        #: Where the client connects, and as whom.
        self.context = self._calls.context

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes all channels."""
        _run_blocking(self._calls.close())

    def call(self, request: Unary[T] | Callable[[], Iterator[Unary[T]]]) -> T:
        """See `AsyncClient.call`."""
        return _run_blocking(self._calls.call(request))

    def stream(
        self,
        request: Streaming[T] | Callable[[], Iterator[Streaming[T]]],
        limit_s: float | None = None,
    ) -> Iterator[T]:
        """See `AsyncClient.stream`."""
        return _iterate_blocking(self._calls.stream(request, limit_s))

    def watch(
        self,
        request: Streaming[T],
        limit_s: float | None = None,
        opened: Callable[[], object] = lambda: None,
    ) -> Iterator[T]:
        """See `AsyncClient.watch`."""
        return _iterate_blocking(self._calls.watch(request, limit_s, opened))

    def fetch_all(self, request: Unary[T], limit: int = 0) -> T:
        """See `AsyncClient.fetch_all`."""
        return _run_blocking(self._calls.fetch_all(request, limit))

    def command(self, request: command_pb2.IssueCommandRequest) -> Command:
        """See `AsyncClient.command`."""
        return Command(_run_blocking(self._calls.command(request)))


class Command:
    """Does the same as `AsyncCommand`, for programs without an event loop."""

    def __init__(self, command: AsyncCommand) -> None:
        self._command = command

    def wait(self, limit_s: float | None = None) -> command_pb2.Command:
        """See `AsyncCommand.wait`."""
        return _run_blocking(self._command.wait(limit_s))


@cache
def _method_of(descriptor: Any) -> tuple[str, type[Message]]:
    """Returns the method that takes this request, and its type of replies. No other method takes the request."""
    for service in descriptor.file.services_by_name.values():
        for method in service.methods:
            if method.input_type == descriptor:
                return f"/{service.full_name}/{method.name}", GetMessageClass(method.output_type)
    raise TypeError(f"no method takes {descriptor.full_name}")


def _resume_token(reply: Any) -> str:
    """Returns the token in the reply or in its bookmark, or ""."""
    bookmark = getattr(reply, "bookmark", None)
    return getattr(reply, "resume_token", "") or getattr(bookmark, "resume_token", "")


def _copy(request: Any) -> Any:
    sent = type(request)()
    sent.CopyFrom(request)
    return sent


async def _iterate(call: Any) -> AsyncGenerator[Any, None]:
    """Yields the replies of a call over a channel of either kind."""
    if isinstance(call, AsyncIterable):
        async for reply in call:
            yield reply
    else:
        for reply in call:
            yield reply


async def _awaited(value: Any) -> Any:
    """Returns the value itself, which a blocking call has at once and an asynchronous one later."""
    return await value if inspect.isawaitable(value) else value


def _run_blocking(calls: Awaitable[T]) -> T:
    """Runs a coroutine that never waits for an event loop."""
    try:
        calls.__await__().send(None)
    except StopIteration as ended:
        result: T = ended.value
        return result
    raise RuntimeError("a blocking call waited for an event loop")


def _iterate_blocking(replies: AsyncGenerator[T, None]) -> Iterator[T]:
    try:
        while True:
            yield _run_blocking(anext(replies))
    except StopAsyncIteration:
        return
    finally:
        _run_blocking(replies.aclose())
