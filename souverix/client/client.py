"""The asyncio client. `souverix.client.blocking` runs the same coroutines synchronously."""

from __future__ import annotations

import asyncio
import logging
import math
import time
import uuid
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterator
from contextlib import aclosing
from functools import cache
from typing import Any, Protocol, Self, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from grpc import StatusCode

from souverix.client.connections import Connections
from souverix.client.contexts import Context
from souverix.client.errors import ClientError, Refused, WaitedTooLong
from souverix.dial.attempts import awaited
from souverix.dial.dialer import Connection, Unreachable
from souverix.dial.limits import chunk_bytes, transit_s
from souverix.dial.routes import Route
from souverix.v1 import command_pb2

T = TypeVar("T")
Reply = TypeVar("Reply", covariant=True)

INITIAL_BACKOFF_S = 0.25
MAX_BACKOFF_S = 0.5
# Upper limit for a retry delay requested by a controller.
MAX_RETRY_AFTER_S = 5.0
# A watch fails after this many consecutive streams without a reply. Each stream already retries every address.
MAX_EMPTY_STREAMS = 5
# The largest page that a controller returns.
MAX_PAGE_SIZE = 1000
# Repeated fields that every page contains in full, and that must not be concatenated.
_ON_EACH_PAGE = {"souverix.v1.FindVulnerableNodesResponse.vulnerabilities"}
# The first page size is this number divided by the handshake duration in seconds.
FIRST_PAGE_SIZE_S = 250
# Target time per page, in addition to the handshake duration. Kept short because a disconnect loses the whole page.
PAGE_S = 5.0
# Maximum payload chunk size.
MAX_PIECE_BYTES = 512 * 1024
# Timeout for a reply whose headers have arrived. It matters only if a controller sends its staleness header and then
# hangs, because keepalive pings detect a dead link.
MAX_REPLY_S = 3600.0
# The retry period is extended by this many handshake durations, because slow links also have longer outages.
RETRY_FOR_HANDSHAKES = 10

_RESUMABLE_CODES = {
    StatusCode.UNAVAILABLE,
    StatusCode.RESOURCE_EXHAUSTED,
    StatusCode.DEADLINE_EXCEEDED,
}
_WRITES_WITHOUT_REQUEST_ID = ("Delete", "Import", "Renew", "Request", "Rotate", "Upload")
# Explanations for the staleness causes that a controller reports.
_STALE_CAUSES = {
    "log": "the replica cannot reach its event log",
    "schedule": "a link is waiting for its next scheduled sync",
}
_LOG = logging.getLogger("souverix.client")


class Unary(Protocol[Reply]):
    """A request with a single reply. The generated stubs declare the reply type."""

    @property
    def __reply__(self) -> Reply: ...


class Streaming(Protocol[Reply]):
    """A request with a stream of replies."""

    @property
    def __replies__(self) -> Reply: ...


