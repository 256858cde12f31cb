"""A simulated controller replica: the core's state, proposals and clock, on a simulated log.

Like the controller's journal, it batches writes, proposes, appends, applies and then responds. It can crash and pause.
"""

from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from controller.fleet.stamping import StampingCheck
from federation.errors import FederationError, PeerError
from federation.events.chain import EPOCH_NONCE_BYTES
from federation.events.clock import HybridClock
from federation.events.identifiers import Identity, Origin
from federation.events.incarnations import is_reachable
from federation.rules.restrictions import KnownInvalidations
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.sync.settings import PeerRole
from federation.writes.forwarded_requests import ForwardedRequests
from federation.writes.proposal import BuiltCommit, Proposal
from federation.writes.repair import reappend
from souverix.internal.v1 import event_pb2
from tests.simulation import duties
from tests.simulation.endpoint import Endpoint
from tests.simulation.fields.observed_proposal import ObservedProposal
from tests.simulation.history import SHARED_IDS, Place
from tests.simulation.keys import ROOT, VERIFIER
from tests.simulation.observed_state import ObservedState
from tests.simulation.world import InvariantViolated
from tests.support.fakes.memory_controller import continue_fork_search

if TYPE_CHECKING:
    from tests.simulation.fleet import Controller

Decide = Callable[[Proposal], Any]
Answer = Callable[[Any, Exception | None], None]


#: Maximum number of rebuilds until a state no longer changes. The tree is four levels deep.
MAX_REPLAYS = 8

#: Reasons for unapplied batches that forgeries and revocations cause.
EXPECTED = frozenset({"STREAM_REVOKED", "BATCH_SIGNATURE_INVALID", "KEY_UNKNOWN", "KEY_NOT_VALID"})

#: Delay before the next write to a full log.
RETRY_MS = 100

#: The maximum time that a replica takes to notice its expired lease.
LEASE_NOTICE_MS = 400


class NotLeader(Exception):
    """This replica is not the leader, or lost leadership while the request was pending. The outcome is unknown."""


@dataclass(frozen=True, slots=True)
class Decision:
    """The write path's decision on a client request."""

    forward_to: str = ""
    place: Place | None = None


class LogFull(Exception):
    """The log is full. Nothing was written."""


