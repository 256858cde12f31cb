"""Detects and repairs forked event streams during a sync session.

`federation/sync/fork_search.py` contains the algorithm that finds where two copies of a stream diverge. This module
performs its I/O: it reads the log, exchanges frames with the peer, and commits the resulting truncations.
"""

import asyncio
import time
from collections.abc import Callable, Generator
from functools import partial
from typing import Any

from controller.errors.exceptions import DataRestricted
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from federation.errors import PeerError
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import Lane, StreamId
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from federation.sync import fork_search
from federation.sync.effects import Compare
from federation.sync.session import SyncSession
from federation.sync.settings import PeerRole
from federation.writes.repair import adopt, truncate
from souverix.internal.v1 import event_pb2, sync_pb2

#: Maximum number of concurrent searches in a session. A correct peer sends one request at a time.
MAX_OPEN_SEARCHES = 64


class StreamComparison:
    """Runs the fork searches of one session, whether initiated locally or by the peer."""

    def __init__(
        self, replica: Replica, journal: Journal, session: SyncSession, send: Callable[[sync_pb2.Frame], None]
    ) -> None:
        self._replica = replica
        self._journal = journal
        self._session = session
        self._send = send
        #: Keeps the peer's requests from occupying all of the replica's log read slots.
        self._read_lock = asyncio.Lock()
        self._open_searches = 0
        self._pending_response: asyncio.Future[sync_pb2.ForkFound | sync_pb2.BatchShown] | None = None

    async def compare(self, effect: Compare) -> bool:
        """Finds and repairs the forks in `effect`. Returns whether the session can continue.

        False means that the peer must truncate its streams, which closes the session. Raises `JournalError` if this
        replica restarts or the journal fails. Also raises `PeerError`, `LogError`, `InvalidWrite`.
        """
        peer = self._session.peer
        search = fork_search.compare(
            self._replica.state,
            self._replica.incarnation,
            peer,
            effect.positions,
            peer_is_parent=self._session.peer_role is PeerRole.PARENT,
            wall_ms=time.time_ns() // 1_000_000,
        )
        outcome: fork_search.ForkResult = await self._run_search(search)
        if outcome.lost_incarnation:
            await self._replica.handle_log_rollback(outcome.lost_incarnation, peer)
        if outcome.local_truncations:
            await self._journal.submit(
                lambda proposal: truncate(proposal, outcome.local_truncations, peer, outcome.adopted_offset)
            )
        if outcome.peer_truncations:
            request = sync_pb2.Truncate()
            for stream, last_sequence in outcome.peer_truncations.items():
                request.streams.add(stream=stream_to_message(stream), sequence=last_sequence)
            self._send(sync_pb2.Frame(truncate=request))
        self._session.withhold(outcome.withheld)
        return not outcome.peer_truncations

    async def handle_frame(self, frame: sync_pb2.Frame) -> None:
        """Handles a fork search request, response or truncation request from the peer.

        Raises `PeerError` if the peer is not allowed to send the frame, `DataRestricted` if it requests observations
        that a data policy withholds, and the same errors as `compare`.
        """
        state = self._replica.state
        if frame.HasField("find_fork"):
            fork = await self._run_search(fork_search.answer_find_fork(state, frame.find_fork))
            self._send(sync_pb2.Frame(fork_found=fork))
        elif frame.HasField("show_batch"):
            stream = stream_from_message(frame.show_batch.after.stream)
            self._check_data_policy(stream)
            if self._session.peer_role is PeerRole.CHILD and not self._session.scope.is_sent(stream):
                raise PeerError(f"stream {stream} is not shared with this child")
            batch_reply = await self._run_search(fork_search.answer_show_batch(state, frame.show_batch))
            self._send(sync_pb2.Frame(batch_shown=batch_reply))
        elif frame.HasField("truncate"):
            streams = await self._run_search(
                fork_search.plan_parent_truncations(state, frame.truncate)
                if self._session.peer_role is PeerRole.PARENT
                else fork_search.plan_child_truncations(state, self._session.peer, frame.truncate)
            )
            if not streams:
                # The peer is waiting for the truncation to close the session, so close it with an error instead.
                raise PeerError("the events to truncate are not in this log")
            await self._journal.submit(lambda proposal: truncate(proposal, streams, self._session.peer))
        elif self._pending_response is None or self._pending_response.done():
            raise PeerError("received a fork search response without a matching request")
        else:
            is_fork_found = frame.HasField("fork_found")
            self._pending_response.set_result(frame.fork_found if is_fork_found else frame.batch_shown)

    def _check_data_policy(self, stream: StreamId) -> None:
        if stream.lane is not Lane.TELEMETRY:
            return
        state, peer_domain = self._replica.state, self._session.peer_domain
        if restricted_by := restricting_domain(state, OBSERVATIONS, stream.domain, peer_domain):
            raise DataRestricted(
                f"observations from {stream.domain} are restricted to {restricted_by} by its data policy",
                domain=restricted_by,
            )

    async def _run_search(self, search: Generator[Any, Any, Any]) -> Any:
        """Runs a fork search generator to completion, serving its log reads, log writes and peer requests."""
        if self._open_searches >= MAX_OPEN_SEARCHES:
            raise PeerError(f"too many concurrent fork searches (limit {MAX_OPEN_SEARCHES})")
        self._open_searches += 1
        reply: Any = None
        try:
            while True:
                request = search.send(reply)
                if isinstance(request, int):
                    async with self._read_lock:
                        [reply] = await self._replica.read_commits(request, 1)
                    continue
                if isinstance(request, event_pb2.EventBatch):
                    adopt_peer_batch = partial(adopt, batch=request, peer=self._session.peer)
                    reply = (await self._journal.submit(adopt_peer_batch)).value
                    continue
                self._pending_response = asyncio.get_running_loop().create_future()
                if isinstance(request, sync_pb2.FindFork):
                    self._send(sync_pb2.Frame(find_fork=request))
                else:
                    self._send(sync_pb2.Frame(show_batch=request))
                reply = await self._pending_response
        except StopIteration as done:
            return done.value
        finally:
            self._open_searches -= 1
