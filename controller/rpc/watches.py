"""Watch streams, which send the current state, then a bookmark, then every change.

Invariant: a watch never misses a change, but may repeat one. A resume token contains a commit offset before which every
change has been sent. A resumed watch sends the current state of every item changed at or after that offset.

For example, commit 12 changes nodes A and B, and the client disconnects after receiving A. Its token still has offset
12, so the resumed watch sends both A and B. Bookmarks and relisting follow the model of Kubernetes watches.

Tokens are bound to the log and the query. A token from another log, or beyond the end of this replica's log, fails with
OUT_OF_RANGE, and the client must restart the watch without a token. `token_anchors.py` detects tokens from before a
restore.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Iterable
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Generic, Protocol, TypeVar

import grpc
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from controller.errors.exceptions import ServiceError, SlowWatcher
from controller.readmodel.changes import Subscription
from controller.replica.replica import Replica
from controller.rpc.paging import decode_token, encode_token, query_digest
from federation.events.aspects import RETIREMENT
from federation.events.identifiers import Key, StreamId
from federation.state.applied import AppliedCommit
from federation.state.retirement import retirement_key
from federation.state.state import FederationState

R = TypeVar("R")
T = TypeVar("T")
Reply = TypeVar("Reply")
Resource_co = TypeVar("Resource_co", covariant=True)

#: Maximum duration of a watch, after which it ends with a bookmark. Reconnecting spreads clients across the replicas
#: and authorizes them again.
MAX_WATCH_AGE_S = 3600.0

#: Maximum interval between bookmarks, which limits how much a reconnecting client receives twice.
BOOKMARK_INTERVAL_S = 10.0

#: Polling interval for changes that are not caused by a commit.
POLL_INTERVAL_S = 1.0

#: Number of items to examine before yielding to the event loop. A node takes about half a millisecond.
ITEMS_PER_SLICE = 32

#: A lagging watch merges queued commits until they cover this many items, and then sends each item once.
MAX_COALESCED_ITEMS = 256


@dataclass(frozen=True, slots=True)
class WatchEvent(Generic[R]):
    """A watch notification. A bookmark has no `item`, and a removal has no `resource`."""

    token: str
    item: str = ""
    resource: R | None = None
    #: For a bookmark, the time before which every commit has been sent, if known.
    as_of_time: Timestamp | None = None


def to_watch_response(event: WatchEvent[Any], response: type[Reply]) -> Reply:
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


class WatchView(Protocol[Resource_co]):
    """Defines the contents of a watch. Items are identified by strings."""

    def items(self) -> Iterable[str]:
        """Returns all items that may be visible now, in display order."""

    def touched(self, applied_commit: AppliedCommit) -> Iterable[str]:
        """Returns the items that a commit may have changed."""

    def keys(self, item: str) -> Iterable[Key]:
        """Returns the keys that make up an item."""

    def show(self, item: str) -> Resource_co | None:
        """Returns the current state of the item, or None if it is not visible."""


class Watch(Generic[R]):
    """A watch on a replica's state.

    `poll`, if given, is called every second and returns the items that may have changed without a commit.
    `prepare`, if given, receives each batch of items before they are shown, so that the view can build them together.
    """

    def __init__(
        self,
        replica: Replica,
        view: WatchView[R],
        request: Message,
        poll: Callable[[], Awaitable[Iterable[str]]] | None = None,
        prepare: Callable[[list[str]], None] = lambda _: None,
    ) -> None:
        self._poll = poll
        self._prepare = prepare
        self._state = replica.state
        self._changes = replica.changes
        self._freshness = replica.freshness
        self._sent_offset = 0
        self._view = view
        self._tokens = ResumeTokens(replica.state, request, replica.log_nonce)
        self._sent_items: set[str] = set()
        self._hidden_items: set[str] = set()
        self._resumed = False
        self._examined_count = 0

    async def events(
        self, resume_token: str, max_age_s: float = MAX_WATCH_AGE_S
    ) -> AsyncGenerator[WatchEvent[R], None]:
        """Yields watch events for up to `max_age_s`. Raises `InvalidWrite`, `ServiceError` or `SlowWatcher`."""
        with self._changes.subscribe(include_computed=True) as subscription:
            resume_offset = self._tokens.decode(resume_token) if resume_token else None
            token = self._tokens.safe_token()
            self._sent_offset = self._state.next_offset
            if resume_offset is None:
                async for item in self._iter_in_slices(self._view.items()):
                    resource = self._view.show(item)
                    if resource is not None:
                        self._sent_items.add(item)
                        yield WatchEvent("", item, resource)
            elif any(
                self._is_newer(retirement_key(domain), resume_offset)
                for domain in self._state.authority.retired
            ):
                raise _build_domain_retired_error()
            else:
                self._resumed = True
                async for item in self._iter_in_slices(self._view.items(), resume_offset):
                    event = self._build_event(item, resume_token)
                    if event is not None:
                        yield event
            yield self._build_bookmark(token)
            async for event in self._follow(subscription, token, max_age_s):
                yield event

    async def _follow(
        self, subscription: Subscription, token: str, max_age_s: float
    ) -> AsyncGenerator[WatchEvent[R], None]:
        now = asyncio.get_running_loop().time
        deadline_s = now() + max_age_s
        next_bookmark_s = now() + BOOKMARK_INTERVAL_S
        next_poll_s = now() if self._poll is not None else deadline_s
        while now() < deadline_s:
            try:
                applied_commit = await subscription.next(
                    max(0.0, min(next_bookmark_s, next_poll_s, deadline_s) - now())
                )
            except SlowWatcher:
                yield self._build_bookmark(token)
                raise
            if applied_commit is not None:
                touched_items, next_offset = self._coalesce(applied_commit, subscription)
                async for item in self._iter_in_slices(touched_items):
                    event = self._build_event(item, token)
                    if event is not None:
                        yield event
                token = self._tokens.safe_token(next_offset)
                self._sent_offset = next_offset
            if self._poll is not None and now() >= next_poll_s:
                async for item in self._iter_in_slices(await self._poll()):
                    event = self._build_event(item, token)
                    if event is not None:
                        yield event
                        next_bookmark_s = now()  # A bookmark marks the end of the polled changes.
                next_poll_s = now() + POLL_INTERVAL_S
            if now() >= next_bookmark_s:
                next_bookmark_s = now() + BOOKMARK_INTERVAL_S
                yield self._build_bookmark(token)
        yield self._build_bookmark(token)

    def _coalesce(
        self, first_commit: AppliedCommit, subscription: Subscription
    ) -> tuple[Iterable[str], int]:
        """Returns the distinct items that a commit and its queued successors changed, and the next offset."""
        items: dict[str, None] = {}
        for commit in chain([first_commit], subscription.drain()):
            if commit.select_keys(RETIREMENT):
                raise _build_domain_retired_error()
            items.update(dict.fromkeys(self._view.touched(commit)))
            if len(items) >= MAX_COALESCED_ITEMS:
                break
        return items, commit.offset + 1

    def _build_bookmark(self, token: str) -> WatchEvent[R]:
        return WatchEvent(token, as_of_time=self._freshness.find_as_of_time(self._sent_offset))

    def _build_event(self, item: str, token: str) -> WatchEvent[R] | None:
        resource = self._view.show(item)
        if resource is not None:
            self._sent_items.add(item)
            self._hidden_items.discard(item)
            return WatchEvent(token, item, resource)
        # A resumed watch does not know which items the client has, so it reports each invisible item as removed once.
        was_sent = item in self._sent_items or (self._resumed and item not in self._hidden_items)
        self._sent_items.discard(item)
        self._hidden_items.add(item)
        return WatchEvent(token, item) if was_sent else None

    async def _iter_in_slices(
        self, items: Iterable[str], since_offset: int | None = None
    ) -> AsyncGenerator[str, None]:
        """Prepares and yields items, or only those that may have changed at or after `since_offset`.

        Pauses regularly, because a watch whose filter matches nothing would otherwise never suspend.
        """
        remaining = iter(list(items))
        while batch := list(islice(remaining, ITEMS_PER_SLICE)):
            self._examined_count += len(batch)
            if self._examined_count > ITEMS_PER_SLICE:
                self._examined_count = len(batch)
                await asyncio.sleep(0)
            if since_offset is not None:
                batch = [item for item in batch if self._has_changed(item, since_offset)]
            self._prepare(batch)
            for item in batch:
                yield item

    def _has_changed(self, item: str, offset: int) -> bool:
        return any(self._is_newer(key, offset) for key in self._view.keys(item))

    def _is_newer(self, key: Key, offset: int) -> bool:
        """Returns whether a key may have changed at or after `offset`.

        Always True for a key with concurrent values, because a clock skew correction can change which value wins.
        """
        siblings = self._state.siblings(key)
        if len(siblings) > 1:
            return True
        lane = key.aspect.lane
        for write in siblings:
            stream = self._state.streams.get(StreamId(key.domain, write.origin, lane))
            write_offset = stream.index.find_offset(write.sequence) if stream is not None else None
            if write_offset is None or write_offset >= offset:
                return True
        return False


def _build_domain_retired_error() -> ServiceError:
    """Returns the error that forces a relist. Retiring a domain removes its items without individual writes."""
    return build_token_expired_error("a domain was retired and its resources were removed")


def build_token_expired_error(cause: str) -> ServiceError:
    """Returns the error that tells a client to restart its watch, because of `cause`."""
    message = f"{cause}; restart the watch without a resume_token"
    return ServiceError(grpc.StatusCode.OUT_OF_RANGE, "RESUME_TOKEN_EXPIRED", message)


class ResumeTokens:
    """Encodes and decodes a watch's resume tokens: log offsets bound to the log's nonce and the query."""

    def __init__(self, state: FederationState, request: Message, log_nonce: bytes) -> None:
        self._state = state
        self._query = query_digest(request, scope=log_nonce)

    def safe_token(self, offset: int | None = None) -> str:
        """Returns a token for `offset` (default: the end of the log), capped at the first event not yet applied."""
        applied_offset = fully_applied_offset(self._state)
        return self.encode(applied_offset if offset is None else min(applied_offset, offset))

    def encode(self, offset: int) -> str:
        """Returns a token for exactly `offset`. All earlier changes must already have been sent."""
        return encode_token(self._query, offset)

    def decode(self, token: str) -> int:
        """Returns the offset at which a watch resumes. Raises `InvalidWrite` or `ServiceError`."""
        return resume_position(token, self._query, int, range(self._state.next_offset + 1))


def resume_position(
    token: str, query: str, kind: type[T], known_positions: Container[T] | None = None
) -> T:
    """Decodes the position in a resume token. Raises `InvalidWrite` or `ServiceError`.

    `query` is the watch's query digest. `known_positions`, if given, contains the valid resume positions.
    """
    token_query, position = decode_token(token, "resume_token", kind)
    if token_query != query or (known_positions is not None and position not in known_positions):
        raise build_token_expired_error(
            "resume_token is too old or belongs to a different event log, process or query"
        )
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
