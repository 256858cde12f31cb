"""One end of a connection: the core's session, and its effects."""

from collections.abc import Generator, Iterable, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any

from federation.errors import PeerError
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.sync import fork_search
from federation.sync.effects import Acknowledged, Close, Compare, Deliver, Effect, EndHolds, Ingest, Live, Send
from federation.sync.link.transport import PeerPath
from federation.sync.name_claims import receive_on_link
from federation.sync.outbox import ReadLog
from federation.sync.phases import SyncPhase
from federation.sync.session import SyncSession
from federation.sync.settings import PeerRole, SyncSessionSettings
from federation.writes.backlog_holds import end_holds, start_holds
from federation.writes.batch_verification import BatchVerification, verify_batch
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from federation.writes.repair import adopt, truncate
from souverix.internal.v1 import event_pb2, sync_pb2
from tests.simulation.network import DOWN, UP, Connection
from tests.simulation.world import InvariantViolated
from tests.support.fakes.memory_controller import continue_fork_search

if TYPE_CHECKING:
    from tests.simulation.replica import Replica

#: Session time runs faster by this factor, so that most partitions outlast the session timeout.
SESSION_SPEED = 10

#: Probability that reading the log takes time, so that other things happen meanwhile.
SLOW_READ = 0.15

#: Time that a packet takes on a slow link. Frames wait meanwhile, and overtake one another.
PACKET_MS = 25

#: The retry delay that a busy parent sends to its child.
RETRY_AFTER_MS = 500

#: Probability that a parent has too many replaying children.
BUSY = 0.05