class AsyncClient:
    """A controller API client with automatic retries and failover between addresses.

    Use it as an async context manager, or call `close`.

    Args:
        context: The server addresses and credentials. Defaults to `Context.load()`.
        note: Receives messages for the user, such as a notice that another address is being tried. By default, the
            messages are logged.
    """

    _is_blocking = False
    _sleep: Callable[[float], Any] = staticmethod(asyncio.sleep)

    def __init__(
        self, context: Context | None = None, note: Callable[[str], None] = _LOG.info
    ) -> None:
        #: The server addresses and credentials.
        self.context = Context.load() if context is None else context
        self._connections = Connections(self.context, self._is_blocking)
        self._stale_addresses: set[str] = set()
        self._note = note

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes all channels."""
        await self._connections.close()

    @property
    def address(self) -> str:
        """The address in use."""
        return self._connections.address

    @property
    def handshake_s(self) -> float:
        """The connection setup time in seconds, used to estimate link speed. Zero before the first RPC."""
        return self._connections.handshake_s

    async def call(self, request: Unary[T] | Callable[[], Iterator[Unary[T]]]) -> T:
        """Sends a request and returns the reply. Raises Refused.

        If an address is unreachable or is not the leader, the next one is tried. A write without a request ID is
        assigned one, so that it is applied at most once. For a client-streaming RPC, pass a function that returns the
        requests. The function is called for each attempt, and no timeout applies.
        """
        replies: list[T] = [reply async for reply in self._replies(request, None, is_unary=True)]
        return replies[0]

    def stream(
        self,
        request: Streaming[T] | Callable[[], Iterator[Streaming[T]] | AsyncIterable[Streaming[T]]],
        limit_s: float | None = None,
    ) -> AsyncGenerator[T, None]:
        """Yields the replies of a streaming RPC for at most `limit_s` seconds. Raises Refused.

        The client fails over to other addresses only until the first reply arrives.
        """
        return self._replies(request, limit_s)

    async def watch(
        self,
        request: Streaming[T],
        limit_s: float | None = None,
        opened: Callable[[], object] = lambda: None,
    ) -> AsyncGenerator[T, None]:
        """Yields watch replies for at most `limit_s` seconds, reconnecting as needed. Raises Refused.

        After a reconnect, the watch continues from the last resume token. If there is no token or it has expired, the
        watch relists the current state and reports items that have disappeared as `deleted`. `opened` is called before
        each stream is opened.
        """
        sent = _copy(request)
        deadline_s = time.monotonic() + (float("inf") if limit_s is None else limit_s)
        failures, items = 0, _WatchedItems()
        while True:
            if not _resume_token(sent):
                items.start_listing()
            left_s = None if limit_s is None else deadline_s - time.monotonic()
            opened()
            try:
                async with aclosing(self._replies(sent, left_s)) as replies:
                    async for reply in replies:
                        failures = 0
                        for deletion in items.update(reply):
                            yield deletion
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
                    sent.resume_token = resume_token = ""  # The resume token has expired.
                elif refused.code not in _RESUMABLE_CODES or failures >= MAX_EMPTY_STREAMS:
                    raise
                then = "continuing" if resume_token else "restarting and may have missed changes"
                self._note(f"{refused.address}: {refused.message}; the watch is {then}")
            await awaited(self._sleep(INITIAL_BACKOFF_S))

    async def fetch_all(self, request: Unary[T], limit: int = 0) -> T:
        """Fetches up to `limit` entries (0 for all) of a paginated list, and merges the pages into one reply.

        `next_page_token` is set if more entries remain. Other singular fields come from the last page that sets them.

        Raises:
            Refused: If an RPC fails.
            ClientError: If the controller repeats a page token.
        """
        sent = _copy(request)
        merged: Any = None
        count = size = 0

        def fit(request: Any, handshake_s: float) -> None:
            nonlocal size
            size = min(size or int(FIRST_PAGE_SIZE_S / max(handshake_s, 0.001)) + 1, MAX_PAGE_SIZE)
            request.page_size = min(size, limit - count) if limit else size

        while merged is None or (merged.next_page_token and (not limit or count < limit)):
            began_s = time.monotonic()
            (page,) = [reply async for reply in self._replies(sent, None, is_unary=True, fit=fit)]
            took_s = max(time.monotonic() - began_s, 0.001)
            size = int(size * min(max((PAGE_S + self.handshake_s) / took_s, 0.5), 2)) + 1
            if page.next_page_token and page.next_page_token == sent.page_token:
                raise ClientError(
                    "failed to fetch the complete list: the controller returned the same page token twice"
                )
            sent.page_token = page.next_page_token
            if merged is None:
                merged = page
            else:
                _add_page(merged, page)
            items = next(field.name for field in page.DESCRIPTOR.fields if field.is_repeated)
            count = len(getattr(merged, items))
        if merged.next_page_token:
            self._note(f"showing only the first {count} results; set `limit` to 0 to show all")
        found: T = merged
        return found

    async def command(self, request: command_pb2.IssueCommandRequest) -> AsyncCommand:
        """Issues a command to nodes. Raises Refused."""
        return AsyncCommand(self, (await self.call(request)).command)

    async def _replies(
        self,
        request: Any,
        limit_s: float | None,
        *,
        is_unary: bool = False,
        fit: Callable[[Any, float], None] = lambda request, handshake_s: None,
    ) -> AsyncGenerator[Any, None]:
        """Sends a request or request stream with retries and failover, and yields the replies. Raises Refused.

        `fit` is called with the handshake duration before each attempt, to adapt the request to the link speed.
        """
        sample: Message = request
        if callable(request):
            async with aclosing(_iterate(request())) as requests:
                sample = await anext(requests)
        method, _ = _method_of(sample.DESCRIPTOR)
        if getattr(request, "request_id", None) == "":
            request = _copy(request)
            request.request_id = uuid.uuid4().hex
        request_id = getattr(request, "request_id", "")
        end_s = time.monotonic() + (math.inf if limit_s is None else limit_s)
        failed_s, rounds, timed_out = math.inf, 0, False
        ambiguous: Refused | None = None
        left: tuple[Route, str] | None = None
        while True:
            began_s, answered, has_other = time.monotonic(), False, False
            unreachable: Unreachable | None = None
            metadata = self.context.metadata()
            try:
                async with self._connections.use(end_s - began_s) as connection:
                    if left is not None and left[0] != connection.route:
                        self._note(f"{left[0]}: {left[1]}; trying {connection.route}")
                    fit(request, connection.handshake_s)
                    attempt = self._attempt(connection, sample, request, metadata, end_s, is_unary)
                    async with aclosing(attempt):
                        async for reply in attempt:
                            answered = True
                            yield reply
                return
            except Unreachable as error:
                unreachable, refused = error, Refused.of(error, method, self.address)
            except Refused as error:
                refused, is_late = error, error.code is StatusCode.DEADLINE_EXCEEDED
                if refused.outcome_unknown and _is_write(sample):
                    ambiguous = refused
                if answered or not (is_late or refused.is_retryable_elsewhere):
                    break
                if is_late and not is_unary:
                    break
                left = (connection.route, refused.reason or refused.code.name)
                hint = refused.metadata.get("leader_address", "")
                has_other = self._connections.leave(connection, hint)
                # Retry a timed-out write once. If it was applied, the controller returns the original result.
                if is_late and (timed_out or not request_id):
                    break
                timed_out |= is_late
            # The retry period starts at the first failure. Time spent in a connection timeout counts towards it.
            is_silent = unreachable is not None and unreachable.timed_out
            failed_s = min(failed_s, began_s if is_silent else time.monotonic())
            if not has_other:
                rounds += 1
                if not await self._pause(refused, rounds, failed_s, end_s):
                    break
        if unreachable is not None and not unreachable.timed_out:
            advice = await self._connections.advice(unreachable, time.monotonic() - began_s)
            refused.next_step = advice or refused.next_step
        # A rejected retry proves nothing about an earlier attempt: permissions and load are checked before the request
        # ID, and a new leader does not know which writes its predecessor forwarded.
        refused.outcome_unknown = ambiguous is not None
        if ambiguous is not None:
            refused = ambiguous if refused.is_retryable_elsewhere else refused
            refused.next_step += "; the write may or may not have been applied: " + (
                f"retry with `request_id` {request_id} to apply it at most once"
                if request_id
                else "check the current state before retrying"
            )
        raise refused

    async def _attempt(
        self,
        connection: Connection,
        sample: Message,
        request: Any,
        metadata: Any,
        end_s: float,
        is_unary: bool,
    ) -> AsyncGenerator[Any, None]:
        """Makes one RPC attempt and yields its replies. The type of `sample` selects the method. Raises Refused."""
        address, handshake_s = connection.route.address, connection.handshake_s
        method, reply_type = _method_of(sample.DESCRIPTOR)
        limit_s = None if end_s == math.inf else end_s - time.monotonic()
        begins_within_s = None
        if is_unary and not callable(request):
            # A write's reply is about as large as its request, so the whole RPC gets a deadline, which also limits the
            # controller's wait for durability. A read's reply can be any size, so the timeout covers only its headers.
            limit_s = self.context.timeout_s + transit_s(handshake_s, 2 * request.ByteSize())
            if not hasattr(request, "request_id"):
                begins_within_s, limit_s = limit_s, max(limit_s, MAX_REPLY_S)
        if getattr(request, "chunk_bytes", None) == 0:
            request = _copy(request)
            request.chunk_bytes = chunk_bytes(handshake_s, MAX_PIECE_BYTES)
        # On the wire, a single message is a stream of length one, so all methods can be called in the same way.
        kind = "stream_stream" if callable(request) else "unary_stream"
        start = getattr(connection.channel, kind)(
            method, type(sample).SerializeToString, reply_type.FromString
        )
        sent = request() if callable(request) else request
        call = start(sent, timeout=limit_s, metadata=metadata)
        replies, is_first = _iterate(call), True
        try:
            if begins_within_s is not None and not await self._begins(call, begins_within_s):
                raise Refused(StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded", method, address)
            async for reply in replies:
                if is_first:
                    is_first = False
                    self._note_if_stale(address, await awaited(call.initial_metadata()))
                yield reply
        except grpc.RpcError as error:
            raise Refused.of(error, method, address) from error
        finally:
            call.cancel()
            await replies.aclose()

    async def _begins(self, call: Any, limit_s: float) -> bool:
        """Waits for the headers of a reply, which come before its first byte. Returns False if the time is up."""
        try:
            async with asyncio.timeout(limit_s):
                await call.initial_metadata()
        except TimeoutError:
            return False
        return True

    async def _pause(self, refused: Refused, rounds: int, failed_s: float, end_s: float) -> bool:
        """Waits after a round in which all routes have failed. Returns False if it is too late for another."""
        backoff_s = min(INITIAL_BACKOFF_S * 2 ** min(rounds - 1, 8), MAX_BACKOFF_S)
        backoff_s = max(backoff_s, min(refused.retry_after_s or 0.0, MAX_RETRY_AFTER_S))
        retry_for_s = self.context.retry_for_s
        if retry_for_s and not refused.reason:
            retry_for_s += RETRY_FOR_HANDSHAKES * self.handshake_s
        if time.monotonic() + backoff_s > min(failed_s + retry_for_s, end_s):
            return False
        await awaited(self._sleep(backoff_s))
        return True

    def _note_if_stale(self, address: str, metadata: Any) -> None:
        """Tells the user, once for each address, if an answer may be old."""
        fields = dict(metadata or ())
        as_of = fields.get("souverix-as-of")
        if as_of is not None and address not in self._stale_addresses:
            self._stale_addresses.add(address)
            cause = _STALE_CAUSES.get(fields.get("souverix-as-of-cause", ""), "a link is down")
            if domains := fields.get("souverix-as-of-domains"):
                cause += f" (affects {domains})"
            age = "a domain was never heard of" if as_of.startswith("1970-") else f"as of {as_of}"
            self._note(f"may be stale ({age}): {cause}")


class _WatchedItems:
    """The items that a watch has yielded, from which it infers the deletions that it missed before listing again."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        #: Items of earlier streams that the current listing has not repeated yet.
        self._unconfirmed: set[str] = set()

    def start_listing(self) -> None:
        self._unconfirmed |= self._names
        self._names.clear()

    def update(self, reply: Any) -> list[Any]:
        """Records a reply. At the bookmark that ends a listing, returns a `deleted` reply for each missing item."""
        if not hasattr(reply, "deleted"):
            return []
        if reply.bookmark:
            missing, self._unconfirmed = sorted(self._unconfirmed), set()
            return [type(reply)(deleted=name) for name in missing]
        if reply.HasField("changed"):
            self._names.add(reply.changed.name)
        self._names.discard(reply.deleted)
        self._unconfirmed.discard(reply.deleted or reply.changed.name)
        return []