class Replica:
    """A process that can crash, pause, and lose the leadership without noticing."""

    def __init__(self, controller: Controller, number: int) -> None:
        self.controller = controller
        self.world = controller.fleet.world
        self.name = f"{controller.name}-{number}"
        self.alive = True
        self.paused = False
        self.is_leader = False
        self.token = 0
        self._epoch_nonce = bytes(EPOCH_NONCE_BYTES)
        self.clock = HybridClock()
        self.endpoints: list[Endpoint] = []
        self.state = self._fresh_state()
        #: Client requests that this process forwarded.
        self.passed_on = ForwardedRequests()
        self._life = 0
        self._waiting: deque[tuple[Decide, Answer]] = deque()
        self._gathering = False
        self.in_flight: tuple[BuiltCommit, list[tuple[Answer, Any]]] | None = None
        #: Requests in the commit that is being written.
        self._asked: list[tuple[Decide, Answer]] = []
        self._stalled: list[tuple[Callable[..., None], tuple[Any, ...]]] = []

    def _fresh_state(self, known_invalidations: KnownInvalidations | None = None) -> ObservedState:
        return ObservedState(
            self.controller.name, VERIFIER, ROOT.public_key, self.controller.fleet.history, known_invalidations
        )

    # Process lifecycle.

    @property
    def process(self) -> str:
        """The process's identity, which does not survive a crash."""
        return f"{self.name}/{self._life}"

    def later(self, delay_ms: int, action: Callable[..., None], *arguments: Any) -> None:
        """Schedules an action, which is discarded if the process crashes first."""
        self.world.after(delay_ms, self._wake_for, self._life, action, arguments)

    def when_awake(self, action: Callable[..., None], *arguments: Any) -> None:
        """Runs an action now, or when the current pause ends. A crash discards the action."""
        self._wake_for(self._life if self.alive else -1, action, arguments)

    def _wake_for(self, life: int, action: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        if life != self._life or not self.alive:
            return
        if self.paused:
            self._stalled.append((action, arguments))
        else:
            action(*arguments)

    def crash(self) -> None:
        """Kills the process, which loses everything that is not in the log."""
        self.world.trace(f"{self.name} crashes")
        self.alive = self.paused = False
        self._life += 1
        self._lose_leadership()
        self._stalled.clear()
        for endpoint in self.endpoints:
            endpoint.open = False
            endpoint.connection_lost()
        self.endpoints.clear()

    def restart(self) -> None:
        """Starts a new process, which replays the log."""
        self.alive = True
        self.passed_on = ForwardedRequests()
        # After an invalidation, the product also rebuilds its state with the invalidations that it has found.
        validity = self.state.validity
        is_rebuild = validity.needs_rebuild and self.is_up_to_date
        self.state = self._fresh_state(validity.invalidations_to_preload() if is_rebuild else None)
        self._catch_up()
        self._settle()
        self.world.trace(f"{self.name} is back at offset {self.state.next_offset}")

    def pause(self) -> None:
        """Pauses the process, like SIGSTOP."""
        self.world.trace(f"{self.name} is paused")
        self.paused = True

    def resume(self) -> None:
        """Resumes the process, which handles the input that arrived during the pause."""
        self.world.trace(f"{self.name} wakes")
        self.paused = False
        stalled, self._stalled = self._stalled, []
        for action, arguments in stalled:
            self._wake_for(self._life, action, arguments)
        self.later(self.world.between(20, LEASE_NOTICE_MS), self._watch_lease)

    def _watch_lease(self) -> None:
        """Makes sure that a replica notices its expired lease, even if it has nothing to write."""
        if self.is_leader and self.token != self.controller.log.token:
            self.step_down()

    def become_leader(self) -> None:
        """Handles an election: reads the whole log, and restores the clock from it."""
        if self.is_leader:
            self.step_down()  # It was paused at the end of its last leadership, so its sessions have ended.
        self.token = self.controller.log.elect()
        self._epoch_nonce = self.world.events.to_bytes(EPOCH_NONCE_BYTES, "big")
        self._catch_up()
        self._settle()
        self.clock = HybridClock(self.state.clock)
        self._reappend()
        self.is_leader = True
        self.world.trace(f"{self.name} is leader with token {self.token}")
        duties.perform(self, None)

    def step_down(self) -> None:
        """Gives up leadership after the log has fenced a write."""
        self.world.trace(f"{self.name} is fenced and steps down")
        self._lose_leadership()
        for endpoint in list(self.endpoints):
            endpoint.close("not the leader any more")

    def _lose_leadership(self) -> None:
        self.is_leader = False
        self._gathering = False
        self.in_flight = None
        waiting, self._waiting = self._waiting, deque()
        if self.alive:
            for _, answer in waiting:
                answer(None, NotLeader())

    def _settle(self) -> None:
        """Rebuilds the state from the log until it no longer changes."""
        for _ in range(MAX_REPLAYS):
            if self.state.validity.is_final:
                return
            self.state = self._fresh_state(self.state.validity.invalidations_to_preload())
            self._catch_up()
        raise InvariantViolated("I1", f"{self.name} does not come to a state that stands")

    def _restart_for_replay(self) -> None:
        """Restarts the process after a record has voided applied events, or closed this controller's streams."""
        self.crash()
        self.world.after(self.world.between(1, 50), self.come_online)

    def come_online(self) -> None:
        """Restarts the process unless it is running."""
        if not self.alive:
            self.restart()
            self.controller.elect()

    def follow(self) -> None:
        """Applies the leader's new commits on a standby."""
        self._catch_up()
        self._settle()

    def _catch_up(self) -> None:
        for commit in self.controller.log.commits[self.state.next_offset :]:
            self.state.apply(commit.offset, commit)

    # Restored logs.

    def commits(self, first: int, count: int) -> list[event_pb2.Commit]:
        """Returns the commits in the log."""
        standing = self.state.validity.truncations.filter_commit
        return [standing(commit) for commit in self.controller.log.commits[first : first + count]]

    def search(self, query: Generator[Any, Any, Any], reply: int | None = None) -> Any:
        """Serves a query's log reads until it finishes or yields another kind of request."""
        return continue_fork_search(query, lambda offset: self.commits(offset, 1)[0], reply)

    @property
    def is_up_to_date(self) -> bool:
        """Returns whether this replica has read its whole log, and is still leader."""
        log = self.controller.log
        return self.token == log.token and self.state.next_offset == len(log.commits)

    def forgot(self, incarnation: str) -> None:
        """Switches to a later incarnation, because a peer has events from this controller that its own log lacks.

        Raises `PeerError` for an impossible incarnation, as the controller does.
        """
        if not is_reachable(incarnation, self.identity.incarnation):
            raise PeerError(f"{self.name} cannot have reached incarnation {incarnation}")
        self.world.trace(f"{self.name} forgot what it wrote under incarnation {incarnation}")
        self.controller.incarnation = self.controller.choose_incarnation(incarnation)
        self._restart_for_replay()

    def _reappend(self) -> None:
        """Reappends the events that only this log had, before any other write."""
        controller = self.controller
        while due := self.state.reappend_queue.next_offsets(2):
            proposal = self.proposal()
            if proposal.signing_blocked:
                return
            reappend(proposal, [controller.log.commits[offset] for offset in due])
            self.commit_now(proposal)

    def _build(self, proposal: Proposal) -> BuiltCommit:
        commit_id = self.world.events.to_bytes(8, "big")
        return proposal.build(commit_id, self.name, self.token, self._epoch_nonce)

    def commit_now(self, proposal: Proposal) -> None:
        """Appends and applies a proposal without a delay. No other write may be in progress."""
        built = self._build(proposal)
        self.controller.log.append(self.token, built)
        self._note_commit(built, self.state, proposal.identity.origin)
        self.state.apply(built.commit.offset, built.commit, built.prepared)

    # Writing.

    @property
    def is_busy(self) -> bool:
        """Returns whether any write is queued or in progress."""
        return self.in_flight is not None or bool(self._waiting) or bool(self._stalled)

    def submit(self, decide: Decide, answer: Answer) -> None:
        """Runs `decide` on the next proposal. Responds when its commit is durable and applied."""
        if not self.is_leader:
            answer(None, NotLeader())
            return
        self._waiting.append((decide, answer))
        if self.in_flight is None and not self._gathering:
            self._gathering = True
            self.later(self.world.between(0, 4), self._commit_next)

    def _commit_next(self) -> None:
        self._gathering = False
        if not self._waiting or self.in_flight is not None or not self.is_leader:
            return
        proposal = self.proposal()
        gathered: list[tuple[Answer, Any]] = []
        self._asked = []
        while self._waiting and not proposal.is_full:
            decide, answer = self._waiting.popleft()
            mark = proposal.mark()
            try:
                gathered.append((answer, decide(proposal)))
                self._asked.append((decide, answer))
            except FederationError as error:
                proposal.revert(mark)
                answer(None, error)
        if proposal.is_empty:
            self._gathering = bool(self._waiting)
            for answer, value in gathered:
                answer(value, None)
            if self._waiting:
                self.later(0, self._commit_next)
            return
        built = self._build(proposal)
        self.in_flight = (built, gathered)
        known = (self.state, proposal.identity.origin)
        self.world.after(self.world.between(1, 6), self._reach_log, self._life, built, known)

    @property
    def identity(self) -> Identity:
        """The replica's writer identity."""
        own = self.controller
        return Identity(own.name, own.domain, own.origin(self.state).incarnation)

    def proposal(self) -> Proposal:
        """Returns an empty proposal for the next commit."""
        controller = self.controller
        signer = controller.signer_for(self.state)
        controller.oldest_signer = controller.signers.index(signer)
        return ObservedProposal(
            controller.fleet.history.fields,
            *(self.state, self.identity, self.clock, signer, controller.wall_ms(), self.parent_ms()),
            StampingCheck(self.state, controller.domain, lambda: controller.build),
        )

    def parent_ms(self) -> int | None:
        """Returns the parent's reported time, if the parent is connected.

        A session cannot estimate it here, because time passes faster for sessions.
        """
        number = self.controller.parent
        linked = any(end.role is PeerRole.PARENT and end.peer_clock_ms() is not None for end in self.endpoints)
        return self.controller.fleet.controllers[number].advertised_ms() if number is not None and linked else None

    def _reach_log(self, life: int, built: BuiltCommit, known: tuple[FederationState, Origin]) -> None:
        """Delivers a commit to the log, even if its writer is paused, and half of the time if the writer has crashed.

        `known` holds what the writer knew, and its origin.
        """
        if life != self._life and self.world.happens(0.5):
            return
        controller = self.controller
        if controller.log.is_full:
            controller.fleet.history.faults.add("full-log")
            self.world.after(1, self._wake_for, life, self._no_room, (built,))
        elif controller.log.append(built.commit.fencing_token, built):
            self._note_commit(built, *known)
            controller.note_receipts(built)
            self.world.after(1, self._wake_for, life, self._committed, (built,))
        else:
            self.world.after(1, self._wake_for, life, self._on_fenced, (built,))

    def _note_commit(self, built: BuiltCommit, state: FederationState, origin: Origin) -> None:
        fleet = self.controller.fleet
        fleet.history.note_commit(state, origin, built)
        fleet.backups.check_repair(self.controller, built.commit.repair)

    def _on_fenced(self, built: BuiltCommit) -> None:
        if self.in_flight is not None and self.in_flight[0] is built:
            gathered = self.in_flight[1]
            self.step_down()
            for answer, _ in gathered:
                answer(None, NotLeader())

    def _no_room(self, built: BuiltCommit) -> None:
        """Handles a full log without a leadership change: client writes fail, and other writes are retried."""
        if self.in_flight is None or self.in_flight[0] is not built:
            return
        clients = {id(a) for a, value in self.in_flight[1] if isinstance(value, Decision)}
        self.in_flight = None
        for decide, answer in self._asked:
            if id(answer) in clients:
                answer(None, LogFull())
            else:
                self._waiting.append((decide, answer))
        if self._waiting and not self._gathering:
            self._gathering = True
            self.later(RETRY_MS, self._commit_next)

    def _committed(self, built: BuiltCommit) -> None:
        if self.in_flight is None or self.in_flight[0] is not built:
            return
        gathered = self.in_flight[1]
        self.in_flight = None
        before = self.controller.origin(self.state)
        applied = self.state.apply(built.commit.offset, built.commit, built.prepared)
        # A leader that can sign again starts a new leadership term, which begins by reappending.
        can_reappend = self.state.reappend_queue.next_offsets(1) and not self.proposal().signing_blocked
        if self.state.validity.needs_rebuild or self.controller.origin(self.state) != before or can_reappend:
            for answer, _ in gathered:
                answer(None, NotLeader())
            self._restart_for_replay()
            return
        for answer, value in gathered:
            answer(value, None)
        self._tell(applied)
        if self._waiting and not self._gathering:
            self._gathering = True
            self.later(0, self._commit_next)

    def _tell(self, applied: AppliedCommit) -> None:
        for stream, reason in applied.quarantined:
            if stream in self.controller.fleet.history.theft.streams:
                continue
            if reason == "CHAIN_CONFLICT" and any(
                forked == stream for forked, _ in self.controller.fleet.history.rewritten
            ):
                continue  # The stream has really forked, and its revocation names the other version.
            history = self.controller.fleet.history
            if reason == "CHAIN_MISMATCH" and stream in history.theft.altered_streams:
                continue  # The altered batch is kept as evidence, which does not block its stream.
            if reason == "KEY_SUPERSEDED" and (
                stream in history.forged or stream.origin.controller in history.forgetful
            ):
                continue  # An intruder or a restored controller has used a retired key.
            if reason not in EXPECTED and stream.domain not in SHARED_IDS:
                forged = stream in self.controller.fleet.history.forged
                raise InvariantViolated("I11" if forged else "I15", f"{self.name} quarantines {stream}: {reason}")
        duties.perform(self, applied)
        for endpoint in list(self.endpoints):
            endpoint.advanced(tree_changed=applied.authority_changed)

    # Sessions.

    def forget(self, endpoint: Endpoint) -> None:
        """Removes a closed session. The child reconnects."""
        if endpoint in self.endpoints:
            self.endpoints.remove(endpoint)
            self.controller.session_ended(endpoint)
