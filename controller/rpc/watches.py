"""Watch streams, which send the current state, then a bookmark, then every change.

Invariant: a watch never misses a change, but may repeat one. A resume token contains a commit offset before which every
change has been sent. A resumed watch sends the current state of every item changed at or after that offset.

For example, commit 12 changes nodes A and B, and the client disconnects after receiving A. Its token still has offset
12, so the resumed watch sends both A and B. Bookmarks and relisting follow the model of Kubernetes watches.

Tokens are bound to the log and the query. A token from another log, or beyond the end of this replica's log, fails with
OUT_OF_RANGE, and the client must restart the watch without a token. `token_anchors.py` detects tokens from before a
restore. Tokens also expire on the rare events that change items without a write (`_summarize_invalidations`).
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Container, Iterable
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, NamedTuple, Protocol

import grpc
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from controller.errors.exceptions import ServiceError
from controller.replica.replica import Replica
from controller.rpc.missed_writes import MissedWrites
from controller.rpc.paging import decode_token, encode_token, query_digest
from controller.rpc.watch_backlog import Backlog, ItemGroup, Position
from controller.scheduling.sliced_scan import collect_in_slices, iter_in_slices, sort_in_slices
from federation.events.aspects import KEY_RETIREMENT
from federation.events.identifiers import Key
from federation.rules.keys import KEY_NOT_VALID, KEY_SUPERSEDED
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState

_logger = logging.getLogger(__name__)


#: Maximum duration of a watch, after which it ends with a bookmark. Reconnecting spreads clients across the replicas
#: and authorizes them again.
MAX_WATCH_AGE_S = 3600.0

#: Maximum interval between bookmarks, which limits how much a reconnecting client receives twice.
BOOKMARK_INTERVAL_S = 10.0

#: Polling interval for changes that are not caused by a commit.
POLL_INTERVAL_S = 1.0

#: A poll over hundreds of domains is repeated less often, so that a watch spends about this share of its time polling.
POLL_TIME_SHARE = 0.005
MAX_POLL_INTERVAL_S = 10.0

#: Number of items to examine before yielding to the event loop. A node takes about half a millisecond.
ITEMS_PER_SLICE = 32

#: Why a watch without a domain must restart after its caller has gained or lost a role.
SUBTREES_CHANGED = "the domains in which you have a role have changed"


@dataclass(frozen=True, slots=True)
class WatchEvent[R]:
    """A watch notification. A bookmark has no `item`, and a removal has no `resource`."""

    token: str
    item: str = ""
    resource: R | None = None
    #: For a bookmark, the time before which every commit has been sent, if known.
    as_of_time: Timestamp | None = None
    #: Whether another event with the same token follows immediately.
    has_more: bool = False


def to_watch_response[Reply](event: WatchEvent[Any], response: type[Reply]) -> Reply:
    """Converts a watch event to a response with `resume_token` and one of `bookmark`, `deleted` or `changed`."""
    response_class: Any = response
    reply: Any = response_class(resume_token=event.token)
    if not event.item:
        reply.bookmark = True
        if event.as_of_time is not None and hasattr(reply, "as_of_time"):
            reply.as_of_time.CopyFrom(event.as_of_time)
    elif event.resource is None:
        reply.deleted = event.item
    else:
        reply.changed.CopyFrom(event.resource)
    return reply


class WatchView[Resource_co](Protocol):
    """Defines the contents of a watch. Items are identified by strings."""

    def items(self) -> Iterable[str]:
        """Returns all items that may be visible now, in display order unless the watch sets `sort_items`."""

    def touched(self, applied_commit: AppliedCommit) -> Iterable[str | ItemGroup]:
        """Returns the items that a commit may have changed. Runs on the write path, so it must be fast."""

    def has_changed(self, item: str, missed: MissedWrites) -> bool:
        """Returns whether an item's own records changed while the client was disconnected."""

    def show(self, item: str) -> Resource_co | None:
        """Returns the current state of the item, or None if it is not visible."""


class SharedInputs(NamedTuple):
    """Describes the records that items depend on, other than their own. A resumed watch checks them only once."""

    #: The collections that contain the records, such as "policies".
    collections: Collection[str]
    #: Returns the items that depend on any of the given keys. The state can change while they are consumed.
    find_dependents: Callable[[list[Key]], Iterable[str]]


