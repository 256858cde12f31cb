"""Runs one sync session: sends its frames, submits received batches to the journal, and reads the log for the peer.

`federation/sync/session.py` decides what to send and when.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any, Protocol

from google.protobuf.message import DecodeError

from controller.content.owners import ContentClaim
from controller.errors.exceptions import AccessDenied, DataRestricted, JournalError
from controller.eventlog.errors import LogError, LogUnavailable
from controller.fleet.connectivity.peer_links import InSyncPeriod
from controller.fleet.connectivity.spectrum import AUTONOMOUS_AFTER_S
from controller.replica.journal import CommitResult, Journal
from controller.replica.replica import Replica
from controller.scheduling.tasks import cancel_and_wait
from controller.sync.downstream import DownstreamBatcher
from controller.sync.fork_repair import StreamComparison
from controller.sync.scheduler import MAX_INGESTING_FRAMES_PER_CHILD, TICK_S, SessionScheduler
from controller.telemetry.sessions import SessionTrace
from federation.errors import InvalidWrite, PeerError
from federation.events.aspects import DOMAIN_SPEC
from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.state.applied import AppliedCommit
from federation.sync.effects import Acknowledged, Close, Compare, Deliver, Effect, EndHolds, Ingest, Live, Send
from federation.sync.link.transport import PeerTooSlow
from federation.sync.name_claims import receive_on_link
from federation.sync.outbox import ReadLog
from federation.sync.pacing import has_bulk_writes_from_subtree, has_only_reports, is_routine_upstream
from federation.sync.replay import ReplayProgress
from federation.sync.session import SyncSession
from federation.sync.settings import PeerRole
from federation.writes.backlog_holds import end_holds, start_holds
from federation.writes.batch_verification import BatchVerifier
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.tasks import spawn
from souverix.transport.path import MAX_SILENCE_S
from souverix.v1.replica_pb2 import ReplicaAddresses

_log = logging.getLogger(__name__)


#: Page size for log reads. It spans four frames, so that reading overlaps with sending.
READ_BYTES = 1024 * 1024

#: Page size if the peer needs only a few commits that are far apart.
SPARSE_READ_BYTES = 16 * 1024

#: Reconnect delay after a fork repair, which gives the repaired side time to replay its log.
REPAIR_RECONNECT_DELAY_MS = 1_000

#: The frame types used to find and repair a stream fork.
FORK_REPAIR_FRAMES = frozenset({"find_fork", "fork_found", "truncate", "show_batch", "batch_shown"})

#: Maximum number of event frames from a child that are not committed yet. Flow control does not limit them, because
#: pruned events cost no credit.
MAX_PENDING_FRAMES = 4096

#: Number of `durability_wait` frames per tick after which the end of a wait is announced only at the next tick.
#: Otherwise, a child could fill the link to the parent by starting and ending waits.
MAX_WAIT_FRAMES_PER_TICK = 16

#: How long a peer may have an uninterrupted backlog before its data is shown as last known.
MAX_BACKLOG_S = 60.0

#: Retry delay while the log is unavailable.
RETRY_S = 0.5

#: Grace period, in addition to the round-trip time, for the peer to receive a goodbye frame and close its side. Closing
#: a session can take this long.
GOODBYE_TIMEOUT_S = 1.0


class SessionListener(Protocol):
    """Callbacks for session events, implemented by `links.Links`."""

    scheduler: SessionScheduler

    def on_session_started(self, driver: SessionDriver) -> None:
        """Called when the handshake is complete and the session starts exchanging events."""

    def on_session_changed(self) -> None:
        """Called when a session has caught up, stalled, recovered from a stall, or stopped exchanging events."""

    def on_in_sync_period_ended(self, peer: str, period: InSyncPeriod) -> None:
        """Called when a session that was in sync has stalled."""

    def on_acknowledgement(self, driver: SessionDriver, domain: str, positions: Mapping[StreamId, int]) -> None:
        """Called when the peer acknowledges that `positions` are durable at `domain`."""

    def on_frame(self, driver: SessionDriver, frame: sync_pb2.Frame) -> None:
        """Called for each received frame that is not part of event replication."""

    def on_batches_received(self, driver: SessionDriver, batches: Sequence[event_pb2.EventBatch]) -> None:
        """Called before received event batches are committed."""

    async def audit_denial(self, driver: SessionDriver, frame: str, error: AccessDenied) -> None:
        """Records that a peer's request of type `frame` was denied."""


