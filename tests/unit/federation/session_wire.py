"""Two connected sessions: frames are bytes in queues, effects happen at once, and the test sets the time."""

from collections import deque
from collections.abc import Callable, Generator, Iterable
from typing import Any

from federation.events.aspects import NODE_SPEC, POLICY
from federation.events.codec import stream_from_message
from federation.events.identifiers import Key
from federation.sync import fork_search
from federation.sync.effects import Acknowledged, Close, Compare, Deliver, Effect, EndHolds, Ingest, Live, Send
from federation.sync.name_claims import receive_on_link
from federation.sync.outbox import ReadLog
from federation.sync.session import SyncSession
from federation.sync.settings import PeerRole, SyncSessionSettings
from federation.sync.verification import PeerVerification
from federation.writes.backlog_holds import end_holds, start_holds
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from federation.writes.repair import adopt
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.v1 import node_pb2
from tests.support.fakes.memory_controller import MemoryController, continue_fork_search

#: Maximum number of frames in one exchange. More mean that the two sides never finish.
MAX_FRAMES = 10_000


class SessionEnd:
    """One side: a controller, its session, and the requests of the session."""

    #: Number of commits that are read at once. It is small, so that short logs need several reads.
    commits_a_reading = 8

    def __init__(
        self,
        controller: MemoryController,
        peer: MemoryController,
        role: PeerRole,
        get_verification: Callable[[str], PeerVerification] | None = None,
        /,
        **settings: object,
    ) -> None:
        self.controller = controller
        self.session = SyncSession(
            controller.state,
            SyncSessionSettings(
                controller=controller.name,
                replica="r1",
                domain=controller.identity.domain,
                incarnation=controller.identity.incarnation,
                peer_role=role,
                **{"peers": {peer.name: peer.identity.domain}, **settings},
            ),
            get_verification,
        )
        self.outgoing: deque[bytes] = deque()
        self.sent: list[sync_pb2.Frame] = []
        self.acknowledged: list[Acknowledged] = []
        self.passed: list[sync_pb2.Frame] = []
        self.live = 0
        self.closed: Close | None = None
        self.results: list[ReceiveResult] = []
        #: Received batches that are not in the log yet. Only if a test delays them.
        self.held: list[Ingest] = []
        self.holds_ingests = False
        #: The comparison's result, if it requires action.
        self.comparison: fork_search.ForkResult | None = None
        self._comparing: Generator[Any, Any, fork_search.ForkResult] | None = None

    @property
    def now_ms(self) -> int:
        """The controller's wall clock."""
        return self.controller.now_ms

    @property
    def clock(self) -> int:
        """The controller's hybrid clock, as a driver gives it."""
        return self.controller.clock.read(self.now_ms)

    def execute_effects(self, effects: Iterable[Effect]) -> None:
        """Carries out effects, as a driver does."""
        for effect in effects:
            if isinstance(effect, Send):
                self.sent.append(effect.frame)
                self.outgoing.append(effect.frame.SerializeToString())
            elif isinstance(effect, ReadLog):
                first = effect.first_offset
                end = min(first + self.commits_a_reading, len(self.controller.commits))
                commits = [self.controller.read(offset) for offset in range(first, end)]
                self.execute_effects(self.session.on_log_read(commits, self.now_ms))
            elif isinstance(effect, Ingest):
                if self.holds_ingests:
                    self.held.append(effect)
                else:
                    self.ingest(effect)
            elif isinstance(effect, EndHolds):
                self.controller.submit(lambda proposal: end_holds(proposal, self.session.held_links))
            elif isinstance(effect, Acknowledged):
                self.acknowledged.append(effect)
            elif isinstance(effect, Compare):
                self._comparing = fork_search.compare(
                    self.controller.state,
                    self.controller.identity.incarnation,
                    self.session.peer,
                    effect.positions,
                    peer_is_parent=self.session.peer_role is PeerRole.PARENT,
                )
                self._compare(None)
            elif isinstance(effect, Deliver):
                self._pass(effect.frame)
            elif isinstance(effect, Live):
                self.live += 1
            else:
                self.closed = effect

    def _compare(self, answer: Any) -> None:
        assert self._comparing is not None
        outcome = continue_fork_search(self._comparing, self.controller.read, answer)
        if isinstance(outcome, sync_pb2.FindFork):
            self.execute_effects([Send(sync_pb2.Frame(find_fork=outcome))])
        elif isinstance(outcome, sync_pb2.ShowBatch):
            self.execute_effects([Send(sync_pb2.Frame(show_batch=outcome))])
        elif isinstance(outcome, event_pb2.EventBatch):
            self._compare(self.controller.submit(lambda p: adopt(p, outcome, self.session.peer)))
        elif outcome == fork_search.ForkResult(withheld=outcome.withheld):
            self.session.withhold(outcome.withheld)
            self.execute_effects(self.session.on_compared(self.now_ms, self.clock))
        else:
            self.comparison = outcome

    def _pass(self, frame: sync_pb2.Frame) -> None:
        if frame.HasField("find_fork"):
            answer = fork_search.answer_find_fork(self.controller.state, frame.find_fork)
            fork_answer = continue_fork_search(answer, self.controller.read)
            self.execute_effects([Send(sync_pb2.Frame(fork_found=fork_answer))])
        elif frame.HasField("fork_found"):
            self._compare(frame.fork_found)
        elif frame.HasField("show_batch"):
            batch_answer = continue_fork_search(
                fork_search.answer_show_batch(self.controller.state, frame.show_batch), self.controller.read
            )
            self.execute_effects([Send(sync_pb2.Frame(batch_shown=batch_answer))])
        elif frame.HasField("batch_shown"):
            self._compare(frame.batch_shown)
        else:
            self.passed.append(frame)

    def ingest(self, effect: Ingest) -> None:
        """Commits received batches, and tells the session."""
        scope = self.session.scope

        def receive(proposal: Proposal) -> list[ReceiveResult]:
            results = [receive_on_link(proposal, scope, batch) for batch in effect.batches]
            start_holds(proposal, effect.holds)
            return results

        results = self.controller.submit(receive)
        self.results += results
        for batch, result in zip(effect.batches, results, strict=True):
            if result is ReceiveResult.KEY_AWAITED:
                self.session.await_key(batch)
        streams = [stream_from_message(batch.stream) for batch in effect.batches]
        self.execute_effects(self.session.on_ingested(streams, effect.size, self.now_ms))
        self.wake()

    def wake(self) -> None:
        """Notifies the session that the log may have new events."""
        self.execute_effects(self.session.on_commit(self.now_ms, tree_changed=True))
        self.execute_effects(self.session.announce_in_sync(self.now_ms, self.clock))

    def take(self, frame: sync_pb2.Frame) -> None:
        """Delivers a frame to the session."""
        self.execute_effects(self.session.on_frame(frame, self.now_ms, self.clock))
        self.execute_effects(self.session.announce_in_sync(self.now_ms, self.clock))

    def tick(self) -> None:
        """Ticks the session with the current time."""
        self.execute_effects(self.session.tick(self.now_ms, self.clock))

    def kinds_sent(self) -> list[str]:
        """Kinds of the frames sent, in order."""
        return [frame.WhichOneof("kind") or "none" for frame in self.sent]

    def batches_sent(self) -> list[event_pb2.EventBatch]:
        """The batches sent, in order."""
        return [batch for frame in self.sent for batch in frame.batches.batches]


