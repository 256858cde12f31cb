"""A watch that survives the loss of its connection.

After a lost connection, a hung or restarted member, or an expired token, the watch continues at the first revision not
yet delivered. It never skips a revision, and never delivers one twice. If the server has compacted that revision, the
watch raises Compacted, and the caller must read the present state before it watches again.

The revision to resume from is taken from the events, or from the server's own progress notifications for this watch.
Two other sources would be wrong. The header of an answer with events carries the store's newest revision, which may be
far ahead of the events. Answers to our progress requests may overtake events on old servers, so they only show that the
member is alive.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Sequence
from typing import Any

from grpc import aio

from controller.eventlog.etcd.connection import (
    TRY_TIMEOUT_S,
    Connection,
    Member,
    Metadata,
    RetryBackoff,
)
from controller.eventlog.etcd.errors import (
    AccessRefused,
    AnswerMissing,
    Compacted,
    EtcdRefused,
    EtcdUnavailable,
    NotProposed,
    TokenStale,
    translate,
)
from souverix.etcdrpc import etcdrpc_pb2 as pb

QUIET_S = 3.0
"""Silence after which the client asks the member for a sign of life."""
HUNG_S = 3.0
"""Further silence after which the client gives up the member."""
CONNECT_TIMEOUT_S = 10.0
"""Time limit for one search for a member. The watch itself repeats the search without end."""

_log = logging.getLogger(__name__)


class _StreamBroken(Exception):
    """The stream ended, but the watch itself is still valid: connect again."""


async def watch(
    connection: Connection, key: bytes, range_end: bytes, start_revision: int
) -> AsyncGenerator[Sequence[pb.Event], None]:
    """Yield the changes of the range from `start_revision` on (0: from now), once and in order.

    The watch never ends; outages only cause a wait. Raises Compacted, AccessRefused, EtcdRefused.
    """
    state = _WatchState(key, range_end, start_revision)
    backoff = RetryBackoff()
    refusals = 0
    while True:
        metadata = connection.metadata
        try:
            member = await connection.member(time.monotonic() + CONNECT_TIMEOUT_S)
            stream = _Stream(member, metadata)
            try:
                await stream.write(state.create_request())
                while True:
                    events = state.take(await stream.read())
                    backoff.reset()
                    refusals = 0
                    if events:
                        yield events
            except (_StreamBroken, NotProposed, AnswerMissing):
                connection.mark_unhealthy(member)
            finally:
                stream.cancel()
        except EtcdUnavailable as error:
            _log.info("watch of %r interrupted: %s; retrying", key, error)
        except (TokenStale, AccessRefused) as refusal:
            # etcd refuses a stale token with the same message as a missing permission. A new login shows which it is.
            refusals += 1
            if refusals > 1:
                raise AccessRefused(str(refusal)) from refusal
            stale_token = dict(metadata).get("token")
            deadline_s = time.monotonic() + CONNECT_TIMEOUT_S
            await connection.renew_token(stale_token, refusal, refusals, deadline_s)
        await asyncio.sleep(backoff.next_s())


class _WatchState:
    """What one watch has delivered, and where it continues. Independent of the connection."""

    def __init__(self, key: bytes, range_end: bytes, start_revision: int) -> None:
        self._key, self._range_end = key, range_end
        self._next_revision = start_revision
        self._pending: list[pb.Event] = []

    def create_request(self) -> pb.WatchRequest:
        """Return the request that resumes the watch. Events of an incomplete revision will be sent again."""
        self._pending = []
        return pb.WatchRequest(
            create_request=pb.WatchCreateRequest(
                key=self._key,
                range_end=self._range_end,
                start_revision=self._next_revision,
                progress_notify=True,
                fragment=True,
            )
        )

    def take(self, reply: pb.WatchResponse) -> list[pb.Event]:
        """Return the events of the revisions that a reply completes. Raises Compacted, AccessRefused, _StreamBroken."""
        if reply.canceled:
            raise _cancellation_error(reply)
        if reply.created:
            # Fix the start of "from now" only once, so that a reconnect cannot skip changes.
            self._next_revision = self._next_revision or reply.header.revision + 1
            return []
        if not reply.events and not reply.fragment and not self._pending:
            is_requested = reply.watch_id < 0
            if not is_requested:
                self._next_revision = max(self._next_revision, reply.header.revision + 1)
            return []
        self._pending += reply.events
        if not self._pending:
            return []
        last = self._pending[-1].kv.mod_revision - (1 if reply.fragment else 0)
        complete = [event for event in self._pending if event.kv.mod_revision <= last]
        self._pending = self._pending[len(complete) :]
        fresh = [event for event in complete if event.kv.mod_revision >= self._next_revision]
        if fresh:
            self._next_revision = fresh[-1].kv.mod_revision + 1
        return fresh


def _cancellation_error(reply: pb.WatchResponse) -> Exception:
    if reply.compact_revision:
        return Compacted(reply.compact_revision)
    if "permission denied" in reply.cancel_reason or "auth" in reply.cancel_reason:
        return AccessRefused(reply.cancel_reason)
    if "required revision is a future revision" in reply.cancel_reason:
        return EtcdRefused(reply.cancel_reason)
    return _StreamBroken(reply.cancel_reason)


class _Stream:
    """One Watch call, with a limit on how long the member may be silent."""

    def __init__(self, member: Member, metadata: Metadata) -> None:
        self._call: Any = member.watch.Watch(metadata=metadata)

    async def write(self, request: pb.WatchRequest) -> None:
        try:
            await asyncio.wait_for(self._call.write(request), TRY_TIMEOUT_S)
        except (TimeoutError, asyncio.InvalidStateError) as error:
            raise _StreamBroken("the request was not taken") from error
        except aio.AioRpcError as error:
            raise translate(error) from error

    async def read(self) -> pb.WatchResponse:
        # Cancelling a read cancels the whole call, so the timeout must not cancel the read.
        reading = asyncio.ensure_future(self._call.read())
        try:
            done, _ = await asyncio.wait({reading}, timeout=QUIET_S)
            if not done:
                await self.write(pb.WatchRequest(progress_request=pb.WatchProgressRequest()))
                done, _ = await asyncio.wait({reading}, timeout=HUNG_S)
            if not done:
                raise _StreamBroken("the member is silent")
            if reading.cancelled():
                raise _StreamBroken("the channel was closed")
            reply: Any = reading.result()
        except aio.AioRpcError as error:
            raise translate(error) from error
        finally:
            reading.cancel()
        if reply is aio.EOF:
            raise _StreamBroken("the member ended the stream")
        answer: pb.WatchResponse = reply
        return answer

    def cancel(self) -> None:
        self._call.cancel()