class SessionLimiter:
    """Simulates a limit on replaying children, until the faults end."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    def try_admit(self, controller: str, backlog_events: int) -> int | None:
        """Returns the retry delay in milliseconds if the child is not admitted."""
        if self._replica.controller.fleet.healed or not self._replica.world.happens(BUSY):
            return None
        return RETRY_AFTER_MS

    def release(self, controller: str) -> None:
        """Does nothing, because the limit is random here."""


class Endpoint:
    """The session of one replica over one connection."""

    def __init__(
        self,
        replica: Replica,
        connection: Connection,
        role: PeerRole,
        peers: Mapping[str, str],
        *,
        keep_open: bool,
        batch_events: int,
    ) -> None:
        self.replica = replica
        self.role = role
        self.open = True
        self.child = connection.link.child
        link = connection.link
        path = link.paths.setdefault(replica.name, PeerPath())
        verdicts = replica.controller.get_verdicts(replica.state) if role is PeerRole.PARENT else None
        self.session = SyncSession(
            replica.state,
            SyncSessionSettings(
                controller=replica.controller.name,
                replica=replica.name,
                domain=replica.controller.domain,
                incarnation=replica.controller.origin(replica.state).incarnation,
                peer_role=role,
                peers=peers,
                keep_open=keep_open,
                get_batch_size=lambda peer: batch_events,
                replay_limit=SessionLimiter(replica),
                get_budget=replica.controller.get_budget if role is PeerRole.CHILD else None,
                get_peer_path=lambda _: path,
            ),
            None if verdicts is None else lambda _: verdicts,
        )
        self._connection = connection
        self._direction = UP if role is PeerRole.PARENT else DOWN
        self._is_line_busy = False
        self._chains: dict[StreamId, bytes] = {}
        self._quarantined: set[StreamId] = set()
        self._comparing: Generator[Any, Any, fork_search.ForkResult] | None = None
        connection.ends.append(self)
        replica.endpoints.append(self)

    @property
    def is_syncing(self) -> bool:
        """Returns whether events are exchanged."""
        return self.open and self.session.phase is SyncPhase.SYNCING

    def peer_clock_ms(self) -> int | None:
        """Returns a lower bound on the peer's clock."""
        return self.session.heartbeats.peer_clock_ms(self._now(), own_ms=0)

    # Inputs.

    def start(self) -> None:
        """Starts the session once the connection is open."""
        self._perform(self.session.on_open(self._now(), self._clock()))

    def arrive(self, frames: Sequence[bytes]) -> None:
        """Handles incoming frames. A paused replica processes them when it resumes."""
        self.replica.when_awake(self._handle_frames, frames)

    def lost(self) -> None:
        """Handles the loss of the connection."""
        self.replica.when_awake(self._end)

    def tick(self) -> None:
        """Runs the session's timers."""
        if self.open:
            now_ms, clock = self._now(), self._clock()
            self._perform(self.session.tick(now_ms, clock))
            self._perform(self.session.announce_in_sync(now_ms, clock))

    def advanced(self, *, tree_changed: bool) -> None:
        """Notifies the session of new events in the log."""
        if self.open:
            self._perform(self.session.on_commit(self._now(), tree_changed=tree_changed))
            self._announce_in_sync()

    def durable_above(self, domain: str, positions: Mapping[StreamId, int]) -> None:
        """Notifies the session that a controller upstream of the parent has acknowledged events."""
        if self.open:
            self._perform(self.session.forward_upstream_ack(domain, positions, self._now()))

    def close(self, message: str) -> None:
        """Closes the session from this side."""
        if self.open:
            self._perform(self.session.close(sync_pb2.GOODBYE_REASON_UNSPECIFIED, message))

    def connection_lost(self) -> None:
        """Handles a crash at this end. The peer either gets a connection reset or times out."""
        self._connection.cut(silently=self.replica.world.happens(0.3))

    # Effects.

    def _handle_frames(self, frames: Sequence[bytes]) -> None:
        now_ms, clock = self._now(), self._clock()
        for data in frames:
            if not self.open:
                return
            frame = sync_pb2.Frame.FromString(data)
            self._perform(self.session.on_frame(frame, now_ms, clock))
        self._write()

    def _perform(self, effects: Iterable[Effect]) -> None:
        pending = list(effects)
        if not pending:
            return
        closed = False
        for effect in pending:
            if isinstance(effect, Send):
                if effect.frame.credit.waits:
                    self.replica.controller.fleet.history.figures.waits += 1
                    self.replica.controller.fleet.history.faults.add("throttling")
                self._limit_credit(effect.frame)
                self.session.transport.put(effect.frame, is_backlog=effect.is_backlog)
            elif isinstance(effect, ReadLog):
                pending.extend(self._read(effect))
            elif isinstance(effect, Ingest):
                self._ingest(effect)
            elif isinstance(effect, EndHolds):
                self.replica.submit(lambda proposal: end_holds(proposal, self.session.held_links), self._close_on_error)
            elif isinstance(effect, Acknowledged):
                self._acknowledged(effect)
            elif isinstance(effect, Compare):
                state, own = self.replica.state, self.replica.controller
                self._comparing = fork_search.compare(
                    state,
                    own.origin(state).incarnation,
                    self.session.peer,
                    effect.positions,
                    peer_is_parent=self.role is PeerRole.PARENT,
                    wall_ms=own.wall_ms(),
                )
                self._compare(None)
            elif isinstance(effect, Deliver):
                self._handle_fork_frame(effect.frame)
            elif isinstance(effect, Live):
                self.replica.controller.dial_attempts = 0
            elif isinstance(effect, Close):
                closed = True
                self._note_protocol_error(effect)
                if effect.reason == sync_pb2.GOODBYE_REASON_RETIRED:
                    self.replica.controller.fleet.controllers[self.child].is_dismissed = True
        if closed:
            self.session.transport.close()
        self._write(at_once=closed)
        if closed:
            self._connection.cut()
            self._end()

    def _write(self, *, at_once: bool = False) -> None:
        """Flushes the transport. A slow link accepts one packet at a time."""
        is_paced = self._connection.link.is_slow and not at_once
        if not self.open or (is_paced and self._is_line_busy):
            return
        waiting = iter(lambda: self.session.transport.next_frame(self._now()), None)
        if frames := [f.SerializeToString() for f in islice(waiting, 1 if is_paced else None)]:
            self._connection.send(self._direction, frames)
            if is_paced:
                self._is_line_busy = True
                self.replica.later(PACKET_MS, self._write_next)

    def _write_next(self) -> None:
        self._is_line_busy = False
        self._write()

    def _limit_credit(self, frame: sync_pb2.Frame) -> None:
        """Reduces the flow control credit, because the simulation's small events would never exhaust the default."""
        credit = self.replica.controller.credit_bytes
        if credit and frame.HasField("hello"):
            frame.hello.credit_bytes = credit

    def _read(self, effect: ReadLog) -> Iterable[Effect]:
        world = self.replica.world
        if world.happens(SLOW_READ):
            self.replica.later(world.between(1, 8), self._read_late, effect)
            return ()
        return self._read_now(effect)

    def _read_late(self, effect: ReadLog) -> None:
        if self.open:
            self._perform(self._read_now(effect))
            self._announce_in_sync()

    def _read_now(self, effect: ReadLog) -> Iterable[Effect]:
        commits = self.replica.commits(effect.first_offset, self.replica.controller.read_commits)
        return self.session.on_log_read(commits, self._now())

    def _ingest(self, effect: Ingest) -> None:
        peer, scope = self.session.peer, self.session.scope
        examined = [self._verify_batch(batch) for batch in effect.batches]

        def receive(proposal: Proposal) -> list[ReceiveResult]:
            results = [receive_on_link(proposal, scope, verified.batch, verified) for verified in examined]
            start_holds(proposal, effect.holds)
            return results

        def answer(results: list[ReceiveResult] | None, error: Exception | None) -> None:
            if not self.open:
                return
            if results is None:
                self.close(f"batches were not taken: {error}")
                return
            streams = [stream_from_message(batch.stream) for batch in effect.batches]
            for stream, batch, result in zip(streams, effect.batches, results, strict=True):
                if result is ReceiveResult.QUARANTINED:
                    self._quarantined.add(stream)
                    if not self._may_be_refused(stream, batch):
                        forged = stream in self.replica.controller.fleet.history.forged
                        raise InvariantViolated(
                            "I11" if forged else "I15",
                            f"{self.replica.name} refuses an honest batch of {stream} by {peer}",
                        )
                elif result is ReceiveResult.DECLINED:
                    self._quarantined.add(stream)
                elif result is ReceiveResult.KEY_AWAITED:
                    self._quarantined.add(stream)
                    self.session.await_key(batch)
            if any(
                result is ReceiveResult.GAP and stream not in self._quarantined
                for stream, result in zip(streams, results, strict=True)
            ):
                self.replica.controller.gaps += 1
                self.close("events are missing before a batch")
                return
            self._perform(self.session.on_ingested(streams, effect.size, self._now()))

        self.replica.submit(receive, answer)

    def _close_on_error(self, _: None, error: Exception | None) -> None:
        if self.open and error is not None:
            self.close(f"the holds were not ended: {error}")

    def _may_be_refused(self, stream: StreamId, batch: event_pb2.EventBatch) -> bool:
        """Returns whether rejecting a batch is legitimate.

        It is if a revocation has closed the stream, if a thief has written to it, or if the batch arrives indirectly,
        signed with a key that is not known here yet.
        """
        if stream in self.replica.controller.fleet.history.theft.streams:
            return True
        state = self.replica.state
        limit = state.limit(stream)
        if limit is not None and batch.signature.sequence > limit.last:
            return True
        if state.validity.restrictions.list_deferring_controllers(stream, state.authority.is_within):
            return True
        if stream.origin.controller in self.replica.controller.fleet.history.forgetful and state.keys.is_replaced(
            stream, batch.signature.key_id, state.authority
        ):
            return True  # A second retirement must cover the batch, or the fleet does not converge.
        return not state.keys.has_key(stream.origin.controller, batch.signature.key_id)

    def _verify_batch(self, batch: event_pb2.EventBatch) -> BatchVerification:
        state = self.replica.state
        stream = stream_from_message(batch.stream)
        follows = self._chains.get(stream) or state.chain_hash(stream)
        self._chains[stream] = batch.signature.chain_hash
        return verify_batch(stream, batch, follows, state.keys, state.decoder)

    def _close_if_rejected(self, value: None, error: Exception | None) -> None:
        if isinstance(error, PeerError) and self.open:
            self.close(str(error))

    def _compare(self, answer: Any) -> None:
        """Continues the comparison until it must query the peer, or finishes."""
        if self._comparing is None or not self.open:
            return
        try:
            outcome = continue_fork_search(self._comparing, self._read_commit, answer)
        except PeerError as error:
            self.close(f"the streams are to be compared again: {error}")
            return
        if isinstance(outcome, sync_pb2.FindFork):
            self._perform([Send(sync_pb2.Frame(find_fork=outcome))])
            return
        if isinstance(outcome, sync_pb2.ShowBatch):
            self._perform([Send(sync_pb2.Frame(show_batch=outcome))])
            return
        if isinstance(outcome, event_pb2.EventBatch):
            self.replica.submit(lambda p: adopt(p, outcome, self.session.peer), lambda at, _: self._compare(at))
            return
        self._comparing = None
        replica, peer = self.replica, self.session.peer
        if outcome.lost_incarnation:
            if replica.is_up_to_date:
                try:
                    replica.forgot(outcome.lost_incarnation)
                except PeerError as error:
                    self.close(str(error))
            else:
                self.close("this replica is behind its log")
        elif outcome.local_truncations:
            replica.submit(
                lambda p: truncate(p, outcome.local_truncations, peer, outcome.adopted_offset), self._close_if_rejected
            )
        elif outcome.peer_truncations:
            demand = sync_pb2.Truncate()
            for stream, last in outcome.peer_truncations.items():
                demand.streams.add(stream=stream_to_message(stream), sequence=last)
            self._perform([Send(sync_pb2.Frame(truncate=demand))])
        else:
            self.session.withhold(outcome.withheld)
            self._perform(self.session.on_compared(self._now(), self._clock()))
            self._announce_in_sync()

    def _read_commit(self, offset: int) -> event_pb2.Commit:
        return self.replica.commits(offset, 1)[0]

    def _handle_fork_frame(self, frame: sync_pb2.Frame) -> None:
        state = self.replica.state
        if frame.HasField("find_fork"):
            fork_answer = continue_fork_search(fork_search.answer_find_fork(state, frame.find_fork), self._read_commit)
            self._perform([Send(sync_pb2.Frame(fork_found=fork_answer))])
        elif frame.HasField("fork_found"):
            self._compare(frame.fork_found)
        elif frame.HasField("show_batch"):
            batch_answer = continue_fork_search(
                fork_search.answer_show_batch(state, frame.show_batch), self._read_commit
            )
            self._perform([Send(sync_pb2.Frame(batch_shown=batch_answer))])
        elif frame.HasField("batch_shown"):
            self._compare(frame.batch_shown)
        elif frame.HasField("truncate"):
            peer = self.session.peer
            if self.role is PeerRole.PARENT:
                search = fork_search.plan_parent_truncations(state, frame.truncate)
                streams = continue_fork_search(search, self._read_commit)
            else:
                search = fork_search.plan_child_truncations(state, peer, frame.truncate)
                try:
                    streams = continue_fork_search(search, self._read_commit)
                except PeerError as error:
                    self.close(str(error))
                    return
            self.replica.submit(lambda p: truncate(p, streams, peer), _ignore)

    def _acknowledged(self, effect: Acknowledged) -> None:
        fleet = self.replica.controller.fleet
        durable = fleet.controller_of_domain[effect.domain].log.durable
        for stream, sequence in effect.positions.items():
            if durable.get(stream, 0) < sequence:
                raise InvariantViolated(
                    "I3",
                    f"{stream} {sequence} was acknowledged for {effect.domain}, which holds {durable.get(stream, 0)}",
                )
        if self.role is PeerRole.PARENT:
            for endpoint in list(self.replica.endpoints):
                if endpoint.role is PeerRole.CHILD:
                    endpoint.durable_above(effect.domain, effect.positions)

    def _note_protocol_error(self, effect: Close) -> None:
        if effect.reason == sync_pb2.GOODBYE_REASON_PROTOCOL_ERROR:
            raise InvariantViolated("I15", f"{self.replica.name} and {self.session.peer}: {effect.message}")

    def _announce_in_sync(self) -> None:
        if self.open and not self.replica.controller.keep_open:
            self._perform(self.session.announce_in_sync(self._now(), self._clock()))

    def _end(self) -> None:
        if self.open:
            self.open = False
            self.replica.forget(self)

    def _now(self) -> int:
        return self.replica.world.now_ms * SESSION_SPEED

    def _clock(self) -> int:
        controller = self.replica.controller
        is_child = self.role is PeerRole.CHILD
        return self.replica.clock.read(controller.advertised_ms() if is_child else controller.wall_ms())


def _ignore(value: Any, error: Exception | None) -> None:
    """Ignores the outcome, because the next session detects a stream that was not truncated."""
