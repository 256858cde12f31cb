"""The asyncio client. `souverix.client.blocking` runs the same coroutines synchronously."""

import asyncio
import logging
import math
import threading
import time
import uuid
import weakref
from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterator, Sequence
from contextlib import aclosing
from functools import cache
from typing import Any, Protocol, Self, Unpack

import grpc
import grpc.aio
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from grpc import StatusCode

from souverix.client.commands import AsyncCommand, Parameters, ScriptOptions, build_script_request
from souverix.client.connections import Connections
from souverix.client.contexts import Context
from souverix.client.errors import NOT_LEADER, ApiError, BadInput, ClientError
from souverix.client.reasons import audit_reason
from souverix.client.renewal import Renewer
from souverix.client.staleness import Staleness, record_staleness
from souverix.dial.attempts import maybe_await
from souverix.dial.dialer import Connection, Unreachable, run_blocking
from souverix.dial.limits import chunk_bytes, estimate_transfer_s
from souverix.dial.routes import Route
from souverix.formatting import format_count
from souverix.index_lag import PENDING_NODES_METADATA, record_index_lag
from souverix.tasks import MAX_RESTART_DELAY_S, restart_on_failure, spawn
from souverix.unknown_fields import has_unknown_fields, has_unknown_spec_values
from souverix.v1 import command_pb2

INITIAL_BACKOFF_S = 0.25
MAX_BACKOFF_S = 0.5
# Upper limit for a retry delay requested by a controller.
MAX_RETRY_AFTER_S = 5.0
# A watch fails after this many consecutive streams without a reply. Each stream already retries every address.
MAX_EMPTY_STREAMS = 5
# The largest page that a controller returns.
MAX_PAGE_SIZE = 1000
# Repeated fields that every page contains in full, and that must not be concatenated.
_FIELDS_REPEATED_ON_EVERY_PAGE = {"souverix.v1.FindVulnerableNodesResponse.vulnerabilities"}
# The first page size is this number divided by the handshake duration in seconds.
FIRST_PAGE_SIZE_S = 250
# Target time per page, in addition to the handshake duration. Kept short because a disconnect loses the whole page.
TARGET_PAGE_DURATION_S = 5.0
# Maximum payload chunk size.
MAX_CHUNK_BYTES = 512 * 1024
# Timeout for a reply whose headers have arrived. It matters only if a controller sends its staleness header and then
# hangs, because keepalive pings detect a dead link.
MAX_REPLY_S = 3600.0
# The retry period is extended by this many handshake durations, because slow links also have longer outages.
RETRY_FOR_HANDSHAKES = 10

_RESUMABLE_CODES = {
    StatusCode.UNAVAILABLE,
    StatusCode.RESOURCE_EXHAUSTED,
    StatusCode.DEADLINE_EXCEEDED,
    StatusCode.OUT_OF_RANGE,  # A watch can expire before it has sent its first resume token.
}
_WRITES_WITHOUT_REQUEST_ID = ("Delete", "Import", "Renew", "Request", "Rotate", "Upload")
_LOG = logging.getLogger("souverix.client")


class Unary[Reply](Protocol):
    """A request with a single reply. The generated stubs declare the reply type."""

    @property
    def __reply__(self) -> Reply: ...


class Streaming[Reply](Protocol):
    """A request with a stream of replies."""

    @property
    def __replies__(self) -> Reply: ...