class Watch[R]:
    """A watch on a replica's state.

    Args:
        replica: The replica to watch.
        view: The contents of the watch.
        request: The query, to which resume tokens are bound.
        poll: Called periodically, and returns the items that may have changed without a commit. The state can
            change while they are consumed.
        prepare: Receives each batch of items before they are shown, so that the view can build them together.
        shared_inputs: The records that affect several items.
        include_computed: Whether to follow the node values that are recomputed after a commit, such as drift.
        sort_items: Whether to sort and deduplicate the view's items in slices, because there can be very many. The
            state can then change while they are consumed.
    """

    def __init__(
        self,
        replica: Replica,
        view: WatchView[R],
        request: Message,
        poll: Callable[[], Awaitable[Iterable[str]]] | None = None,
        *,
        prepare: Callable[[list[str]], None] = lambda _: None,
        shared_inputs: SharedInputs | None = None,
        include_computed: bool = False,
        sort_items: bool = False,
    ) -> None:
        self._replica = replica
        self._state = replica.state
        self._view = view
        self._poll = poll
        self._prepare = prepare
        self._shared_inputs = shared_inputs or SharedInputs((), lambda _: ())
        self._include_computed = include_computed
        self._sort_items = sort_items
        self._invalidations = _summarize_invalidations(replica.state)
        self._tokens = ResumeTokens(replica.state, request, b"%b/%b" % (replica.log_nonce, self._invalidations))
        self._start_offset = replica.state.next_offset
        self._backlog = Backlog(self._find_head())
        self._wake_event = asyncio.Event()
        self._failure: Exception | None = None
        self._sent_items: set[str] = set()
        self._hidden_items: set[str] = set()
        self._resumed = False
        self._examined_count = 0

    async def events(self, resume_token: str, max_age_s: float = MAX_WATCH_AGE_S) -> AsyncGenerator[WatchEvent[R]]:
        """Yields the initial state or the missed changes, and then follows the log for `max_age_s`.

        Raises `InvalidWrite` or `ServiceError`.
        """
        self._resumed = bool(resume_token)
        with self._replica.changes.listen(self._on_commit, include_computed=self._include_computed):
            initial_events = (
                self._build_missed_events(resume_token)
                if resume_token
                else self._build_events(await self._list_items(), "")
            )
            async for event in initial_events:
                yield event
            yield self._build_bookmark()
            async for event in self._follow(max_age_s):
                yield event
            yield self._build_bookmark()

    async def _list_items(self) -> Iterable[str]:
        items = self._view.items()
        return await sort_in_slices(items) if self._sort_items else list(items)

    async def _build_missed_events(self, token: str) -> AsyncGenerator[WatchEvent[R]]:
        missed = await MissedWrites.find(self._replica, self._tokens.decode(token))
        collections, find_dependents = self._shared_inputs
        dependents = await collect_in_slices(find_dependents(await missed.find_keys(collections)))
        batch: list[str] = []
        async for item in iter_in_slices(await self._list_items()):
            if item in dependents or self._view.has_changed(item, missed):
                batch.append(item)
            if len(batch) == ITEMS_PER_SLICE:
                async for event in self._build_events(batch, token):
                    yield event
                batch.clear()
        async for event in self._build_events(batch, token):
            yield event

    async def _follow(self, max_age_s: float) -> AsyncGenerator[WatchEvent[R]]:
        now = asyncio.get_running_loop().time
        deadline_s = now() + max_age_s
        next_bookmark_s = now() + BOOKMARK_INTERVAL_S
        next_poll_s = now() if self._poll is not None else deadline_s
        while now() < deadline_s:
            if not (self._backlog or self._failure):
                await self._wait_for_changes(min(next_bookmark_s, next_poll_s, deadline_s))
            self._raise_if_failed()
            token = self._tokens.encode(self._backlog.find_position().resume_offset)
            async for event in self._build_events(self._backlog.take(ITEMS_PER_SLICE), token):
                yield event
            if self._poll is not None and now() >= next_poll_s:
                poll_start_s = now()
                polled_items = await self._poll()
                pause_s = min((now() - poll_start_s) / POLL_TIME_SHARE, MAX_POLL_INTERVAL_S)
                async for event in self._build_events(polled_items, token):
                    yield event
                    next_bookmark_s = now()  # A bookmark marks the end of the polled changes.
                next_poll_s = now() + max(POLL_INTERVAL_S, pause_s)
            if now() >= next_bookmark_s:
                next_bookmark_s = now() + BOOKMARK_INTERVAL_S
                yield self._build_bookmark()

    async def _wait_for_changes(self, deadline_s: float) -> None:
        self._wake_event.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(deadline_s):
                await self._wake_event.wait()

    def _on_commit(self, applied_commit: AppliedCommit) -> None:
        try:
            self._backlog.add(self._view.touched(applied_commit))
        except Exception as error:  # Only this watch may fail, not the commit.
            _logger.exception("failed to find the watched items that a commit changed")
            self._failure = error
        if _summarize_invalidations(self._state) != self._invalidations:
            self._failure = build_token_expired_error("a domain was retired, or the validity of past events changed")
        self._backlog.head = self._find_head()
        if self._failure or self._backlog:
            self._wake_event.set()

    def _find_head(self) -> Position:
        """Returns the position of a watch that has nothing left to send."""
        resume_offset = fully_applied_offset(self._state)
        if self._include_computed and (stale_offset := self._replica.nodes.stale_offset) is not None:
            # The first messages of this watch covered the effects of all commits before its start.
            resume_offset = min(resume_offset, max(stale_offset, self._start_offset))
        return Position(self._state.next_offset, resume_offset)

    def _build_bookmark(self) -> WatchEvent[R]:
        self._raise_if_failed()
        self._backlog.head = self._find_head()
        position = self._backlog.find_position()
        return WatchEvent(
            self._tokens.encode(position.resume_offset),
            as_of_time=self._replica.freshness.find_as_of_time(position.next_offset),
        )

    def _build_event(self, item: str, token: str) -> WatchEvent[R] | None:
        resource = self._view.show(item)
        if resource is not None:
            self._sent_items.add(item)
            self._hidden_items.discard(item)
            return WatchEvent(token, item, resource)
        # A resumed watch does not know which items the client has, so it reports each invisible item as removed once.
        was_sent = item in self._sent_items or (self._resumed and item not in self._hidden_items)
        self._sent_items.discard(item)
        if self._resumed:
            self._hidden_items.add(item)
        return WatchEvent(token, item) if was_sent else None

    async def _build_events(self, items: Iterable[str], token: str) -> AsyncGenerator[WatchEvent[R]]:
        """Yields the items' events, pausing regularly. A watch that matches nothing would otherwise never suspend."""
        remaining = iter(items)
        while batch := list(islice(remaining, ITEMS_PER_SLICE)):
            self._examined_count += len(batch)
            if self._examined_count > ITEMS_PER_SLICE:
                self._examined_count = len(batch)
                await asyncio.sleep(0)
            self._raise_if_failed()
            self._prepare(batch)
            # This must happen before the next suspension, because the prepared items do not reflect later commits.
            self._backlog.discard(batch)
            events = [event for item in batch if (event := self._build_event(item, token))]
            for event in events:
                yield replace(event, has_more=event is not events[-1])

    def _raise_if_failed(self) -> None:
        if self._failure:
            raise self._failure


