"""Watches: send the current state, a bookmark, and then changes.

A resume token names a commit; everything before that commit was shown. A resumed watch shows every item
that a later commit touched, in its current state. So a watch never misses a change, but may repeat one.
Tokens are bound to the log and to the query. A token of another log, or from beyond this replica's end of
the log, ends in OUT_OF_RANGE; the client then starts the watch again without a token. `token_anchors.py` detects
tokens from before a restore.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Container, Iterable
from dataclasses import dataclass
from typing import Any, Generic, Protocol, TypeVar

import grpc
from google.protobuf.message import Message

from controller.errors.exceptions import ServiceError, SlowWatcher
from controller.readmodel.changes import Changes, Subscription
from controller.rpc.paging import decode_token, encode_token, query_digest
from federation.events.aspects import RETIREMENT
from federation.events.identifiers import Key, Lane, StreamId
from federation.state.retirement import retirement_key
from federation.state.state import Applied, FederationState

R = TypeVar("R")
T = TypeVar("T")
Reply = TypeVar("Reply")
Seen_co = TypeVar("Seen_co", covariant=True)

#: Age in seconds at which a stream ends with a token. The client reconnects, which spreads load over the replicas and
#: renews the permission check.
MAX_WATCH_AGE_S = 3600.0

#: Longest time between bookmarks, in seconds. A client that is disconnected repeats at most this much.
BOOKMARK_INTERVAL_S = 10.0

#: Time between two polls for changes that no commit causes, in seconds.
POLL_INTERVAL_S = 1.0


@dataclass(frozen=True, slots=True)
class Step(Generic[R]):
    """One step of a watch. A bookmark has no item; an item that is no longer visible has no resource."""

    token: str
    item: str = ""
    resource: R | None = None


def reply_of(step: Step[Any], response: type[Reply]) -> Reply:
    """Converts a step to a response with `resume_token` and one of `bookmark`, `deleted` (a name) and `changed`."""
    kind: Any = response
    reply: Any = kind(resume_token=step.token)
    if not step.item:
        reply.bookmark = True
    elif step.resource is None:
        reply.deleted = step.item
    else:
        reply.changed.CopyFrom(step.resource)
    return reply


class View(Protocol[Seen_co]):
    """Defines what a watch shows. Items are identified by strings."""

    def items(self) -> Iterable[str]:
        """Returns all items that may be visible now, in display order."""

    def touched(self, applied: Applied) -> Iterable[str]:
        """Returns the items that a commit may have changed."""

    def keys(self, item: str) -> Iterable[Key]:
        """Returns the keys that make up an item."""

    def show(self, item: str) -> Seen_co | None:
        """Returns the current state of the item, or None if it is not visible."""


class Watch(Generic[R]):
    """One watch over the state of one replica. `log` is the nonce that identifies the log.

    `poll` is called every second. It returns items that may have changed without a commit that touched them.
    """

    def __init__(
        self,
        state: FederationState,
        changes: Changes,
        view: View[R],
        request: Message,
        log_nonce: bytes,
        poll: Callable[[], Awaitable[Iterable[str]]] | None = None,
    ) -> None:
        self._poll = poll
        self._state = state
        self._changes = changes
        self._view = view
        self._tokens = ResumeTokens(state, request, log_nonce)
        self._sent: set[str] = set()
        self._hidden: set[str] = set()
        self._resumed = False

    async def steps(
        self, resume_token: str, max_age_s: float = MAX_WATCH_AGE_S
    ) -> AsyncGenerator[Step[R], None]:
        """Yields steps until the stream is too old. Raises `InvalidWrite`, `ServiceError`, `SlowWatcher`."""
        with self._changes.subscribe(views=True) as subscription:
            since = self._tokens.offset_of(resume_token) if resume_token else None
            token = self._tokens.at()
            if since is None:
                for item in self._view.items():
                    resource = self._view.show(item)
                    if resource is not None:
                        self._sent.add(item)
                        yield Step("", item, resource)
            elif any(
                self._is_newer(retirement_key(d), since) for d in self._state.authority.retired
            ):
                raise _ended_by_retirement()
            else:
                self._resumed = True
                for item in self._changed_since(since):
                    step = self._step(item, resume_token)
                    if step is not None:
                        yield step
            yield Step(token)
            async for step in self._follow(subscription, token, max_age_s):
                yield step

    async def _follow(
        self, subscription: Subscription, token: str, max_age_s: float
    ) -> AsyncGenerator[Step[R], None]:
        now = asyncio.get_running_loop().time
        deadline_s = now() + max_age_s
        next_bookmark_s = now() + BOOKMARK_INTERVAL_S
        next_poll_s = now() if self._poll is not None else deadline_s
        while now() < deadline_s:
            try:
                applied = await subscription.next(
                    max(0.0, min(next_bookmark_s, next_poll_s, deadline_s) - now())
                )
            except SlowWatcher:
                yield Step(token)
                raise
            if applied is not None:
                if applied.of(RETIREMENT):
                    raise _ended_by_retirement()
                for item in dict.fromkeys(self._view.touched(applied)):
                    step = self._step(item, token)
                    if step is not None:
                        yield step
                token = self._tokens.at(applied.offset + 1)
            if self._poll is not None and now() >= next_poll_s:
                for item in await self._poll():
                    step = self._step(item, token)
                    if step is not None:
                        yield step
                        next_bookmark_s = now()  # It tells that these changes are complete.
                next_poll_s = now() + POLL_INTERVAL_S
            if now() >= next_bookmark_s:
                next_bookmark_s = now() + BOOKMARK_INTERVAL_S
                yield Step(token)
        yield Step(token)

    def _step(self, item: str, token: str) -> Step[R] | None:
        resource = self._view.show(item)
        if resource is not None:
            self._sent.add(item)
            self._hidden.discard(item)
            return Step(token, item, resource)
        # A resumed watch does not know which items it showed before. So it reports each invisible item as
        # removed once.
        was_sent = item in self._sent or (self._resumed and item not in self._hidden)
        self._sent.discard(item)
        self._hidden.add(item)
        return Step(token, item) if was_sent else None

    def _changed_since(self, offset: int) -> list[str]:
        return [
            i
            for i in self._view.items()
            if any(self._is_newer(k, offset) for k in self._view.keys(i))
        ]

    def _is_newer(self, key: Key, offset: int) -> bool:
        """Tells whether a key may have changed since a commit. A timestamp cap can decide between concurrent values."""
        siblings = self._state.siblings(key)
        if len(siblings) > 1:
            return True
        lane = key.aspect.lane
        for write in siblings:
            stream = self._state.streams.get(StreamId(key.domain, write.origin, lane))
            written = stream.index.offset_of(write.sequence) if stream is not None else None
            if written is None or written >= offset:
                return True
        return False


def _ended_by_retirement() -> ServiceError:
    """A retirement removes items without a write of them, so no watch can list these changes."""
    return token_expired("a domain was retired, with all that it held")


def token_expired(cause: str) -> ServiceError:
    """Returns the error that tells a client to restart its watch, because of `cause`."""
    message = f"{cause}; start again without a resume_token"
    return ServiceError(grpc.StatusCode.OUT_OF_RANGE, "RESUME_TOKEN_EXPIRED", message)


class ResumeTokens:
    """Resume tokens of one watch. A token is an offset in the log, bound to the log (by its nonce) and to the query."""

    def __init__(
        self,
        state: FederationState,
        request: Message,
        log_nonce: bytes,
        lanes: Collection[Lane] = tuple(Lane),
    ) -> None:
        self._state = state
        self._query = query_digest(request, scope=log_nonce)
        self._lanes = lanes

    def at(self, offset: int | None = None) -> str:
        """Returns a token for a commit, or the log's end, but before all events that are not in effect yet."""
        settled = settled_offset(self._state, self._lanes)
        return self.of(settled if offset is None else min(settled, offset))

    def of(self, offset: int) -> str:
        """Returns a token for a commit. The caller must know that everything before it was shown."""
        return encode_token(self._query, offset)

    def offset_of(self, token: str) -> int:
        """Returns the offset at which a watch resumes. Raises `InvalidWrite` or `ServiceError`."""
        return resume_position(token, self._query, int, range(self._state.next_offset + 1))


def resume_position(token: str, query: str, kind: type[T], known: Container[T] | None = None) -> T:
    """Returns the position in a resume token.

    `query` is the digest of the watch. `known` holds the positions that can be resumed from; None: any. Raises
    `InvalidWrite` or `ServiceError`.
    """
    token_query, position = decode_token(token, "resume_token", kind)
    if token_query != query or (known is not None and position not in known):
        raise token_expired(
            "resume_token is too old, or belongs to another log or process or to a watch with other fields"
        )
    return position


def settled_offset(state: FederationState, lanes: Collection[Lane] = tuple(Lane)) -> int:
    """Returns the offset before which everything in these lanes is in effect. Ignores quarantined streams, and those
    of retired domains.
    """
    settled = state.next_offset
    for stream, stream_state in state.streams.items():
        is_awaited = stream_state.waiting and not stream_state.quarantine_reason
        if is_awaited and stream.lane in lanes and stream.domain not in state.authority.retired:
            first = stream_state.index.offset_of(stream_state.applied + 1)
            if first is not None and first < settled:
                settled = first
    return settled