class SessionDriver:
    """Runs a sync session over a gRPC stream."""

    def __init__(
        self,
        replica: Replica,
        journal: Journal,
        session: SyncSession,
        listener: SessionListener,
        address: str,
        certificate: str = "",
    ) -> None:
        self.session = session
        self.address = address
        #: In a session with the parent, called with the advertised addresses of the parent's replicas.
        self.on_replicas: Callable[[ReplicaAddresses], None] = lambda addresses: None
        #: Fingerprint of the certificate that the child presented; empty without TLS.
        self.certificate = certificate
        self.last_seen_ms = 0
        #: When the last frame arrived from a peer that had no backlog and was not stalled, in monotonic seconds.
        self.last_current_s: float | None = None
        #: Why this open session does not keep the peer's data current, or empty if it does.
        self.stall = ""
        #: The period during which the peer had nothing left to send, or None until its backlog has arrived.
        self.in_sync_period: InSyncPeriod | None = None
        self._first_frame_s: float | None = None
        #: Set when the session starts exchanging events.
        self.live = asyncio.Event()
        self.closed: Close | None = None
        #: Set for a session with a child.
        self.downstream: DownstreamBatcher | None = None
        #: The monotonic time before which the session needs no tick.
        self.next_tick_ms = 0
        self._may_have_frames = asyncio.Event()
        self._replica = replica
        self._journal = journal
        self._links = listener
        self._scheduler = listener.scheduler
        self._verifier = BatchVerifier(replica.state)
        self._comparison = StreamComparison(replica, journal, session, self._enqueue)
        #: Streams with a batch that was not accepted. This session cannot accept any later batches in them.
        self._quarantined_streams: set[StreamId] = set()
        #: The quarantined streams that can resume once their blocked events have been applied.
        self._blocked_streams: set[StreamId] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._ended = asyncio.Event()
        self._wake_scheduled = False
        self._tree_changed = False
        self._is_routine = True
        self._unpaced_until_s = 0.0
        #: On the link to the parent, the offset of the last commit with a bulk write from this subtree. None once the
        #: parent has acknowledged everything.
        self._last_bulk_offset: int | None = None
        #: Exists while `deliver_bulk_writes` waits.
        self._bulk_writes_delivered: asyncio.Event | None = None
        self._is_wait_announced = False
        self._wait_frames_since_tick = 0
        self._pending_frame_count = 0
        self._ingest_slots = asyncio.Semaphore(MAX_INGESTING_FRAMES_PER_CHILD)
        self._trace = SessionTrace(replica.telemetry)

    async def run(self, incoming_frames: AsyncIterator[sync_pb2.Frame]) -> Close:
        """Runs the session until either side closes it, and returns the reason."""
        with self._scheduler.schedule(self):
            self._execute(self.session.on_open(monotonic_ms(), self._read_clock()))
            receive_task = self.start_task(self._receive(incoming_frames))
            try:
                await self._ended.wait()
                # Wait for the peer to close, because cancelling a read cancels the RPC and drops unsent frames.
                await asyncio.wait({receive_task}, timeout=self.compute_link_timeout_s(GOODBYE_TIMEOUT_S))
            finally:
                self._trace.end()
                await cancel_and_wait(*self._tasks)
        return self.closed or Close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, "the connection was lost")

    async def next_frame(self) -> sync_pb2.Frame | None:
        """Waits for the next outgoing frame. Returns None once the session is closed and drained."""
        while (frame := self.session.transport.next_frame(monotonic_ms())) is None:
            if self._ended.is_set():
                return None
            self._may_have_frames.clear()
            await self._may_have_frames.wait()
        return frame

    def compute_link_timeout_s(self, work_s: float, size_bytes: int = 0) -> float:
        """Returns a timeout of `work_s` plus the estimated time to transfer `size_bytes` over this link."""
        return work_s + min(self.session.transport.path.transfer_s(size_bytes), MAX_SILENCE_S)

    @property
    def is_child(self) -> bool:
        """Whether the peer is a child of this controller."""
        return self.session.peer_role is PeerRole.CHILD

    @property
    def is_idle(self) -> bool:
        """Whether the peer is up to date, apart from changes batched until the next tick or downstream interval."""
        return self._is_routine and self.session.is_idle

    @property
    def peer_clock_ms(self) -> int | None:
        """The peer's estimated time in Unix milliseconds, assuming the smallest possible skew, or None if unknown."""
        return self.session.heartbeats.peer_clock_ms(monotonic_ms(), wall_ms())

    @property
    def last_in_sync_wall_ms(self) -> int | None:
        """When both sides were last in sync, in Unix milliseconds, or None if they have not been yet."""
        in_sync_ms = self.session.last_in_sync_ms
        return None if in_sync_ms is None else wall_ms() - (monotonic_ms() - in_sync_ms)

    def measure_replay(self) -> ReplayProgress | None:
        """Returns the progress of the child's replay, or None if there is none.

        Events that were written during the replay follow the backlog. The replay lasts until they have arrived too, so
        that the link does not appear to fail just before it becomes live.
        """
        progress = self.session.measure_replay(monotonic_ms())
        if progress is None or progress.replayed_events < progress.total_events:
            return progress
        is_catching_up = self.in_sync_period is None and not self.session.heartbeats.is_peer_stalled
        return progress if is_catching_up else None

    @property
    def status(self) -> tuple[float | None, str]:
        """The monotonic time since which the session has been in sync, or None, and why it has stalled, or ""."""
        return self.in_sync_period.since_s if self.in_sync_period else None, self.stall

    def inherit_in_sync_period(self, previous_driver: SessionDriver) -> None:
        """Copies the in-sync period from the session that this one replaces, if both have the same peer replica."""
        if previous_driver.session.peer_replica == self.session.peer_replica:
            self.in_sync_period = previous_driver.in_sync_period

    def send(self, frame: sync_pb2.Frame) -> None:
        """Sends a frame that is not part of event replication."""
        self._enqueue(frame)

    def advertise(self, addresses: ReplicaAddresses | None) -> None:
        """Sends this controller's replica addresses to the child, if they are known."""
        if addresses is not None:
            self._enqueue(sync_pb2.Frame(replicas=addresses))

    def flush(self, duration_s: float = 0.0) -> None:
        """Sends all deferred changes to the child now, and suspends batching for `duration_s` seconds."""
        if self.downstream is not None:
            self.downstream.flush(duration_s)
            self._is_routine = False
            self._schedule_wake()

    def stop_pacing(self, duration_s: float) -> None:
        """Sends all batched events now, and suspends batching for `duration_s` seconds."""
        self._unpaced_until_s = max(self._unpaced_until_s, time.monotonic() + duration_s)
        self._is_routine = False
        self._schedule_wake()

    async def deliver_bulk_writes(self) -> None:
        """Sends the bulk writes that are batched for the parent, and waits briefly until it has stored them."""
        if self._last_bulk_offset is not None and self.session.is_batching(self._last_bulk_offset):
            self._release_bulk_writes()
        if (delivered := self._bulk_writes_delivered) is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TICK_S):
                    await delivered.wait()
            if self._bulk_writes_delivered is delivered:
                self._bulk_writes_delivered = None

    @property
    def has_undelivered_bulk_writes(self) -> bool:
        """Whether this open session may have bulk writes that the parent has not acknowledged."""
        return self._last_bulk_offset is not None and self.live.is_set() and not self._ended.is_set()

    async def drain_bulk_writes(self) -> None:
        """Like `deliver_bulk_writes`, but also waits for the writes in flight, which closing the link would drop."""
        if self.has_undelivered_bulk_writes:
            self._release_bulk_writes()
            await self.deliver_bulk_writes()

    def _release_bulk_writes(self) -> None:
        self._bulk_writes_delivered = self._bulk_writes_delivered or asyncio.Event()
        self.stop_pacing(0.0)

    def announce_waiters(self) -> None:
        """Tells the parent whether callers are waiting for acknowledgements. If so, sends all batched events now."""
        has_waiters = self._replica.durability.has_waiters
        self.next_tick_ms = 0
        may_send = has_waiters or self._wait_frames_since_tick < MAX_WAIT_FRAMES_PER_TICK
        if may_send and has_waiters != self._is_wait_announced:
            self._is_wait_announced = has_waiters
            self._wait_frames_since_tick += 1
            self.send(sync_pb2.Frame(durability_wait={"active": has_waiters}))
        if has_waiters:
            self._schedule_wake()

    def request_flush(self) -> None:
        """Asks the parent to send its batched changes now. The parent is considered out of sync until it has
        done so.
        """
        if self.live.is_set() and self.session.peer_hello.batches_changes:
            self.session.peer_in_sync = False
            self.send(sync_pb2.Frame(flush={}))

    def forward_acknowledgement(self, domain: str, positions: Mapping[StreamId, int]) -> None:
        """Forwards an ancestor's durability acknowledgement to the child."""
        self._execute(self.session.forward_upstream_ack(domain, positions, monotonic_ms()))

    def on_chunk_resolved(self, chunk: ContentClaim) -> None:
        """Notifies the session that a chunk is stored or lost, so events that reference it can be acknowledged."""
        self._execute(self.session.on_chunk_resolved(chunk, monotonic_ms()))

    def set_fetching(self, is_fetching: bool) -> None:
        """Keeps the session open during an SBOM transfer, even if it would normally close once in sync."""
        self.session.is_fetching = is_fetching
        self._announce_in_sync()

    def on_chunk_scan_complete(self) -> None:
        """Notifies the session that previously received telemetry has been scanned for missing chunks."""
        self._execute(self.session.on_blobs_checked(monotonic_ms()))

    def close(self, reason: int, message: str, retry_after_ms: int = 0) -> None:
        """Closes the session and sends the reason to the peer."""
        self._execute(self.session.close(reason, message, retry_after_ms))
        self._mark_closed()

    def _execute(self, effects: Iterable[Effect]) -> None:
        """Performs the I/O actions that the session state machine has requested."""
        for effect in effects:
            self.next_tick_ms = 0
            if isinstance(effect, Send):
                self._enqueue(effect.frame, is_backlog=effect.is_backlog)
            elif isinstance(effect, ReadLog):
                self.start_task(self._read(effect))
            elif isinstance(effect, Ingest):
                self._start_ingest(effect)
            elif isinstance(effect, EndHolds):
                self.start_task(self._end_holds())
            elif isinstance(effect, Acknowledged):
                self._links.on_acknowledgement(self, effect.domain, effect.positions)
                if self._last_bulk_offset is not None and self.session.is_in_sync:
                    self._last_bulk_offset = None
                self._announce_in_sync()
            elif isinstance(effect, Compare):
                self.start_task(self._compare(effect))
            elif isinstance(effect, Deliver):
                if effect.frame.WhichOneof("kind") in FORK_REPAIR_FRAMES:
                    self.start_task(self._on_compare_frame(effect.frame))
                elif effect.frame.HasField("flush"):
                    self.flush()
                elif effect.frame.HasField("replicas"):
                    self.on_replicas(effect.frame.replicas)
                else:
                    self._links.on_frame(self, effect.frame)
            elif isinstance(effect, Live):
                self.live.set()
                if self.is_child:
                    self._scheduler.narrow(self, self.session.peer_domain)
                self._links.on_session_started(self)
                self._schedule_wake()
            else:
                self.closed = effect
                self._mark_closed()
        self._trace.update_phase(self.session)
        if self._bulk_writes_delivered is not None and self.is_idle:
            self._bulk_writes_delivered.set()
            self._bulk_writes_delivered = None

    def _enqueue(self, frame: sync_pb2.Frame, *, is_backlog: bool = False) -> None:
        self._may_have_frames.set()
        try:
            self.session.transport.put(frame, is_backlog=is_backlog)
        except PeerTooSlow as error:
            # Skip the goodbye frame, because it would queue behind all other frames.
            self.session.close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, str(error))
            self.closed = Close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, str(error))
            self._mark_closed()

    async def _receive(self, incoming_frames: AsyncIterator[sync_pb2.Frame]) -> None:
        """Receives frames until the peer closes its side of the stream."""
        message = "the connection was lost"
        try:
            async for frame in incoming_frames:
                if self.is_child:
                    await self._replica.nodes.rpc_priority.wait()
                await self._scheduler.turns.wait()
                self.last_seen_ms = wall_ms()
                self._execute(self.session.on_frame(frame, monotonic_ms(), self._read_clock()))
                self._update_in_sync_period(time.monotonic())
                if self.session.transport.has_output:
                    self._may_have_frames.set()
        except OSError as error:
            message = str(error)
        except DecodeError as error:
            self.close(sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR, f"malformed frame: {error}")
        self.close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, message)

    def _update_in_sync_period(self, now_s: float) -> None:
        if self._first_frame_s is None:
            self._first_frame_s = now_s
        heartbeats = self.session.heartbeats
        has_backlog = heartbeats.peer_has_backlog and not self.session.peer_in_sync
        previous_status = self.status
        self.stall = ""
        if heartbeats.is_peer_stalled:
            self.stall = "the peer cannot record node reports, or has exhausted its quota"
        elif not has_backlog:
            self.last_current_s = now_s
        elif now_s - (self.last_current_s or self._first_frame_s) >= MAX_BACKLOG_S:
            self.stall = f"the peer has had a backlog for more than {MAX_BACKLOG_S:g} s"
        if self.stall:
            if self.in_sync_period is not None:
                self._links.on_in_sync_period_ended(self.session.peer, self.in_sync_period)
            self.in_sync_period = None
        elif self.session.peer_in_sync:
            self.in_sync_period = InSyncPeriod(self.in_sync_period.since_s if self.in_sync_period else now_s, now_s)
        elif self.in_sync_period is None and now_s - self._first_frame_s >= AUTONOMOUS_AFTER_S and not has_backlog:
            # A busy link always has events in flight, so treat it as in sync once the peer has no backlog.
            self.in_sync_period = InSyncPeriod(now_s, now_s)
        if self.status != previous_status:
            self._links.on_session_changed()

    def start_tick(self) -> None:
        """Starts a task that runs the session's timers once."""
        self.start_task(self._tick())

    async def _tick(self) -> None:
        self._wait_frames_since_tick = 0
        if self._is_wait_announced:
            self.announce_waiters()
        now_ms, clock = monotonic_ms(), self._read_clock()
        self._execute(self.session.tick(now_ms, clock))
        self._execute(self.session.announce_in_sync(now_ms, clock))
        self.next_tick_ms = self.session.next_tick_ms

    async def _read(self, read_request: ReadLog) -> None:
        max_bytes = SPARSE_READ_BYTES if read_request.is_sparse else READ_BYTES
        try:
            commits = await self._replica.read_commits(
                read_request.first_offset, max_bytes, control_only=read_request.control_only
            )
        except LogError as error:
            self._fail(f"failed to read the event log: {error}")
            return
        if not commits:
            self._fail(f"the log is missing commit {read_request.first_offset}")
            return
        await self._scheduler.turns.wait()
        self._execute(self.session.on_log_read(commits, monotonic_ms()))
        self._announce_in_sync()

    def _start_ingest(self, effect: Ingest) -> None:
        """Ingests a frame. Frames from children queue for a slot, so they cannot delay frames from the parent."""
        if not self.is_child:
            self.start_task(self._ingest(effect))
        elif self._pending_frame_count < MAX_PENDING_FRAMES:
            self._pending_frame_count += 1
            self.start_task(self._queue_ingest(effect))
        elif self.closed is None:
            self._fail(f"too many frames are waiting to be committed (limit {MAX_PENDING_FRAMES})")

    async def _end_holds(self) -> None:
        try:
            await self._commit(lambda proposal: end_holds(proposal, self.session.held_links))
        except (JournalError, LogError) as error:
            self._fail(f"failed to end the backlog holds: {error}")

    async def _queue_ingest(self, effect: Ingest) -> None:
        async with self._ingest_slots, self._scheduler.ingest_slots:
            await self._replica.store.wait_for_writer()
            await self._ingest(effect)
        self._pending_frame_count -= 1

    async def _ingest(self, effect: Ingest) -> None:
        """Commits received batches and acknowledges them once they are durable.

        A sequence gap closes the session, so that the next handshake exchanges positions again.
        """
        scope = self.session.scope
        self._links.on_batches_received(
            self,
            [received_batch for received_batch in effect.batches if scope.is_unambiguous(received_batch.stream.domain)],
        )
        verified_batches = [self._verifier.verify_batch(batch) for batch in effect.batches]

        def receive(proposal: Proposal) -> list[ReceiveResult]:
            results = [
                receive_on_link(proposal, scope, checked_batch.batch, checked_batch)
                for checked_batch in verified_batches
            ]
            start_holds(proposal, effect.holds)
            return results

        try:
            with self._trace.ingest(effect.batches, effect.size) as span:
                commit_result = await self._commit(receive, span.context)
        except (JournalError, LogError, InvalidWrite) as error:
            self._fail(f"failed to commit received events: {error}")
            return
        streams = [stream_from_message(batch.stream) for batch in effect.batches]
        for stream, batch, result in zip(streams, effect.batches, commit_result.value, strict=True):
            if result not in (ReceiveResult.ACCEPTED, ReceiveResult.DUPLICATE, ReceiveResult.GAP):
                self._quarantined_streams.add(stream)
                if result is ReceiveResult.NO_SPACE:
                    self._blocked_streams.add(stream)
                elif result is ReceiveResult.KEY_AWAITED:
                    self.session.await_key(batch)
                    self._schedule_wake()
            elif result is ReceiveResult.GAP and stream not in self._quarantined_streams:
                self._fail("gap in the received events; reconnecting to compare stream positions")
                return
        self._execute(self.session.on_ingested(streams, effect.size, monotonic_ms()))

    async def _commit[T](self, draft: Callable[[Proposal], T], traceparent: str = "") -> CommitResult[T]:
        """Submits a draft to the journal, retrying while the log is unavailable. Other journal errors propagate.

        The session stays open during the outage, so that it can still carry local events and forwarded requests.
        """
        while True:
            try:
                return await self._journal.submit(draft, traceparent)
            except LogUnavailable as error:
                log_fields = {"peer": self.session.peer, "error": str(error)}
                _log.warning("sync paused: event log unavailable", extra=log_fields)
                await asyncio.sleep(RETRY_S)

    async def _compare(self, effect: Compare) -> None:
        """Repairs forked streams, and resumes the session if possible."""
        try:
            may_continue = await self._comparison.compare(effect)
        except (PeerError, JournalError, LogError, InvalidWrite) as error:
            self._fail(f"failed to compare streams: {error}", REPAIR_RECONNECT_DELAY_MS)
            return
        if may_continue:
            self._execute(self.session.on_compared(monotonic_ms(), self._read_clock()))
            self._announce_in_sync()

    async def _on_compare_frame(self, frame: sync_pb2.Frame) -> None:
        try:
            await self._comparison.handle_frame(frame)
        except DataRestricted as error:
            await self._links.audit_denial(self, "ShowBatch", error)
            self._fail(str(error))
        except (PeerError, JournalError, LogError, InvalidWrite) as error:
            self._fail(f"failed to compare streams: {error}", REPAIR_RECONNECT_DELAY_MS)

    def on_commit(self, applied_commit: AppliedCommit) -> None:
        """Wakes the session for a commit that may concern the peer."""
        # A domain spec includes the data policy, which determines whether observations are sent.
        if applied_commit.authority_changed or applied_commit.select_keys(DOMAIN_SPEC):
            self._tree_changed = True
        self._is_routine = self._is_routine and self._may_delay(applied_commit)
        own_domain = self.session.scope.own_domain
        if not self.is_child and has_bulk_writes_from_subtree(self._replica.state, own_domain, applied_commit):
            self._last_bulk_offset = applied_commit.offset
        if applied_commit.holds_changed or applied_commit.authority_changed:
            self.session.inherit_holds()
        if self.downstream is not None:
            self.downstream.on_commit(applied_commit)
        self._schedule_wake()

    def _may_delay(self, applied_commit: AppliedCommit) -> bool:
        if self.is_child:
            return has_only_reports(applied_commit)
        return is_routine_upstream(self._replica.state, self.session.scope.own_domain, applied_commit)

    def _is_pacing_suspended(self) -> bool:
        is_awaited = not self.is_child and self._replica.durability.has_waiters
        return is_awaited or time.monotonic() < self._unpaced_until_s

    def _schedule_wake(self) -> None:
        """Wakes the session once for all commits that arrive before its turn."""
        if not self._wake_scheduled:
            self._wake_scheduled = True
            self.start_task(self._wake())

    async def _wake(self) -> None:
        """Notifies the session of the commits applied since the last wake-up."""
        if self.is_child:
            await self._scheduler.turns.wait()
        self._wake_scheduled = False
        self.next_tick_ms = 0
        tree_changed, self._tree_changed = self._tree_changed, False
        is_routine, self._is_routine = self._is_routine, True
        is_routine = is_routine and not self._is_pacing_suspended()
        if self._blocked_streams and not self._blocked_streams <= self._replica.state.blocked:
            self._fail("blocked streams can resume; reconnecting to compare stream positions")
            return
        self._execute(self.session.on_commit(monotonic_ms(), tree_changed=tree_changed, is_routine=is_routine))
        self._announce_in_sync()

    def _announce_in_sync(self) -> None:
        self._execute(self.session.announce_in_sync(monotonic_ms(), self._read_clock()))

    def _fail(self, message: str, retry_after_ms: int = 0) -> None:
        _log.info("closing sync session", extra={"peer": self.session.peer, "reason": message})
        self.close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, message, retry_after_ms)

    def _mark_closed(self) -> None:
        if not self._ended.is_set():
            self._ended.set()
            self._links.on_session_changed()
            self.session.transport.close()
            self._may_have_frames.set()

    def _read_clock(self) -> int:
        """Returns the HLC timestamp to send to the peer. Children follow this clock, and the parent checks it."""
        now_ms = self._replica.steady_clock.raw_ms() if self.is_child else wall_ms()
        return self._journal.clock.read(now_ms)

    def start_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs `work` until the session ends. If `work` fails, the session ends."""
        task = spawn(work, on_failure=self.abort)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def abort(self, error: Exception) -> None:
        """Ends the session because one of its tasks raised `error`. The next session repeats the unfinished work."""
        self._fail(f"the session failed: {type(error).__name__}")


def monotonic_ms() -> int:
    """Returns monotonic time in milliseconds. Sessions use it so that wall clock jumps cannot time them out."""
    return time.monotonic_ns() // 1_000_000


def wall_ms() -> int:
    """Returns the local wall clock time in Unix milliseconds."""
    return time.time_ns() // 1_000_000
