"""One sync session between two controllers, as a state machine.

It decides the order of frames, credit, acknowledgements and the end of the session. It does no I/O: a driver executes
the returned effects and reports the results.

Both sides send a hello, compare one digest per domain, and exchange positions where the digests differ. Then each side
sends the events that the other lacks. Received events are proposed to the log. Once they are durable, they are
acknowledged and their credit is returned. A session resumes by position, so any replica, any parent and any connection
can continue where another one stopped.

    inputs                               effects
    opened, received(frame), read,   ->  Send, LogReading, Ingest, Compare, Acknowledged, Passed, Close
    compared, ingested, advanced, tick, values_compared, value_settled
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence

from federation.errors import InvalidWrite, PeerError
from federation.events.codec import stream_from_message
from federation.events.identifiers import Lane, StreamId
from federation.state.state import FederationState
from federation.sync.acknowledgement import Acknowledgements
from federation.sync.child_limits import Wait
from federation.sync.comparison import Comparison
from federation.sync.credit import Credit
from federation.sync.divergence import Divergence
from federation.sync.effects import (
    Acknowledged,
    Close,
    Compare,
    Deliver,
    Effect,
    Ingest,
    Live,
    Send,
    sends,
)
from federation.sync.handshake import dismissal_of, hello_of, refusal_of
from federation.sync.inbox import MAX_STREAMS, Inbox
from federation.sync.intake import Intake, lanes_of, waits_in
from federation.sync.lag import SyncDebt
from federation.sync.link.heartbeats import Heartbeats
from federation.sync.link.transport import Transport
from federation.sync.link_scope import LinkScope
from federation.sync.outbox import LogReading, Outbox
from federation.sync.pacing import Pacer
from federation.sync.phases import ALLOWED, TRANSITIONS, Phase, Step
from federation.sync.replay import Replay
from federation.sync.settings import PeerRole, Settings
from souverix.internal.v1 import event_pb2, sync_pb2

#: After a control fact, more are expected for this time, because an operator or a rollout usually writes several.
CONTROL_LIVE_MS = 1_000

#: Frames that are handled while the two sides compare differing streams.
HANDLED_WHILE_COMPARING = frozenset(
    {"heartbeat", "find_fork", "fork_found", "truncate", "show_run", "run_shown"}
)

#: Largest size of the frames that wait for the end of a comparison: the peer's credit, and a few other frames.
MAX_BUFFERED_BYTES = 32 * 1024 * 1024

#: Largest number of bytes of events that are read but wait while control events overtake them. This is about a hundred
#: thousand events for the one parent, and little for each child, because there may be hundreds of children.
MAX_DEFERRED_BYTES = {PeerRole.PARENT: 32 * 1024 * 1024, PeerRole.CHILD: 1024 * 1024}


class Session:
    """The state machine. Inputs return effects in order. `now_ms` is monotonic time, `clock` the hybrid clock."""

    def __init__(self, state: FederationState, settings: Settings) -> None:
        self.phase = Phase.HANDSHAKE
        self.peer = ""
        self.peer_domain = ""
        self.peer_replica = ""
        self.peer_hello = sync_pb2.Hello()
        self.peer_in_sync = False
        #: Set by the driver while it fetches an SBOM. This side is not in sync then.
        self.is_fetching = False
        #: What the parent does not accept from this controller now, and why.
        self.waits: tuple[Wait, ...] = ()
        #: The driver puts frames into it, and takes from it what to write to the stream.
        self.transport = Transport(settings.path_of)
        self.heartbeats = Heartbeats(
            self.transport, settings.heartbeat_ms, settings.peer_heartbeat_ms
        )
        self._pacer = Pacer(settings.is_held)
        self.last_in_sync_ms: int | None = None
        self._state = state
        self._settings = settings
        #: Which streams travel on this link.
        self.scope = LinkScope(state, settings.domain, settings.controller, settings.peer_role)
        self._intake = Intake(state, self.scope, settings.budget_of)
        self._comparison = Comparison(state, self.scope.is_shared)
        self._outbox = Outbox(
            state,
            self._is_sent_now,
            0,
            MAX_DEFERRED_BYTES[settings.peer_role],
            self.transport,
        )
        self._reading: LogReading | None = None
        self._credit = Credit()
        #: Until this time the backlog leaves room for control events, because more are expected.
        self._control_live_until_ms = 0
        self._replay = Replay(None, "", 0, 0)
        self._inbox = Inbox(self.scope)
        self._acknowledgements = Acknowledgements(
            state,
            settings.domain,
            self.scope,
            self._outbox,
            keeps_values=settings.keeps_values,
        )
        self._divergence = Divergence(self.scope)
        #: Frames that arrived during the comparison; None if none is running.
        self._buffered_frames: list[sync_pb2.Frame] | None = None
        self._buffered_bytes = 0
        self._announced_in_sync = False

    @property
    def peer_role(self) -> PeerRole:
        """The peer's role as seen from this controller."""
        return self._settings.peer_role

    # Inputs.

    def opened(self, now_ms: int, clock: int) -> list[Effect]:
        """Handles an open connection. The dialling side sends the first hello."""
        self.heartbeats.opened(now_ms)
        if self._settings.peer_role is PeerRole.PARENT:
            return [self._hello(next(iter(self._settings.peers)), now_ms, clock)]
        return []

    def received(self, frame: sync_pb2.Frame, now_ms: int, clock: int) -> list[Effect]:
        """Handles a frame. A frame that is not allowed in the current phase ends the session."""
        if self.phase is Phase.CLOSED:
            return []
        self.heartbeats.heard(now_ms)
        if not (self.transport.is_open and frame.HasField("packet")):
            return self._take(frame, now_ms, clock)
        try:
            frames = self.transport.unpack(frame.packet, now_ms)
        except PeerError as error:
            return self._protocol_error(str(error))
        return [effect for each in frames for effect in self._take(each, now_ms, clock)]

    def _take(self, frame: sync_pb2.Frame, now_ms: int, clock: int) -> list[Effect]:
        if self.phase is Phase.CLOSED:
            return []
        kind = frame.WhichOneof("kind") or "none"
        if kind == "goodbye":
            self._transition(Step.DISMISSED)
            goodbye = frame.goodbye
            return [
                Close(
                    goodbye.reason, f"closed by the peer: {goodbye.message}", goodbye.retry_after_ms
                )
            ]
        if kind not in ALLOWED[self.phase]:
            return self._protocol_error(f"unexpected frame {kind} in phase {self.phase.value}")
        if self._buffered_frames is not None and kind not in HANDLED_WHILE_COMPARING:
            self._buffered_frames.append(frame)
            self._buffered_bytes += frame.ByteSize()
            if self._buffered_bytes > MAX_BUFFERED_BYTES:
                return self._protocol_error("the peer sent too much during the comparison")
            return []
        try:
            return self._handle(kind, frame, now_ms, clock)
        except (PeerError, InvalidWrite) as error:
            return self._protocol_error(str(error))

    def read(self, commits: Sequence[event_pb2.Commit], now_ms: int) -> list[Effect]:
        """Handles the commits that a `LogReading` asked for."""
        reading, self._reading = self._reading, None
        if reading is None or self.phase is not Phase.SYNCING:
            return []
        if self._outbox.take(reading, commits):
            self._control_live_until_ms = now_ms + CONTROL_LIVE_MS
        return self._pump(now_ms)

    def advanced(
        self, now_ms: int, *, tree_changed: bool = False, only_reports: bool = False
    ) -> list[Effect]:
        """Handles new commits in the log. If they hold `only_reports`, they may wait for the next tick."""
        if tree_changed and (refusal := dismissal_of(self._state, self.peer_domain)):
            return self.close(refusal.reason, refusal.message)
        if self.phase is not Phase.SYNCING:
            return []
        if self._divergence.can_be_settled(tree_changed=tree_changed):
            message = "new keys, domains or revocations are known; reconnecting to compare positions again"
            return self.close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, message)
        if tree_changed:
            self._outbox.reposition()
        if only_reports and self._settings.keep_open:
            self._pacer.reported(self._state.next_offset)
        else:
            self._pacer.release(self._state.next_offset)
        return self._pump(now_ms)

    def compared(self, now_ms: int, clock: int) -> list[Effect]:
        """Continues after the comparison: the peer only has more or fewer events of the differing streams."""
        frames, self._buffered_frames = self._buffered_frames or [], None
        if self.phase is not Phase.SYNCING:
            return []
        effects = self._start_streaming(now_ms)
        for frame in frames:
            effects.extend(self._take(frame, now_ms, clock))
        return effects

    def ingested(self, streams: Collection[StreamId], size: int, now_ms: int) -> list[Effect]:
        """Acknowledges the runs of an `Ingest`, which are now durable here, and returns their credit."""
        if self.phase is Phase.CLOSED:
            return []
        self._divergence.note_ingested(streams)
        self._credit.granted(size)
        credit = self._intake.credit(size, now_ms)
        return sends([*self._acknowledgements.frames(streams), credit])

    def await_key(self, key_id: str) -> None:
        """Ends the session once this key of this controller is known, so that the peer sends again what it signed."""
        self._divergence.awaited_keys.add(key_id)

    def withhold(self, streams: Iterable[StreamId]) -> None:
        """Excludes the streams in `ForkResult.withheld` from sending. Call it before `compared`."""
        self._acknowledgements.withheld.update(streams)

    def shares(self, domain: str) -> bool:
        """Tells whether the data of a domain travels on this link."""
        return self.scope.is_shared(domain)

    def hold(self, stream: StreamId, sequence: int, chunks: Iterable[Hashable]) -> None:
        """Delays the acknowledgement of a telemetry event until the missing chunks that it names are settled."""
        self._acknowledgements.pending.hold(stream, sequence, chunks)

    def value_settled(self, chunk: Hashable, now_ms: int) -> list[Effect]:
        """Handles a chunk that is now stored here, or that the peer has lost."""
        streams = self._acknowledgements.pending.settle(chunk)
        if not streams or self.phase is not Phase.SYNCING:
            return []
        return sends(self._acknowledgements.frames(sorted(streams)))

    def values_compared(self, now_ms: int) -> list[Effect]:
        """Starts acknowledging telemetry, once the missing chunks of all earlier telemetry are reported."""
        self._acknowledgements.pending.known = True
        if self.phase is not Phase.SYNCING:
            return []
        return sends(self._acknowledgements.telemetry_frames())

    def durable_above(
        self, domain: str, positions: Mapping[StreamId, int], now_ms: int
    ) -> list[Effect]:
        """Tells a child which streams of its subtree a higher level has acknowledged."""
        if self.phase is not Phase.SYNCING or self._settings.peer_role is not PeerRole.CHILD:
            return []
        frames = self._acknowledgements.upstream_ack_frames(domain, positions, self.peer_domain)
        return sends(frames)

    def tick(self, now_ms: int, clock: int) -> list[Effect]:
        """Handles the passing of time: closes a silent session, sends waiting frames and heartbeats."""
        if self.phase is Phase.CLOSED:
            return []
        if (silence := self.heartbeats.timed_out(now_ms)) is not None:
            self._transition(Step.SILENT)
            return [
                Close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, f"the peer was silent for {silence} ms")
            ]
        effects: list[Effect] = []
        self._replay.tick(self._credit.waiting_bytes, now_ms)
        if self.phase is Phase.SYNCING:
            self._pacer.tick(self._state.next_offset)
            effects = [*sends(self._intake.wait_updates(now_ms)), *self._pump(now_ms)]
        if self.heartbeats.is_due(now_ms) and self.phase is not Phase.HANDSHAKE:
            effects.append(Send(self._heartbeat(clock, now_ms)))
        return effects

    def announce_in_sync(self, now_ms: int, clock: int) -> list[Effect]:
        """Tells the peer at once that this side has nothing more to send."""
        if self.phase is not Phase.SYNCING or self._announced_in_sync or not self.is_in_sync:
            return []
        heartbeat = Send(self._heartbeat(clock, now_ms))
        return [heartbeat, *self._end_if_in_sync(now_ms)]

    def close(self, reason: int, message: str, retry_after_ms: int = 0) -> list[Effect]:
        """Ends the session. The peer may reconnect after `retry_after_ms`."""
        if self.phase is Phase.CLOSED:
            return []
        return self._end(Step.ENDED, Close(reason, message, retry_after_ms))

    # Status.

    @property
    def is_in_sync(self) -> bool:
        """Tells whether the peer has acknowledged everything that this side holds for it."""
        is_done = self._outbox.exhausted and not self.is_fetching
        return self._is_live and is_done and self._acknowledgements.all_acknowledged

    @property
    def is_idle(self) -> bool:
        """Like `is_in_sync`, but commits may wait for the pacer."""
        is_busy = self._reading or self._outbox.has_backlog or not self._credit.may_send
        return self._is_live and not is_busy and self._acknowledgements.all_acknowledged

    @property
    def has_given_back(self) -> bool:
        """Tells whether this controller has received all its own events that the peer held when the session began."""
        return self._is_live and self._divergence.is_given_back

    @property
    def _is_live(self) -> bool:
        return self.phase is Phase.SYNCING and self._buffered_frames is None

    @property
    def acked(self) -> Mapping[StreamId, int]:
        """How far the peer has acknowledged each stream."""
        return self._acknowledgements.acked

    def debt(self, now_ms: int) -> SyncDebt:
        """Returns how far the peer is behind."""
        return self._acknowledgements.debt(now_ms)

    # Frames.

    def _handle(self, kind: str, frame: sync_pb2.Frame, now_ms: int, clock: int) -> list[Effect]:
        if kind == "hello":
            return self._on_hello(frame.hello, now_ms, clock)
        if kind == "have_digests":
            return self._on_digests(frame.have_digests)
        if kind == "have_positions":
            return self._on_positions(frame.have_positions, now_ms)
        if kind == "runs":
            return self._on_runs(frame.runs, now_ms)
        if kind == "ack":
            return self._on_ack(frame.ack, now_ms)
        if kind == "credit":
            self._credit.replenished(frame.credit.bytes)
            self._hold_back(frame.credit, now_ms)
            return self._pump(now_ms)
        if kind == "heartbeat":
            self.heartbeats.take(frame.heartbeat, now_ms)
            self.peer_in_sync = frame.heartbeat.level
            if self.peer_in_sync:
                self._replay.end()
            return self._end_if_in_sync(now_ms)
        return [Deliver(frame)]

    def _hello(self, peer: str, now_ms: int, clock: int) -> Send:
        hello = hello_of(self._state, self._settings, clock)
        self.transport.offer(peer, hello)
        self.heartbeats.greet(hello, now_ms)
        return Send(sync_pb2.Frame(hello=hello))

    def _on_hello(self, hello: sync_pb2.Hello, now_ms: int, clock: int) -> list[Effect]:
        if (refusal := refusal_of(hello, self._settings, self._state)) is not None:
            return self._end(Step.REFUSED, refusal)
        self.peer, self.peer_hello = hello.controller, hello
        self.peer_domain = hello.domain
        self.peer_replica = hello.replica
        self.scope.peer, self.scope.peer_domain = hello.controller, hello.domain
        self._outbox.batch_events = self._settings.batch_events_of(self.peer)
        self._credit.opened(hello.credit_bytes)
        self._intake.opened(hello.controller)
        self._replay = Replay(self._settings.replay_limit, self.peer, hello.backlog_events, now_ms)
        self.heartbeats.take_hello(hello, now_ms)
        self.transport.accept(hello)
        self._transition(Step.ADMITTED)
        is_answer = self.peer_role is PeerRole.PARENT
        effects: list[Effect] = [] if is_answer else [self._hello(self.peer, now_ms, clock)]
        effects.extend(
            Send(sync_pb2.Frame(have_digests=page)) for page in self._comparison.digests()
        )
        return effects

    def _on_digests(self, have: sync_pb2.HaveDigests) -> list[Effect]:
        if not self._comparison.take_digests(have):
            return []
        for stream, position in self._comparison.equal_positions().items():
            self._acknowledgements.position(stream, position)
        self._transition(Step.COMPARED)
        return [Send(sync_pb2.Frame(have_positions=page)) for page in self._comparison.positions()]

    def _on_positions(self, have: sync_pb2.HavePositions, now_ms: int) -> list[Effect]:
        for position in have.positions:
            stream = stream_from_message(position.stream)
            has_room = stream in self._state.streams or len(self._outbox.sent) < MAX_STREAMS
            if has_room and self.scope.may_hold(stream.domain):
                self._acknowledgements.position(stream, position.sequence)
                self._divergence.note_position(stream, position)
        if not have.last:
            return []
        self._transition(Step.POSITIONED)
        if positions := self._divergence.to_compare:
            self._buffered_frames = []
            return [Compare(positions)]
        return self._start_streaming(now_ms)

    def _start_streaming(self, now_ms: int) -> list[Effect]:
        self._outbox.reposition()
        self._pacer.release(self._state.next_offset)
        acknowledged = Acknowledged(self.peer_domain, self._acknowledgements.sent_positions())
        telemetry = sends(self._acknowledgements.telemetry_frames())
        return [Live(), acknowledged, *telemetry, *self._pump(now_ms)]

    def _on_runs(self, runs: sync_pb2.Runs, now_ms: int) -> list[Effect]:
        self.peer_in_sync = False
        taken = self._inbox.take(runs)
        if not taken:
            raise PeerError("received a frame without runs")
        size = sum(sum(map(len, run.events[:])) for _, run in taken)
        self._credit.received(size)
        accepted = self._intake.accepted(taken, now_ms)
        for stream, run in accepted:
            self._acknowledgements.peer_sent(stream, run.seal.sequence)
        events = sum(len(run.events) for _, run in taken)
        self._replay.arrived(events, self._credit.waiting_bytes, now_ms)
        if len(accepted) < len(taken):
            self._replay.end()
        if not accepted:
            return self.ingested((), size, now_ms)
        return [Ingest([run for _, run in accepted], size)]

    def _hold_back(self, credit: sync_pb2.Credit, now_ms: int) -> None:
        """Keeps what the parent does not accept now, and sends again what it accepts again."""
        if self._settings.peer_role is PeerRole.PARENT:
            self.waits = waits_in(credit, now_ms)
            self._outbox.hold_back(lanes_of(self.waits), self._acknowledgements.acked)

    def _on_ack(self, ack: sync_pb2.Ack, now_ms: int) -> list[Effect]:
        known = len(self.acked)
        positions = self._acknowledgements.take(ack, self.peer_domain, now_ms)
        effects: list[Effect] = [Acknowledged(ack.durable_at, positions)]
        if len(self.acked) > known and self.peer_role is PeerRole.PARENT:
            self._outbox.reposition()
            effects += self._pump(now_ms)
        return effects

    # Decisions.

    def _is_sent_now(self, stream: StreamId) -> bool:
        """The other lanes of a new domain wait until the parent has taken its declaration: it may decline it."""
        if stream in self._acknowledgements.withheld:
            return False
        return self.scope.is_sent(stream) and (
            self.peer_role is PeerRole.CHILD
            or stream.lane is Lane.CONTROL
            or self._acknowledgements.agree_on(stream.domain)
            or stream.domain in (self.scope.link, *self.scope.above)
        )

    def _pump(self, now_ms: int) -> list[Effect]:
        """Sends what the credit allows. Reads more of the log when nothing urgent waits."""
        effects: list[Effect] = []
        if self._buffered_frames is not None:
            return effects
        credit = self._credit
        while credit.may_send:
            taken = self._outbox.next_frame(
                credit.in_flight_bytes, control_is_live=now_ms < self._control_live_until_ms
            )
            if taken is None:
                break
            credit.sent(taken.size)
            self._announced_in_sync = False
            effects.append(Send(taken.frame, taken.is_backlog))
        if self._reading is None and credit.may_send:
            reading = self._outbox.next_reading()
            if reading is not None and self._pacer.may_read(reading.first_offset):
                self._reading = reading
                effects.append(reading)
        return effects

    def _end_if_in_sync(self, now_ms: int) -> list[Effect]:
        if not (self.is_in_sync and self.peer_in_sync):
            return []
        self.last_in_sync_ms = now_ms
        if self._settings.keep_open:
            return []
        close = Close(sync_pb2.GOODBYE_REASON_LEVEL, "both sides are in sync")
        return self._end(Step.IN_SYNC, close)

    def _heartbeat(self, clock: int, now_ms: int) -> sync_pb2.Frame:
        level = self._announced_in_sync = self.is_in_sync
        has_backlog = self._outbox.has_backlog or not self._credit.may_send
        return self.heartbeats.frame(now_ms, clock, level=level, has_backlog=has_backlog)

    def _protocol_error(self, message: str) -> list[Effect]:
        return self._end(Step.BROKEN, Close(sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR, message))

    def _end(self, step: Step, close: Close) -> list[Effect]:
        self._transition(step)
        goodbye = sync_pb2.Goodbye(
            reason=close.reason,  # type: ignore[arg-type]
            message=close.message,
            retry_after_ms=close.retry_after_ms,
        )
        return [Send(sync_pb2.Frame(goodbye=goodbye)), close]

    def _transition(self, step: Step) -> None:
        self.phase = TRANSITIONS[self.phase, step].to