class AsyncClient:
    """A controller API client with automatic retries and failover between addresses.

    Use it as an async context manager, or call `close`.

    From its first RPC until it is closed, the client renews the user certificate in `context.tls`. It also reloads
    credentials that another program has replaced.

    Args:
        context: The server addresses and credentials. Defaults to `Context.load()`.
        note: Receives messages for the user, such as a notice that another address is being tried. By default, the
            messages are logged, and failed renewals are logged as warnings.
    """

    _is_blocking = False
    _sleep: Callable[[float], Any] = staticmethod(asyncio.sleep)

    def __init__(self, context: Context | None = None, note: Callable[[str], None] | None = None) -> None:
        #: The server addresses and credentials.
        self.context = Context.load() if context is None else context
        self._connections = Connections(self.context, self._is_blocking)
        #: Whether any reply has had fields from a newer release.
        self.has_seen_unknown_fields = False
        #: Receives the age and cause of replies that may be stale. By default, it passes a message to `note`.
        self.on_stale: Callable[[Staleness], None] = lambda staleness: self._note(staleness.describe())
        #: Extends `context.retry_for_s` for a write that has reached a standby. It is reset to 0 when no leader appears
        #: in that time, so that a series of writes does not repeat the wait.
        self.leader_wait_s = 0.0
        self._reported_causes: set[tuple[str, str]] = set()
        self._lagging_addresses: set[str] = set()
        self._note: Callable[[str], None] = note or _LOG.info
        self._warn: Callable[[str], None] = note or _LOG.warning
        self._must_start_renewal = bool(self.context.tls) and self.context.auto_renew
        self._stop_renewal: Callable[[], object] = lambda: None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Stops renewing the certificate, and closes all channels."""
        self._must_start_renewal = False
        self._stop_renewal()
        await self._connections.close()

    @property
    def address(self) -> str:
        """The address in use."""
        return self._connections.address

    @property
    def handshake_s(self) -> float:
        """The connection setup time in seconds, used to estimate link speed. Zero before the first RPC."""
        return self._connections.handshake_s

    async def call[T](self, request: Unary[T] | Callable[[], Iterator[Unary[T]]]) -> T:
        """Sends a request and returns the reply. Raises ApiError.

        If a replica is unreachable or is not the leader, the next address is tried. Writes get a request ID
        automatically, so that a retried write is applied at most once. For a client-streaming RPC, pass a function that
        returns the requests. The function is called for each attempt, and no timeout applies.

        Raises TypeError if the RPC has a stream of replies; use `stream` or `watch` for those.
        """
        replies: list[T] = [reply async for reply in self._call_with_retries(request, None, is_unary=True)]
        return replies[0]

    def stream[T](
        self,
        request: Streaming[T] | Callable[[], Iterator[Streaming[T]] | AsyncIterable[Streaming[T]]],
        limit_s: float | None = None,
    ) -> AsyncGenerator[T]:
        """Yields the replies of a streaming RPC for at most `limit_s` seconds. Raises ApiError.

        The client fails over to other addresses only until the first reply arrives.
        """
        return self._call_with_retries(request, limit_s)

    async def watch[T](
        self, request: Streaming[T], limit_s: float | None = None, opened: Callable[[], object] = lambda: None
    ) -> AsyncGenerator[T]:
        """Yields watch replies for at most `limit_s` seconds, reconnecting as needed. Raises ApiError.

        After a reconnect, the watch continues from the last resume token. If there is no token or it has expired, the
        watch relists the current state and reports items that have disappeared as `deleted`. `opened` is called before
        each stream is opened.

        A controller ends a stream when the certificate or token that opened it expires. If its file has been renewed in
        the meantime, the watch reconnects.

        A watch of deliveries ends when its command is done. Raises TypeError if the request is not a watch request.
        """
        if not hasattr(request, "resume_token"):
            raise TypeError(f"{type(request).__name__} is not a watch request; use `call` or `stream`")
        watch_request = _copy(request)
        deadline_s = time.monotonic() + (float("inf") if limit_s is None else limit_s)
        failure_count, items = 0, _WatchedItems()
        while True:
            if not _resume_token(watch_request):
                items.start_listing()
            remaining_s = None if limit_s is None else deadline_s - time.monotonic()
            credentials_version = self._connections.reload_credentials()
            opened()
            try:
                async with aclosing(self._call_with_retries(watch_request, remaining_s)) as replies:
                    async for reply in replies:
                        failure_count = 0
                        for deletion in items.update(reply):
                            yield deletion
                        if token := _resume_token(reply):
                            watch_request.resume_token = token
                        yield reply
                        if getattr(reply, "done", False):
                            return
                raise ApiError(StatusCode.UNAVAILABLE, "the stream ended", type(watch_request).__name__, self.address)
            except ApiError as error:
                if time.monotonic() >= deadline_s:
                    return
                failure_count += 1
                resume_token = _resume_token(watch_request)
                is_renewed = (
                    error.code is StatusCode.UNAUTHENTICATED
                    and self._connections.reload_credentials() != credentials_version
                )
                is_resumable = is_renewed or error.code in _RESUMABLE_CODES
                if error.code is StatusCode.OUT_OF_RANGE and resume_token:
                    watch_request.resume_token = resume_token = ""  # The resume token has expired.
                elif not is_resumable or failure_count >= MAX_EMPTY_STREAMS:
                    raise
                action = "resuming" if resume_token else "restarting and may have missed changes"
                cause = "switching to renewed credentials" if is_renewed else error.message
                self._note(f"{error.address}: {cause}; the watch is {action}")
            await maybe_await(self._sleep(INITIAL_BACKOFF_S))

    async def fetch_all[T](self, request: Unary[T], limit: int = 0) -> T:
        """Fetches up to `limit` entries (0 for all) of a paginated list, and merges the pages into one reply.

        `next_page_token` is set if more entries remain. Other singular fields come from the last page that sets them.

        Raises:
            ApiError: If an RPC fails.
            ClientError: If the controller repeats a page token.
            TypeError: If the request is not paginated.
        """
        if not hasattr(request, "page_token"):
            raise TypeError(f"{type(request).__name__} is not paginated; use `call`, `stream` or `watch`")
        page_request = _copy(request)
        merged_response: Any = None
        item_count = size = 0

        def adapt_request(request: Any, handshake_s: float) -> None:
            nonlocal size
            size = min(size or int(FIRST_PAGE_SIZE_S / max(handshake_s, 0.001)) + 1, MAX_PAGE_SIZE)
            request.page_size = min(size, limit - item_count) if limit else size

        while merged_response is None or (merged_response.next_page_token and (not limit or item_count < limit)):
            start_s = time.monotonic()
            (page,) = [
                reply
                async for reply in self._call_with_retries(
                    page_request, None, is_unary=True, adapt_request=adapt_request
                )
            ]
            elapsed_s = max(time.monotonic() - start_s, 0.001)
            size = int(size * min(max((TARGET_PAGE_DURATION_S + self.handshake_s) / elapsed_s, 0.5), 2)) + 1
            if page.next_page_token and page.next_page_token == page_request.page_token:
                raise ClientError(
                    "failed to fetch the complete list: the controller returned the same page token twice"
                )
            page_request.page_token = page.next_page_token
            if merged_response is None:
                merged_response = page
            else:
                _merge_page(merged_response, page)
            items_field = next(field.name for field in page.DESCRIPTOR.fields if field.is_repeated)
            item_count = len(getattr(merged_response, items_field))
        if merged_response.next_page_token:
            self._note(f"showing only the first {item_count} results; set `limit` to 0 to show all")
        result: T = merged_response
        return result

    async def command(self, request: command_pb2.IssueCommandRequest) -> AsyncCommand:
        """Issues a command with any action. Raises ApiError, and BadInput for a dry run, which has no results."""
        if request.validate_only:
            raise BadInput("a dry run does not create a command", "pass the request to `call`")
        return AsyncCommand(self, (await self.call(request)).command)

    async def run_script(
        self, script: str, parameters: Parameters | None = None, **options: Unpack[ScriptOptions]
    ) -> AsyncCommand:
        """Issues a command that runs a script, and returns without waiting for results. Raises ApiError or BadInput.

        Args:
            script: The script's name, such as "diagnostics/interfaces".
            parameters: The values of the script's parameters. They are audited, so they must not be secrets.
            **options: The targets and delivery options; see `ScriptOptions`.
        """
        return await self.command(build_script_request(script, parameters or {}, options))

    async def get_command(self, name: str) -> AsyncCommand:
        """Returns a handle to an earlier command, given its name or ID. Raises ApiError."""
        request = command_pb2.GetCommandRequest(name=f"commands/{name.removeprefix('commands/')}")
        return AsyncCommand(self, (await self.call(request)).command)

    async def _call_with_retries(
        self,
        request: Any,
        limit_s: float | None,
        *,
        is_unary: bool = False,
        adapt_request: Callable[[Any, float], None] = lambda request, handshake_s: None,
    ) -> AsyncGenerator[Any]:
        """Sends a request or request stream with retries and failover, and yields the replies. Raises ApiError.

        `adapt_request` is called with the handshake duration before each attempt, to size the request for the link
        speed.
        """
        if self._must_start_renewal:
            self._must_start_renewal = False
            await self._start_renewal(create_renewer(self.context))
        first_request: Message = request
        if callable(request):
            async with aclosing(_iterate(request())) as requests:
                first_request = await anext(requests)
        method, _, has_reply_stream = _find_method(first_request.DESCRIPTOR)
        if is_unary and has_reply_stream:
            raise TypeError(f"{method} returns a stream of replies; use `stream` or `watch`")
        if getattr(request, "request_id", None) == "":
            request = _copy(request)
            request.request_id = uuid.uuid4().hex
        request_id = getattr(request, "request_id", "")
        deadline_s = time.monotonic() + (math.inf if limit_s is None else limit_s)
        first_failure_s, failed_rounds, timed_out = math.inf, 0, False
        has_found_standby = is_waiting_for_leader = False
        ambiguous_error: ApiError | None = None
        failed_route: tuple[Route, str] | None = None
        while True:
            start_s, has_replied, has_other_route = time.monotonic(), False, False
            unreachable_error: Unreachable | None = None
            metadata = self.context.metadata()
            try:
                async with self._connections.use(deadline_s - start_s) as connection:
                    if failed_route is not None and failed_route[0] != connection.route:
                        self._note(f"{failed_route[0]}: {failed_route[1]}; trying {connection.route}")
                    adapt_request(request, connection.handshake_s)
                    attempt = self._call_once(connection, first_request, request, metadata, deadline_s, is_unary)
                    async with aclosing(attempt):
                        async for reply in attempt:
                            has_replied = True
                            yield reply
                return
            except Unreachable as error:
                unreachable_error, last_error = error, ApiError.of(error, method, self.address)
            except ApiError as error:
                last_error, is_timeout = error, error.code is StatusCode.DEADLINE_EXCEEDED
                if last_error.outcome_unknown and _is_write(first_request):
                    ambiguous_error = last_error
                if has_replied or not (is_timeout or last_error.is_retryable_elsewhere):
                    break
                if is_timeout and not is_unary:
                    break
                failed_route = (connection.route, last_error.reason or last_error.code.name)
                has_found_standby |= last_error.reason == NOT_LEADER
                leader_address = last_error.metadata.get("leader_address", "")
                has_other_route = self._connections.abandon(connection, leader_address)
                # Retry a timed-out write once. If it was applied, the controller returns the original result.
                if is_timeout and (timed_out or not request_id):
                    break
                timed_out |= is_timeout
            # The retry period starts at the first failure. Time spent in a connection timeout counts towards it.
            is_connect_timeout = unreachable_error is not None and unreachable_error.timed_out
            first_failure_s = min(first_failure_s, start_s if is_connect_timeout else time.monotonic())
            if not has_other_route:
                failed_rounds += 1
                retry_end_s = first_failure_s + self._get_retry_period_s(last_error)
                if await self._back_off(last_error, failed_rounds, min(retry_end_s, deadline_s)):
                    continue
                # A standby takes over only when the failed leader's lease has expired.
                if not (has_found_standby and self.leader_wait_s and _is_write(first_request)):
                    break
                if not is_waiting_for_leader:
                    is_waiting_for_leader = True
                    self._note(f"only standby replicas respond; waiting up to {self.leader_wait_s:g}s for a leader")
                wait_end_s = first_failure_s + self.leader_wait_s
                if not await self._back_off(last_error, failed_rounds, min(wait_end_s, deadline_s)):
                    self.leader_wait_s = 0.0
                    break
        if unreachable_error is not None and not unreachable_error.timed_out:
            advice = await self._connections.diagnose_failure(unreachable_error, time.monotonic() - start_s)
            last_error.next_step = advice or last_error.next_step
        # An earlier attempt may have been applied even if the retry was rejected. The controller checks permissions and
        # load before it deduplicates by request ID, and a new leader does not know which writes the previous leader
        # forwarded.
        last_error.outcome_unknown = ambiguous_error is not None
        if ambiguous_error is not None:
            last_error = ambiguous_error if last_error.is_retryable_elsewhere else last_error
            hint = "the write may or may not have been applied: " + (
                f"retry with `request_id` {request_id} to apply it at most once"
                if request_id
                else "check the current state before retrying"
            )
            last_error.next_step = "; ".join(filter(None, [last_error.next_step, hint]))
        raise last_error

    async def _call_once(
        self,
        connection: Connection,
        first_request: Message,
        request: Any,
        metadata: Any,
        deadline_s: float,
        is_unary: bool,
    ) -> AsyncGenerator[Any]:
        """Makes one RPC attempt and yields its replies. The type of `first_request` selects the method. Raises
        ApiError.
        """
        address, handshake_s = connection.route.address, connection.handshake_s
        method, reply_type, _ = _find_method(first_request.DESCRIPTOR)
        limit_s = None if deadline_s == math.inf else deadline_s - time.monotonic()
        header_timeout_s = None
        if is_unary and not callable(request):
            # Write replies are small, so the deadline covers the whole RPC, including any wait for replication. Read
            # replies can be arbitrarily large, so the timeout covers only the response headers.
            limit_s = self.context.timeout_s + estimate_transfer_s(handshake_s, 2 * request.ByteSize())
            if not hasattr(request, "request_id"):
                header_timeout_s, limit_s = limit_s, max(limit_s, MAX_REPLY_S)
        if getattr(request, "chunk_bytes", None) == 0:
            request = _copy(request)
            request.chunk_bytes = chunk_bytes(handshake_s, MAX_CHUNK_BYTES)
        # On the wire, a single message is a stream of length one, so all methods can be called in the same way.
        rpc_type = "stream_stream" if callable(request) else "unary_stream"
        invoke = getattr(connection.channel, rpc_type)(
            method, type(first_request).SerializeToString, reply_type.FromString
        )
        payload = request() if callable(request) else request
        call = invoke(payload, timeout=limit_s, metadata=metadata)
        replies, is_first = _iterate(call), True
        try:
            if header_timeout_s is not None and not await self._wait_for_headers(call, header_timeout_s):
                raise ApiError(StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded", method, address)
            async for reply in replies:
                if is_first:
                    is_first = False
                    self._report_staleness(address, await maybe_await(call.initial_metadata()))
                if hasattr(reply, "read_model") and reply.HasField("read_model"):
                    self._warn_if_behind(address, reply.read_model.pending_node_count)
                self._warn_if_newer(reply)
                yield reply
            trailers = dict(await maybe_await(call.trailing_metadata()) or ())
            if PENDING_NODES_METADATA in trailers:
                self._warn_if_behind(address, int(trailers[PENDING_NODES_METADATA]))
        except grpc.RpcError as error:
            raise ApiError.of(error, method, address) from error
        finally:
            call.cancel()
            await replies.aclose()

    async def _start_renewal(self, renewer: Renewer) -> None:
        """Starts the periodic checks. Waits for the first one, so that a short-lived program also renews."""
        has_checked = asyncio.Event()

        async def keep_renewing() -> None:
            while True:
                try:
                    delay_s = await asyncio.to_thread(renewer.renew_if_due, self._warn)
                finally:
                    has_checked.set()
                await asyncio.sleep(delay_s)

        with audit_reason(""):  # The task would otherwise inherit the reason of the first RPC.
            task = spawn(restart_on_failure(keep_renewing), on_failure=None)
        task.add_done_callback(lambda _: has_checked.set())
        self._stop_renewal = task.cancel
        await has_checked.wait()

    async def _wait_for_headers(self, call: Any, limit_s: float) -> bool:
        """Waits for the response headers. Returns False on timeout."""
        try:
            async with asyncio.timeout(limit_s):
                await call.initial_metadata()
        except TimeoutError:
            return False
        return True

    def _get_retry_period_s(self, error: ApiError) -> float:
        retry_for_s = self.context.retry_for_s
        return (
            retry_for_s + RETRY_FOR_HANDSHAKES * self.handshake_s if retry_for_s and not error.reason else retry_for_s
        )

    async def _back_off(self, error: ApiError, failed_rounds: int, deadline_s: float) -> bool:
        """Sleeps after all routes have failed. Returns False, without sleeping, if there is no time left to retry."""
        backoff_s = min(INITIAL_BACKOFF_S * 2 ** min(failed_rounds - 1, 8), MAX_BACKOFF_S)
        backoff_s = max(backoff_s, min(error.retry_after_s or 0.0, MAX_RETRY_AFTER_S))
        if time.monotonic() + backoff_s > deadline_s:
            return False
        await maybe_await(self._sleep(backoff_s))
        return True

    def _report_staleness(self, address: str, metadata: Any) -> None:
        """Calls `on_stale` if a reply may be stale, at most once per address and cause."""
        staleness = Staleness.from_metadata(dict(metadata or ()))
        if staleness is None:
            return
        record_staleness(staleness)
        if (address, staleness.cause) not in self._reported_causes:
            self._reported_causes.add((address, staleness.cause))
            self.on_stale(staleness)

    def _warn_if_newer(self, reply: Any) -> None:
        """Tells the user, at most once, that replies have fields or enum values from a newer release."""
        if not self.has_seen_unknown_fields and (has_unknown_fields(reply) or has_unknown_spec_values(reply)):
            self.has_seen_unknown_fields = True
            self._warn("the response has data from a newer release, which this client cannot show; upgrade it")

    def _warn_if_behind(self, address: str, pending_node_count: int) -> None:
        """Tells the user if a reply lacks the latest changes to some nodes, once until the address has caught up."""
        record_index_lag(pending_node_count)
        if not pending_node_count:
            self._lagging_addresses.discard(address)
        elif address not in self._lagging_addresses:
            self._lagging_addresses.add(address)
            self._note(
                f"recent changes to {format_count(pending_node_count, 'node')} are not included yet, so results may be "
                "incomplete or stale; use `current` to wait for them"
            )


class BlockingCalls(AsyncClient):
    """An `AsyncClient` that uses blocking channels. Its coroutines never suspend."""

    _is_blocking = True
    _sleep = staticmethod(time.sleep)

    async def _wait_for_headers(self, call: Any, limit_s: float) -> bool:
        start_s = time.monotonic()
        timer = threading.Timer(limit_s, call.cancel)
        timer.start()
        try:
            call.initial_metadata()
        finally:
            timer.cancel()
        return time.monotonic() - start_s < limit_s

    async def _start_renewal(self, renewer: Renewer) -> None:
        is_closed, warn = threading.Event(), self._warn

        def keep_renewing(delay_s: float) -> None:
            while not is_closed.wait(delay_s):
                try:
                    delay_s = renewer.renew_if_due(warn)
                except Exception:  # noqa: BLE001 any failure is retried
                    _LOG.exception("failed to check the certificate; retrying")
                    delay_s = MAX_RESTART_DELAY_S

        # The thread has no reference to the client, so it also ends if the client is dropped without being closed.
        self._stop_renewal = weakref.finalize(self, is_closed.set)
        first_delay_s = renewer.renew_if_due(warn)
        threading.Thread(target=keep_renewing, args=(first_delay_s,), name="souverix-renewal", daemon=True).start()


def create_renewer(context: Context) -> Renewer:
    """Returns a renewer for the certificate in `context.tls`, for programs that renew on their own schedule."""

    async def call[T](issuer_context: Context, request: Unary[T]) -> T:
        async with BlockingCalls(issuer_context) as client:
            return await client.call(request)

    return Renewer(context, lambda issuer_context, request: run_blocking(call(issuer_context, request)))


class _WatchedItems:
    """Tracks the items that a watch has yielded, to detect missed deletions after a relist."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        #: Items from earlier streams that have not appeared in the current listing yet.
        self._unconfirmed: set[str] = set()

    def start_listing(self) -> None:
        self._unconfirmed |= self._names
        self._names.clear()

    def update(self, reply: Any) -> list[Any]:
        """Records a reply. At the bookmark that ends a listing, returns a `deleted` reply for each missing item."""
        if not hasattr(reply, "deleted"):
            return []
        if reply.bookmark:
            missing_names, self._unconfirmed = sorted(self._unconfirmed), set()
            return [type(reply)(deleted=name) for name in missing_names]
        changed_names = {resource.name for resource in list_changed(reply)}
        self._names |= changed_names
        self._names.discard(reply.deleted)
        self._unconfirmed -= {reply.deleted, *changed_names}
        return []


