"""The state machine for one sync session between two controllers.

The session controls frame order, flow control, acknowledgements and shutdown. It does no I/O: each input method returns
effects (`federation.sync.effects`), which the driver carries out before reporting the results.

Both sides send a hello, compare one digest per domain, and exchange stream positions where the digests differ. Each
side then sends the events that the other is missing. Received events are proposed to the log. Once they are durable,
they are acknowledged and their credit is returned. Progress depends only on stream positions, so a new session can
resume from any replica and over any connection.
"""

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence

from federation.errors import InvalidWrite, PeerError
from federation.events.clock import hlc_to_ms
from federation.events.codec import stream_from_message
from federation.events.identifiers import Identity, Lane, StreamId
from federation.state.backlog_holds import BacklogHolds, holds_from_message
from federation.state.recovery import Action, RecoveryStatus
from federation.state.state import FederationState
from federation.sync.acknowledgement import Acknowledgements
from federation.sync.backlog_holds import HoldAnnouncer
from federation.sync.child_limits import ChildThrottle
from federation.sync.comparison import LogComparison
from federation.sync.credit import FlowControl
from federation.sync.divergence import DivergenceTracker, find_suspect_positions
from federation.sync.effects import (
    Acknowledged,
    Close,
    Compare,
    Deliver,
    Effect,
    EndHolds,
    Ingest,
    Live,
    Send,
    send_effects,
)
from federation.sync.fork_search import PeerPosition
from federation.sync.handshake import build_hello, check_hello, close_if_retired
from federation.sync.intake import MAX_STREAMS, Inbox, IntakeLimiter, ReplaySlot, parse_throttles, throttled_lanes
from federation.sync.lag import SyncDebt
from federation.sync.link.heartbeats import Heartbeats
from federation.sync.link.transport import Transport
from federation.sync.link_scope import LinkScope
from federation.sync.outbox import Outbox, ReadLog
from federation.sync.pacing import Pacer
from federation.sync.phases import ALLOWED_FRAMES, TRANSITIONS, SyncPhase, SyncTrigger
from federation.sync.replay import ReplayMeter, ReplayProgress
from federation.sync.settings import PeerRole, SyncSessionSettings
from federation.sync.verification import LinkVerification, PeerVerification
from souverix.internal.v1 import event_pb2, records_pb2, sync_pb2

#: How long to expect more control events after one is written. Operators and rollouts usually write several.
CONTROL_LIVE_MS = 1_000

#: Frames that are handled immediately during a fork search. All others are buffered.
HANDLED_WHILE_COMPARING = frozenset({"heartbeat", "find_fork", "fork_found", "truncate", "show_batch", "batch_shown"})

#: Maximum size of the frames buffered during a fork search. It covers the peer's credit plus other frames.
MAX_BUFFERED_BYTES = 32 * 1024 * 1024

#: Maximum bytes of events deferred behind control events. The single parent link gets about 100,000 events. Child links
#: get much less, because there may be hundreds of them.
MAX_DEFERRED_BYTES = {PeerRole.PARENT: 32 * 1024 * 1024, PeerRole.CHILD: 1024 * 1024}