class AsyncCommand:
    """A command that was issued. `state` is its last known state."""

    def __init__(self, client: AsyncClient, state: command_pb2.Command) -> None:
        self._client = client
        self.state = state

    async def wait(self, limit_s: float | None = None) -> command_pb2.Command:
        """Waits until all targets have finished, and returns the command. Raises WaitedTooLong, Refused.

        If a delivery is indeterminate, waits for the node's late result until the command expires.
        """
        finished: set[str] = set()
        request = command_pb2.WatchDeliveriesRequest(name=self.state.name)
        async with aclosing(self._client.watch(request, limit_s)) as steps:
            async for step in steps:
                finished.discard(step.changed.node)
                if step.changed.state > command_pb2.DELIVERY_STATE_DISPATCHED:
                    finished.add(step.changed.node)
                if len(finished) >= self.state.target_count and not step.awaits_late_results:
                    get = command_pb2.GetCommandRequest(name=self.state.name)
                    self.state = (await self._client.call(get)).command
                    return self.state
        raise WaitedTooLong(
            f"{self.state.name} is not finished after {limit_s} s", "it continues: wait again"
        )


@cache
def _method_of(descriptor: Any) -> tuple[str, type[Message]]:
    """Returns the method that takes this request, and its type of replies. No other method takes the request."""
    for service in descriptor.file.services_by_name.values():
        for method in service.methods:
            if method.input_type == descriptor:
                return f"/{service.full_name}/{method.name}", GetMessageClass(method.output_type)
    raise TypeError(f"no method takes {descriptor.full_name}")