def list_changed(reply: Any) -> Sequence[Any]:
    """Returns the changed resources in a watch reply, whether or not they are batched."""
    if reply.HasField("changed"):
        return [reply.changed]
    return list(reply.changed_batch.nodes) if hasattr(reply, "changed_batch") else []


@cache
def _find_method(descriptor: Any) -> tuple[str, type[Message], bool]:
    """Returns the path of a request type's method, its reply type, and whether it streams its replies.

    Each request type belongs to exactly one method.
    """
    for service in descriptor.file.services_by_name.values():
        for method in service.methods:
            if method.input_type == descriptor:
                path = f"/{service.full_name}/{method.name}"
                return path, GetMessageClass(method.output_type), method.server_streaming
    raise TypeError(f"{descriptor.full_name} is not the request type of any RPC")


def _is_write(request: Any) -> bool:
    """Returns whether a request can modify fleet state. Exports and tunnels are not considered writes."""
    if hasattr(request, "request_id"):
        return not getattr(request, "validate_only", False)
    is_check = getattr(request, "check_only", False)
    return not is_check and request.DESCRIPTOR.name.startswith(_WRITES_WITHOUT_REQUEST_ID)


def _resume_token(reply: Any) -> str:
    """Returns the resume token of a reply or its bookmark, or an empty string."""
    bookmark = getattr(reply, "bookmark", None)
    return getattr(reply, "resume_token", "") or getattr(bookmark, "resume_token", "")


def _merge_page(merged_response: Any, page: Any) -> None:
    """Appends a page's items to `merged_response`. Other fields are overwritten, because merging would duplicate
    nested lists.
    """
    for field, _ in page.ListFields():
        if not field.is_repeated or field.full_name in _FIELDS_REPEATED_ON_EVERY_PAGE:
            merged_response.ClearField(field.name)
    merged_response.MergeFrom(page)
    merged_response.next_page_token = page.next_page_token


def _copy(request: Any) -> Any:
    copy = type(request)()
    copy.CopyFrom(request)
    return copy


async def _iterate(call: Any) -> AsyncGenerator[Any]:
    """Adapts a synchronous or asynchronous message iterator to an async generator."""
    if isinstance(call, AsyncIterable):
        async for reply in call:
            yield reply
    else:
        for reply in call:
            yield reply