class SyncSession:
    """One side of a sync session.

    Input methods return the effects to carry out, in order. `now_ms` is monotonic time, and `clock` is the current HLC
    timestamp. `get_verification` returns the state verdicts about a peer, by its ID. Without it, the session only
    replicates events.
    """

    def __init__(
        self,
        state: FederationState,
        settings: SyncSessionSettings,
        get_verification: Callable[[str], PeerVerification] | None = None,
    ) -> None:
        self.phase = SyncPhase.HANDSHAKE
        self.peer = ""
        self.peer_domain = ""
        self.peer_replica = ""
        self.peer_hello = sync_pb2.Hello()
        self.peer_in_sync = False
        #: The holds that the parent has announced for the events that follow.
        self._announced_holds: BacklogHolds = ()
        #: Set by the driver while it is fetching an SBOM, which keeps this side from reporting that it is in sync.
        self.is_fetching = False
        #: The data categories that the parent is currently throttling.
        self.throttles: tuple[ChildThrottle, ...] = ()
        #: The driver queues outgoing frames here, and polls it for data to write to the connection.
        self.transport = Transport(settings.get_peer_path)
        self.heartbeats = Heartbeats(self.transport, settings.heartbeat_ms, settings.peer_heartbeat_ms)
        self._pacer = Pacer(settings.should_defer)
        self.last_in_sync_ms: int | None = None
        self._state = state
        self._settings = settings
        #: Determines which streams are replicated on this link.
        self.scope = LinkScope(state, settings.domain, settings.controller, settings.peer_role)
        self._intake = IntakeLimiter(state, self.scope, settings.get_budget)
        self._comparison = LogComparison(self.scope.get_shared_streams)
        self._outbox = Outbox(
            state,
            self._is_sent_now,
            0,
            MAX_DEFERRED_BYTES[settings.peer_role],
            self.transport,
            self.scope.get_branch,
            self.scope.needs_arrival_times,
        )
        #: Set in a session with a child, once events are streaming.
        self._hold_announcer: HoldAnnouncer | None = None
        self._pending_read: ReadLog | None = None
        self._credit = FlowControl()
        #: Until this time, the backlog is sent in small parts because more control events are expected.
        self._control_live_until_ms = 0
        self._replay = ReplaySlot(None, "", 0, 0)
        self._replay_meter = ReplayMeter()
        self._inbox = Inbox(self.scope)
        self._acknowledgements = Acknowledgements(
            state, settings.domain, self.scope, self._outbox, stores_blobs=settings.stores_blobs
        )
        self._divergence = DivergenceTracker(self.scope)
        #: Frames buffered during a fork search, or None if no search is running.
        self._buffered_frames: list[sync_pb2.Frame] | None = None
        self._buffered_bytes = 0
        self._get_verification = get_verification
        self._verification: LinkVerification | None = None
        #: The suspect positions that were compared at the start of this session.
        self._suspects: set[PeerPosition] = set()
        self._announced_in_sync = False

    @property
    def peer_role(self) -> PeerRole:
        """The peer's role as seen from this controller."""
        return self._settings.peer_role

    # Inputs.

    def on_open(self, now_ms: int, hlc_timestamp: int) -> list[Effect]:
        """Starts the session on a new connection. The child sends the first hello."""
        self.heartbeats.start(now_ms)
        if self._settings.peer_role is PeerRole.PARENT:
            return [self._build_hello(next(iter(self._settings.peers)), now_ms, hlc_timestamp)]
        return []

    def on_frame(self, frame: sync_pb2.Frame, now_ms: int, hlc_timestamp: int) -> list[Effect]:
        """Handles an incoming frame. A frame that is not allowed in the current phase closes the session."""
        if self.phase is SyncPhase.CLOSED:
            return []
        self.heartbeats.record_activity(now_ms)
        if not (self.transport.is_open and frame.HasField("packet")):
            return self._process_frame(frame, now_ms, hlc_timestamp)
        try:
            frames = self.transport.unpack(frame.packet, now_ms)
        except PeerError as error:
            return self._protocol_error(str(error))
        return [effect for inner_frame in frames for effect in self._process_frame(inner_frame, now_ms, hlc_timestamp)]

    def _process_frame(self, frame: sync_pb2.Frame, now_ms: int, hlc_timestamp: int) -> list[Effect]:
        if self.phase is SyncPhase.CLOSED:
            return []
        kind = frame.WhichOneof("kind") or "none"
        if kind == "goodbye":
            self._transition(SyncTrigger.CLOSED_BY_PEER)
            goodbye = frame.goodbye
            return [Close(goodbye.reason, f"closed by the peer: {goodbye.message}", goodbye.retry_after_ms)]
        if kind not in ALLOWED_FRAMES[self.phase]:
            return self._protocol_error(f"unexpected frame {kind} in phase {self.phase.value}")
        if self._buffered_frames is not None and kind not in HANDLED_WHILE_COMPARING:
            self._buffered_frames.append(frame)
            self._buffered_bytes += frame.ByteSize()
            if self._buffered_bytes > MAX_BUFFERED_BYTES:
                return self._protocol_error("the peer sent too much data while the logs were being compared")
            return []
        try:
            return self._handle(kind, frame, now_ms, hlc_timestamp)
        except (PeerError, InvalidWrite) as error:
            return self._protocol_error(str(error))

    def on_log_read(self, commits: Sequence[event_pb2.Commit], now_ms: int) -> list[Effect]:
        """Handles the commits that a `ReadLog` effect requested."""
        read_request, self._pending_read = self._pending_read, None
        if read_request is None or self.phase is not SyncPhase.SYNCING:
            return []
        if self._outbox.add_commits(read_request, commits):
            self._control_live_until_ms = now_ms + CONTROL_LIVE_MS
        return self._pump(now_ms)

    def on_commit(self, now_ms: int, *, tree_changed: bool = False, is_routine: bool = False) -> list[Effect]:
        """Handles new local commits. With `is_routine`, sending may be delayed until the next tick."""
        if tree_changed and self.scope.is_retired and (rejection := close_if_retired(self._state, self.peer_domain)):
            return self.close(rejection.reason, rejection.message)
        if self.phase is not SyncPhase.SYNCING:
            return []
        if self._divergence.needs_new_comparison(tree_changed=tree_changed) or (
            tree_changed and self._acknowledgements.has_expired_collision
        ):
            message = "received new keys, domains or revocations; reconnecting to compare positions again"
            return self.close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, message)
        if self.scope.postponed_streams and not RecoveryStatus(
            self._state, Identity(self._settings.controller, self._settings.domain, self._settings.incarnation)
        ).forbids(Action.ACCEPT_PRUNED_HISTORY):
            message = "the recovery has ended; reconnecting to receive pruned history"
            return self.close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, message)
        if tree_changed:
            self._outbox.reposition()
        if is_routine and self._settings.keep_open:
            self._pacer.on_routine_commit(self._state.next_offset, now_ms)
        else:
            self._outbox.routine_from = self._state.next_offset
            self._pacer.release(self._state.next_offset)
        return self._pump(now_ms)

    def inherit_holds(self) -> None:
        """Passes this controller's backlog holds on to a child. See `HoldAnnouncer.inherit_holds`."""
        if self._hold_announcer is not None:
            self._hold_announcer.inherit_holds()

    def on_compared(self, now_ms: int, hlc_timestamp: int) -> list[Effect]:
        """Starts streaming after a `Compare` effect found no forks, and processes the buffered frames."""
        frames, self._buffered_frames = self._buffered_frames or [], None
        if self.phase is not SyncPhase.SYNCING:
            return []
        effects = self._start_streaming(now_ms)
        for frame in frames:
            effects.extend(self._process_frame(frame, now_ms, hlc_timestamp))
        return effects

    def on_ingested(self, streams: Collection[StreamId], size_bytes: int, now_ms: int) -> list[Effect]:
        """Acknowledges the batches of a completed `Ingest` effect, and returns their credit to the peer."""
        if self.phase is SyncPhase.CLOSED:
            return []
        self._divergence.record_ingested(streams)
        self._credit.grant(size_bytes)
        credit = self._intake.build_credit_frame(size_bytes, now_ms)
        return send_effects([*self._acknowledgements.build_ack_frames(streams), credit])

    def await_key(self, batch: event_pb2.EventBatch) -> None:
        """Restarts the session once an unstored batch has its key or a decision, so that the peer resends it."""
        self._divergence.await_key(stream_from_message(batch.stream), batch.signature)

    def withhold(self, streams: Iterable[StreamId]) -> None:
        """Excludes the streams in `ForkResult.withheld` from sending. Must be called before `on_compared`."""
        self._acknowledgements.withheld.update(streams)

    def is_shared(self, domain: str) -> bool:
        """Returns whether a domain's data is replicated on this link."""
        return self.scope.is_shared(domain)

    def delay_ack(self, stream: StreamId, sequence: int, chunks: Iterable[Hashable]) -> None:
        """Delays the acknowledgement of a telemetry event until its missing blob chunks are resolved."""
        self._acknowledgements.pending.hold(stream, sequence, chunks)

    def on_chunk_resolved(self, chunk: Hashable, now_ms: int) -> list[Effect]:
        """Acknowledges the events that were waiting for a chunk that is now stored, or that the peer has lost."""
        streams = self._acknowledgements.pending.resolve(chunk)
        if not streams or self.phase is not SyncPhase.SYNCING:
            return []
        return send_effects(self._acknowledgements.build_ack_frames(sorted(streams)))

    def on_blobs_checked(self, now_ms: int) -> list[Effect]:
        """Starts acknowledging telemetry. Call it once earlier telemetry has been checked for missing chunks."""
        self._acknowledgements.pending.known = True
        if self.phase is not SyncPhase.SYNCING:
            return []
        return send_effects(self._acknowledgements.telemetry_frames())

    def forward_upstream_ack(self, domain: str, positions: Mapping[StreamId, int], now_ms: int) -> list[Effect]:
        """Forwards the upstream `domain`'s acknowledgements to a child, for the streams in the child's subtree."""
        if self.phase is not SyncPhase.SYNCING or self._settings.peer_role is not PeerRole.CHILD:
            return []
        frames = self._acknowledgements.upstream_ack_frames(domain, positions, self.peer_domain)
        return send_effects(frames)

    def tick(self, now_ms: int, clock: int) -> list[Effect]:
        """Runs the timers: closes the session if the peer has timed out, and sends delayed frames and heartbeats."""
        if self.phase is SyncPhase.CLOSED:
            return []
        if (silent_ms := self.heartbeats.check_timeout(now_ms)) is not None:
            self._transition(SyncTrigger.TIMED_OUT)
            return [
                Close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, f"the peer timed out: nothing received for {silent_ms} ms")
            ]
        effects: list[Effect] = []
        self._replay.tick(self._credit.waiting_bytes, now_ms)
        if self.phase is SyncPhase.SYNCING:
            self._pacer.tick(self._state.next_offset)
            effects = [*send_effects(self._intake.throttle_updates(now_ms)), *self._pump(now_ms)]
        if self.heartbeats.is_due(now_ms) and self.phase is not SyncPhase.HANDSHAKE:
            effects += self._verify_state(now_ms, clock)
            effects.append(Send(self._build_heartbeat(clock, now_ms)))
        elif self._is_verifying:
            effects += self._continue_verifying(now_ms, clock)
        return effects

    def announce_in_sync(self, now_ms: int, hlc_timestamp: int) -> list[Effect]:
        """Sends an immediate heartbeat if this side has just finished sending all its events."""
        if self.phase is not SyncPhase.SYNCING or self._announced_in_sync or not self.is_in_sync:
            return []
        heartbeat = Send(self._build_heartbeat(hlc_timestamp, now_ms))
        # The holds and digests go first, because the heartbeat can make the peer close the session.
        effects = [*self._announce_holds(), *self._verify_state(now_ms, hlc_timestamp)]
        return [*effects, heartbeat, *self._close_if_in_sync(now_ms)]

    def close(self, reason: int, message: str, retry_after_ms: int = 0) -> list[Effect]:
        """Closes the session. The peer may reconnect after `retry_after_ms`."""
        if self.phase is SyncPhase.CLOSED:
            return []
        return self._close_with_goodbye(SyncTrigger.CLOSED_LOCALLY, Close(reason, message, retry_after_ms))

    # Status.

    @property
    def is_in_sync(self) -> bool:
        """Whether the peer has acknowledged every event that this side has to send."""
        is_done = self._outbox.is_drained and not self.is_fetching
        return self._is_live and is_done and self._acknowledgements.all_acknowledged

    @property
    def is_idle(self) -> bool:
        """Like `is_in_sync`, but ignores commits that are being held back for batching."""
        is_busy = self._pending_read or self._outbox.has_backlog or not self._credit.can_send
        return self._is_live and not is_busy and self._acknowledgements.all_acknowledged

    def is_batching(self, offset: int) -> bool:
        """Returns whether the commit at `offset` is being held back for batching."""
        return not self._pacer.may_read(offset)

    @property
    def next_tick_ms(self) -> int:
        """The time before which `tick` has nothing to do, unless a commit or a frame other than a heartbeat arrives."""
        has_timers = self._intake.is_throttling or self._settings.should_defer is not None
        is_quiet = not has_timers and self.peer_in_sync and self.is_in_sync
        return self.heartbeats.next_timer_ms if is_quiet and not self._is_verifying else 0

    @property
    def held_links(self) -> set[str]:
        """The links whose backlogs are incomplete, according to the parent's last announcement."""
        return {hold.link for hold in self._announced_holds}

    @property
    def has_recovered_events(self) -> bool:
        """Whether this controller has recovered all its own events that the peer had when the session started."""
        return self._is_live and self._divergence.has_caught_up

    @property
    def _is_at_rest(self) -> bool:
        """Like `is_in_sync`, but also true if the remaining events are withheld, or the peer has rejected them."""
        outbox = self._outbox
        is_sending = self._credit.in_flight_bytes or outbox.paused_lanes or outbox.has_backlog
        return self.is_in_sync or (not is_sending and outbox.is_drained)

    @property
    def _is_verifying(self) -> bool:
        return self._verification is not None and self._verification.is_busy

    @property
    def _is_live(self) -> bool:
        return self.phase is SyncPhase.SYNCING and self._buffered_frames is None

    @property
    def acked(self) -> Mapping[StreamId, int]:
        """The last sequence number that the peer has acknowledged in each stream."""
        return self._acknowledgements.acked

    def debt(self, now_ms: int) -> SyncDebt:
        """Returns the peer's sync debt."""
        return self._acknowledgements.debt(now_ms)

    def measure_replay(self, now_ms: int) -> ReplayProgress | None:
        """Returns how much of the child's initial backlog has reached the parent, or None once both are in sync."""
        if self.peer_role is PeerRole.CHILD:
            return self._replay_meter.measure(self._state.received, now_ms)
        return self._replay_meter.measure(lambda stream: self.acked.get(stream, 0), now_ms)

    # Frame handlers.

    def _handle(self, kind: str, frame: sync_pb2.Frame, now_ms: int, hlc_timestamp: int) -> list[Effect]:
        if kind == "hello":
            return self._on_hello(frame.hello, now_ms, hlc_timestamp)
        if kind == "have_digests":
            return self._on_digests(frame.have_digests)
        if kind == "have_positions":
            return self._on_positions(frame.have_positions, now_ms)
        if kind == "batches":
            return self._on_batches(frame.batches, now_ms)
        if kind == "backlog_holds":
            return self._on_backlog_holds(frame.backlog_holds)
        if kind == "ack":
            return self._on_ack(frame.ack, now_ms)
        if kind == "credit":
            self._credit.replenish(frame.credit.bytes)
            self._apply_throttles(frame.credit, now_ms)
            return self._pump(now_ms)
        if kind == "heartbeat":
            self.heartbeats.handle_heartbeat(frame.heartbeat, now_ms)
            self.peer_in_sync = frame.heartbeat.level
            if self.peer_in_sync:
                self._replay.release()
            return self._close_if_in_sync(now_ms)
        if kind == "state_report" and self._verification is not None:
            was_verifying, wall_ms = self._is_verifying, hlc_to_ms(hlc_timestamp)
            replies = self._verification.receive(frame.state_report, wall_ms, is_in_sync=self._is_at_rest)
            if self._find_suspects() - self._suspects:
                message = "the states differ; reconnecting to compare revoked streams"
                return [*send_effects(replies), *self.close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, message)]
            next_step = self._continue_verifying(now_ms, hlc_timestamp) if was_verifying else []
            return [*send_effects(replies), *next_step]
        return [Deliver(frame)]

    def _build_hello(self, peer: str, now_ms: int, hlc_timestamp: int) -> Send:
        hello = build_hello(self._state, self._settings, hlc_timestamp)
        if self.peer_role is PeerRole.PARENT:
            self._comparison.add_to_hello(hello)
        self.transport.offer(peer, hello)
        self.heartbeats.mark_hello(hello, now_ms)
        return Send(sync_pb2.Frame(hello=hello))

    def _on_hello(self, hello: sync_pb2.Hello, now_ms: int, hlc_timestamp: int) -> list[Effect]:
        if (rejection := check_hello(hello, self._settings, self._state)) is not None:
            return self._close_with_goodbye(SyncTrigger.REJECTED, rejection)
        self.peer, self.peer_hello = hello.controller, hello
        self.peer_domain = hello.domain
        self.peer_replica = hello.replica
        self.scope.peer, self.scope.peer_domain = hello.controller, hello.domain
        self._outbox.batch_events = self._settings.get_batch_size(self.peer)
        self._credit.set_initial(hello.credit_bytes)
        self._intake.start(hello.controller)
        self._replay = ReplaySlot(self._settings.replay_limit, self.peer, hello.backlog_events, now_ms)
        self.heartbeats.handle_hello(hello, now_ms)
        self.transport.accept(hello)
        self._transition(SyncTrigger.ADMITTED)
        is_response = self.peer_role is PeerRole.PARENT
        effects: list[Effect] = [] if is_response else [self._build_hello(self.peer, now_ms, hlc_timestamp)]
        effects.extend(Send(sync_pb2.Frame(have_digests=page)) for page in self._comparison.digests())
        if hello.HasField("digests"):
            effects += self._process_frame(sync_pb2.Frame(have_digests=hello.digests), now_ms, hlc_timestamp)
        if hello.HasField("positions"):
            effects += self._process_frame(sync_pb2.Frame(have_positions=hello.positions), now_ms, hlc_timestamp)
        return effects

    def _on_digests(self, message: sync_pb2.HaveDigests) -> list[Effect]:
        if not self._comparison.add_peer_digests(message):
            return []
        for stream, position in self._comparison.equal_positions().items():
            self._acknowledgements.record_peer_position(stream, position)
        self._transition(SyncTrigger.COMPARED)
        return [Send(sync_pb2.Frame(have_positions=page)) for page in self._comparison.positions()]

    def _on_positions(self, message: sync_pb2.HavePositions, now_ms: int) -> list[Effect]:
        for position in message.positions:
            stream = stream_from_message(position.stream)
            can_track = stream in self._state.streams or len(self._outbox.sent) < MAX_STREAMS
            if can_track and self.scope.is_unambiguous(stream.domain):
                self._acknowledgements.record_peer_position(stream, position.sequence)
                self._divergence.record_position(stream, position)
                if self.peer_role is PeerRole.CHILD:
                    self._add_to_replay(stream, self._state.received(stream), position.sequence, now_ms)
        if not message.last:
            return []
        self._transition(SyncTrigger.POSITIONED)
        self._suspects = self._find_suspects()
        if positions := [*self._divergence.to_compare, *sorted(self._suspects)]:
            self._buffered_frames = []
            return [Compare(positions)]
        return self._start_streaming(now_ms)

    def _add_to_replay(self, stream: StreamId, parent_position: int, child_position: int, now_ms: int) -> None:
        if child_position > parent_position and self.scope.is_replayed(stream):
            self._replay_meter.add(stream, parent_position, child_position, now_ms)

    def _find_suspects(self) -> set[PeerPosition]:
        if self._get_verification is None:
            return set()
        return find_suspect_positions(self.scope, self._get_verification(self.peer))

    def _start_streaming(self, now_ms: int) -> list[Effect]:
        if self._get_verification is not None:
            verdicts = self._get_verification(self.peer)
            self._verification = LinkVerification(verdicts, self.scope, now_ms)
        if self.peer_role is PeerRole.PARENT:
            for stream, stream_state in self._state.streams.items():
                parent_position = self._outbox.sent.get(stream, 0)
                self._add_to_replay(stream, parent_position, stream_state.received, now_ms)
        self._outbox.reposition()
        self._outbox.routine_from = self._state.next_offset
        self._pacer.release(self._state.next_offset)
        if self.peer_role is PeerRole.CHILD:
            self._hold_announcer = HoldAnnouncer(self.scope, self._is_sent_now, self.acked)
        acknowledged = Acknowledged(self.peer_domain, self._acknowledgements.sent_positions())
        telemetry = send_effects(self._acknowledgements.telemetry_frames())
        return [Live(), acknowledged, *telemetry, *self._pump(now_ms)]

    def _on_batches(self, batches: sync_pb2.EventBatches, now_ms: int) -> list[Effect]:
        self.peer_in_sync = False
        received_batches = self._inbox.parse_batches(batches)
        if not received_batches:
            raise PeerError("the peer sent an empty event frame")
        size_bytes = sum(sum(map(len, batch.events[:])) for _, batch in received_batches)
        self._credit.record_received(size_bytes)
        accepted_batches = self._intake.admit_batches(received_batches, now_ms)
        for stream, batch in accepted_batches:
            self._acknowledgements.record_received(stream, batch.signature.sequence)
        event_count = sum(len(batch.events) for _, batch in received_batches)
        self._replay.record_events(event_count, self._credit.waiting_bytes, now_ms)
        if len(accepted_batches) < len(received_batches):
            self._replay.release()
        if not accepted_batches:
            return self.on_ingested((), size_bytes, now_ms)
        return [Ingest([batch for _, batch in accepted_batches], size_bytes, self._announced_holds)]

    def _on_backlog_holds(self, message: records_pb2.BacklogHolds) -> list[Effect]:
        if self.peer_role is PeerRole.CHILD:
            raise PeerError("only a parent may announce backlog holds")
        self._announced_holds = holds_from_message(message)
        held_links = self.held_links
        # Until this session's backlog is complete, it can contain the rest of any earlier backlog.
        has_ended_hold = any(hold.link not in held_links for hold in self._state.backlog_holds)
        return [EndHolds()] if has_ended_hold and self._settings.domain not in held_links else []

    def _apply_throttles(self, credit: sync_pb2.Credit, now_ms: int) -> None:
        """Pauses the lanes that the parent is throttling, and resumes the others."""
        if self._settings.peer_role is PeerRole.PARENT:
            self.throttles = parse_throttles(credit, now_ms)
            self._outbox.pause_lanes(throttled_lanes(self.throttles), self._acknowledgements.acked)

    def _on_ack(self, ack: sync_pb2.Ack, now_ms: int) -> list[Effect]:
        previous_stream_count = len(self.acked)
        positions = self._acknowledgements.handle_ack(ack, self.peer_domain, now_ms)
        effects: list[Effect] = [Acknowledged(ack.durable_at, positions)]
        if len(self.acked) > previous_stream_count and self.peer_role is PeerRole.PARENT:
            self._outbox.reposition()
            effects += self._pump(now_ms)
        return effects

    # Sending and shutdown.

    def _is_sent_now(self, stream: StreamId) -> bool:
        """Returns whether the stream may be sent now.

        A new domain's other lanes wait until the parent has acknowledged its control stream, because the parent may
        decline the domain.
        """
        if stream in self._acknowledgements.withheld:
            return False
        return self.scope.is_sent(stream) and (
            self.peer_role is PeerRole.CHILD
            or stream.lane is Lane.CONTROL
            or self._acknowledgements.has_common_control_stream(stream.domain)
            or stream.domain in (self.scope.child_domain, *self.scope.ancestors)
        )

    def _pump(self, now_ms: int) -> list[Effect]:
        """Sends as many frames as the credit allows, then requests the next log read if one is needed."""
        if self._buffered_frames is not None:
            return []
        effects, credit = self._announce_holds(), self._credit
        while credit.can_send:
            batches_frame = self._outbox.next_frame(
                credit.in_flight_bytes, expect_control_events=now_ms < self._control_live_until_ms
            )
            if batches_frame is None:
                break
            credit.record_sent(batches_frame.size)
            self._announced_in_sync = False
            effects.append(Send(batches_frame.frame, batches_frame.is_backlog))
        if self._pending_read is None and credit.can_send:
            read_request = self._outbox.next_read()
            is_awaited = self._hold_announcer is not None and self._hold_announcer.is_child_waiting
            if read_request is not None and (is_awaited or self._pacer.may_read(read_request.first_offset)):
                self._pending_read = read_request
                effects.append(read_request)
        return effects

    def _announce_holds(self) -> list[Effect]:
        return send_effects(self._hold_announcer.poll(lambda: self._is_at_rest)) if self._hold_announcer else []

    def _verify_state(self, now_ms: int, hlc_timestamp: int) -> list[Effect]:
        if self._verification is None:
            return []
        wall_ms = hlc_to_ms(hlc_timestamp)
        return send_effects(self._verification.poll(now_ms, wall_ms, is_in_sync=self._is_at_rest))

    def _continue_verifying(self, now_ms: int, hlc_timestamp: int) -> list[Effect]:
        """Takes the next step of a round, and closes a periodic session that was waiting for the round to end."""
        effects = self._verify_state(now_ms, hlc_timestamp) if self._is_verifying else []
        if self._announced_in_sync and not self._settings.keep_open:
            effects += self._close_if_in_sync(now_ms)
        return effects

    def _close_if_in_sync(self, now_ms: int) -> list[Effect]:
        if not (self.is_in_sync and self.peer_in_sync):
            return []
        self.last_in_sync_ms = now_ms
        self._replay_meter.finish()
        if self._settings.keep_open or self._is_verifying:
            return []
        close = Close(sync_pb2.GOODBYE_REASON_IN_SYNC, "both sides are in sync")
        return self._close_with_goodbye(SyncTrigger.IN_SYNC, close)

    def _build_heartbeat(self, hlc_timestamp: int, now_ms: int) -> sync_pb2.Frame:
        in_sync = self._announced_in_sync = self.is_in_sync
        has_backlog = self._outbox.has_backlog or not self._credit.can_send
        is_stalled = self._settings.is_stalled() or Lane.STATE in self._outbox.paused_lanes
        return self.heartbeats.build_frame(
            now_ms, hlc_timestamp, in_sync=in_sync, has_backlog=has_backlog, is_stalled=is_stalled
        )

    def _protocol_error(self, message: str) -> list[Effect]:
        return self._close_with_goodbye(
            SyncTrigger.PROTOCOL_ERROR, Close(sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR, message)
        )

    def _close_with_goodbye(self, trigger: SyncTrigger, close: Close) -> list[Effect]:
        self._transition(trigger)
        goodbye = sync_pb2.Goodbye(
            reason=close.reason,  # type: ignore[arg-type]
            message=close.message,
            retry_after_ms=close.retry_after_ms,
        )
        return [Send(sync_pb2.Frame(goodbye=goodbye)), close]

    def _transition(self, trigger: SyncTrigger) -> None:
        self.phase = TRANSITIONS[self.phase, trigger].to