def _is_write(request: Any) -> bool:
    """Returns whether a request can change the fleet. Exports and tunnels have side effects, but do not change it."""
    if hasattr(request, "request_id"):
        return not getattr(request, "validate_only", False)
    is_check = getattr(request, "check_only", False)
    return not is_check and request.DESCRIPTOR.name.startswith(_WRITES_WITHOUT_REQUEST_ID)


def _resume_token(reply: Any) -> str:
    """Returns the token in the reply or in its bookmark, or ""."""
    bookmark = getattr(reply, "bookmark", None)
    return getattr(reply, "resume_token", "") or getattr(bookmark, "resume_token", "")


def _add_page(merged: Any, page: Any) -> None:
    """Appends the lists of a page. What is about the whole answer is replaced: a merge would repeat its lists."""
    for field, _ in page.ListFields():
        if not field.is_repeated or field.full_name in _ON_EACH_PAGE:
            merged.ClearField(field.name)
    merged.MergeFrom(page)
    merged.next_page_token = page.next_page_token


def _copy(request: Any) -> Any:
    sent = type(request)()
    sent.CopyFrom(request)
    return sent


async def _iterate(call: Any) -> AsyncGenerator[Any, None]:
    """Yields the requests or the replies of a call, whether they are asynchronous or not."""
    if isinstance(call, AsyncIterable):
        async for reply in call:
            yield reply
    else:
        for reply in call:
            yield reply