def exchange_frames(*sides: SessionEnd) -> None:
    """Exchanges frames between two sides until both have nothing more to send."""
    one, other = sides
    for _ in range(MAX_FRAMES):
        if one.outgoing:
            other.take(sync_pb2.Frame.FromString(one.outgoing.popleft()))
        elif other.outgoing:
            one.take(sync_pb2.Frame.FromString(other.outgoing.popleft()))
        else:
            return
    raise AssertionError(f"two sides exchanged {MAX_FRAMES} frames and were not done")


def open_session(
    child: MemoryController,
    parent: MemoryController,
    child_settings: dict[str, object] | None = None,
    parent_settings: dict[str, object] | None = None,
) -> tuple[SessionEnd, SessionEnd]:
    """Returns the two sides of a new session, after the first handshake message."""
    child_end = SessionEnd(child, parent, PeerRole.PARENT, **(child_settings or {}))
    parent_end = SessionEnd(parent, child, PeerRole.CHILD, **(parent_settings or {}))
    for side in (child_end, parent_end):
        side.execute_effects(side.session.on_open(side.now_ms, side.clock))
    return child_end, parent_end


def connect_and_sync(
    child: MemoryController,
    parent: MemoryController,
    parent_settings: dict[str, object] | None = None,
    **settings: object,
) -> tuple[SessionEnd, SessionEnd]:
    """Returns the two sides of a session that has nothing more to do."""
    sides = open_session(child, parent, settings, parent_settings)
    exchange_frames(*sides)
    return sides


def write_node(controller: MemoryController, domain: str, size: int = 1) -> None:
    """Makes a controller write the spec of a node, of about this size in bytes."""
    spec = node_pb2.NodeSpec(display_name="x" * size)
    controller.submit(lambda p: p.write(domain, "nodes/n1", NODE_SPEC, spec, principal="user:a"))


def policy_versions(controller: MemoryController, domain: str) -> set[str]:
    """Returns the versions of a domain's policy at a controller, including concurrent ones."""
    return {w.body().version for w in controller.state.siblings(Key(domain, "policies/p1", POLICY))}