def _summarize_invalidations(state: FederationState) -> bytes:
    """Summarizes the events that can remove or reveal items without writing to them. All replicas get the same result.

    These are domain retirements, stream revocations, quarantine decisions and fork repairs. Signing key changes are
    routine in a large fleet, so they count only through the streams whose events they have invalidated.
    """
    found = state.validity.discovered
    groups: tuple[Collection[object], ...] = (
        state.authority.retirements,
        found.contradicted,
        found.truncations,
        *(records for aspect, records in found.records.items() if aspect != KEY_RETIREMENT),
    )
    positions = sorted(
        state.streams[stream].applied
        for stream in state.blocked
        if state.streams[stream].waiting_reason in (KEY_SUPERSEDED, KEY_NOT_VALID)
    )
    return f"{sum(map(len, groups))}/{positions}".encode()


def build_token_expired_error(cause: str) -> ServiceError:
    """Returns the error that tells a client to restart its watch, because of `cause`."""
    message = f"{cause}; restart the watch without a resume_token"
    return ServiceError(grpc.StatusCode.OUT_OF_RANGE, "RESUME_TOKEN_EXPIRED", message)


class ResumeTokens:
    """Encodes and decodes a watch's resume tokens: log offsets bound to the log's nonce and the query."""

    def __init__(self, state: FederationState, request: Message, log_nonce: bytes) -> None:
        self._state = state
        self._query = query_digest(request, scope=log_nonce)

    def encode(self, offset: int) -> str:
        """Returns a token for exactly `offset`. All earlier changes must already have been sent."""
        return encode_token(self._query, offset)

    def decode(self, token: str) -> int:
        """Returns the offset at which a watch resumes. Raises `InvalidWrite` or `ServiceError`."""
        return resume_position(token, self._query, int, range(self._state.next_offset + 1))


def resume_position[T](token: str, query: str, kind: type[T], known_positions: Container[T] | None = None) -> T:
    """Decodes the position in a resume token. Raises `InvalidWrite` or `ServiceError`.

    `query` is the watch's query digest. `known_positions`, if given, contains the valid resume positions.
    """
    token_query, position = decode_token(token, "resume_token", kind)
    if token_query != query or (known_positions is not None and position not in known_positions):
        raise build_token_expired_error("resume_token is too old or belongs to a different event log, process or query")
    return position


def fully_applied_offset(state: FederationState) -> int:
    """Returns the offset before which all events have been applied.

    Quarantined streams and the streams of retired domains are ignored.
    """
    offset = state.next_offset
    for stream in state.blocked:
        stream_state = state.streams[stream]
        has_pending_events = stream_state.waiting and not stream_state.quarantine_reason
        if has_pending_events and stream.domain not in state.authority.retired:
            first_pending = stream_state.index.find_offset(stream_state.applied + 1)
            if first_pending is not None and first_pending < offset:
                offset = first_pending
    return offset
