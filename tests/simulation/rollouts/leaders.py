"""Runs the product's own leader tasks on a simulated replica: rollouts, step tracking, desired states and commands.

Each task decides for itself when to wake up, so a missed wakeup stalls a change and fails a check. This module stands
in only for the process around the tasks, and shows their writes to the checks.
"""

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from controller.errors.exceptions import JournalClosed
from controller.features.nodes.late_writes import LateWriteReconciler
from controller.features.rollouts import reconciler as rollout_reconciler
from controller.features.rollouts.brake_reconciler import BrakeReconciler
from controller.features.rollouts.engine import RolloutDecision
from controller.features.rollouts.merge_reconciler import MergeRevisionReconciler
from controller.features.rollouts.reconciler import RolloutReconciler
from controller.fleet.assignment.record import read_assignment
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.twin.node import find_node
from controller.nodelink import desired_state_sender
from controller.nodelink.restore_holds import RestoreHoldReconciler
from controller.readmodel import live_columns
from controller.readmodel.changes import Changes
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.snapshot import Snapshot
from controller.replica import reconciler
from controller.replica.reconciler import PendingWrite, ReconcileResult
from controller.replica.recovery import StreamRecovery
from controller.scheduling import throttle
from controller.scheduling.steady_clock import SteadyClock
from federation.errors import FederationError
from federation.events.aspects import DOMAIN_SPEC, NODE_SPEC, PLACEMENT
from federation.state.applied import AppliedCommit
from federation.state.recovery import RecoveryStatus
from federation.writes.proposal import Proposal
from souverix.telemetry.port import Telemetry
from tests.simulation.event_loop import Replacements, TermLoop
from tests.simulation.replica import NotLeader, Replica
from tests.simulation.rollouts.model import Policy
from tests.simulation.rollouts.nodes import Node
from tests.simulation.rollouts.sessions import NodeSessions

if TYPE_CHECKING:
    from tests.simulation.rollouts.harness import Rollouts

#: The faults last only seconds, and rollouts must progress during them.
_PACE_DURING_FAULTS: Replacements = {
    (live_columns, "TICK_S"): 0.1,
    (reconciler, "POLL_INTERVAL_S"): 0.05,
    (desired_state_sender, "POLL_INTERVAL_S"): 0.05,
}
_COMMIT_INTERVAL_DURING_FAULTS_S = 0.02

#: Afterwards, the read model's passes are rarer than in the product, which saves CPU time.
_PACE_AFTER_FAULTS: Replacements = {(throttle, "INTERVAL_S"): 0.5, (throttle, "BURST_PASSES"): 1}

_ROWS_AT_ONCE = 64


class Leader:
    """One leadership term of one replica. To the product's tasks, it is their `Replica`."""

    def __init__(self, rollouts: Rollouts, replica: Replica) -> None:
        self.rollouts, self.replica, self.state = rollouts, replica, replica.state
        controller = replica.controller
        self.loop = TermLoop(replica, self._get_replacements)
        self.changes, self.telemetry = Changes(), _FailingTelemetry(self.loop)
        identity = SimpleNamespace(id=controller.name, domain=controller.domain, data_dir=Path("/nonexistent"))
        self.config, self.keys = SimpleNamespace(controller=identity), SimpleNamespace(store=None)
        self.identity, self.incarnation = replica.identity, replica.identity.incarnation
        # A simulated node sends no heartbeats, and its link closes at once when it goes offline.
        self.connectivity = SimpleNamespace(get_measurements=lambda *_: None)
        self.steady_clock = SteadyClock(controller.wall_ms, lambda: round(self.loop.time() * 1000))
        self.steady_clock.parent_ms = replica.parent_ms
        self.recovery = RecoveryStatus(
            self.state, self.identity, StreamRecovery(self._has_returned_streams).is_complete
        )
        self._reachability = _Reachability(replica)
        #: Whether the controller cannot sign. It then runs no task that writes, and starts a new term once it can.
        self.is_blocked = bool(replica.proposal().signing_blocked)
        with self.loop.running():
            self.nodes = LiveColumns(self.state, self.changes)
            self.sessions = NodeSessions(self)
            self.loop.start(self.nodes.run)
            if self.is_blocked:
                return
            for task in (
                _ObservedRolloutReconciler(self, self._reachability),
                _ObservedMergeReconciler(self),
                BrakeReconciler(self),
                RestoreHoldReconciler(self),
                LateWriteReconciler(self),
                self.sessions,
            ):
                self.loop.start(task.run, _Journal(self, nullcontext))
            for task in (self.sessions.sender, self.sessions.dispatcher):
                self.loop.start(task.run, _Journal(self, self._admitting))

    @property
    def is_idle(self) -> bool:
        """Whether the tasks have finished reacting to all commits and inputs."""
        return self.loop.is_idle and not self.replica.is_busy

    def note(self, applied: AppliedCommit) -> None:
        """Tells the tasks and the checks about a commit."""
        with self.loop.running():
            self.changes.publish(applied)
        rollouts = self.rollouts
        for domain, subject, _ in applied.select_keys(NODE_SPEC, PLACEMENT):
            node = rollouts.nodes.get(subject.partition("/")[2])
            if node and self.state.authority.is_master_of_record(self.state.controller, domain):
                node.reassigned_ms = self.replica.world.now_ms
        names = {key.subject.rpartition("/")[2] for key in applied.keys}
        affects_all = applied.authority_changed or applied.select_keys(DOMAIN_SPEC)
        rollouts.waves.note_nodes(rollouts.nodes if affects_all else names)

    def tick(self) -> None:
        """Fires the due timers, and reports the controllers that have connected or disconnected."""
        self._reachability.update()
        self.loop.tick()

    def snapshot(self) -> Snapshot:
        """Brings the read model up to date, and returns it."""
        with self.loop.running():
            while self.nodes.refresh_slice(_ROWS_AT_ONCE):
                pass
        return Snapshot(self.nodes.columns, self.replica.controller.wall_ms(), {})

    def _get_replacements(self) -> Replacements:
        pace = _PACE_AFTER_FAULTS if self.rollouts.fleet.healed else _PACE_DURING_FAULTS
        return {**pace, (rollout_reconciler, "get_current_freshness"): lambda _: self._reachability}

    def _has_returned_streams(self) -> bool | None:
        controller = self.replica.controller
        uplink = controller.uplink
        return controller.parent is None or (uplink.session.has_recovered_events if uplink else None)

    def _admitting(self, proposal: Proposal) -> AbstractContextManager[None]:
        domain = self.replica.controller.domain
        return self.rollouts.groups.admitting(proposal, domain, self.rollouts.nodes, is_permit=True)


class _Journal:
    """Submits a task's writes to the simulated replica. Each is drafted within the context that `observe` returns."""

    def __init__(self, leader: Leader, observe: Callable[[Proposal], AbstractContextManager[Any]]) -> None:
        self._replica, self._loop, self._observe = leader.replica, leader.loop, observe
        self.identity, self.fencing_token = leader.identity, leader.replica.token
        self.delayed_since_s: float | None = None

    async def submit(self, decide: Callable[[Proposal], Any]) -> SimpleNamespace:
        outcome = self._loop.create_future()

        def draft(proposal: Proposal) -> Any:
            with self._loop.running(), self._observe(proposal):
                return decide(proposal)

        self._replica.submit(draft, lambda *answer: outcome.set_result(answer))
        value, error = await outcome
        if error is not None:
            raise JournalClosed("not the leader") if isinstance(error, NotLeader) else error
        return SimpleNamespace(value=value)

    @contextmanager
    def amending(self, amend: Callable[[Proposal], bool]) -> Iterator[asyncio.Future[None]]:
        """Never offers a drafted commit, so each round of the dispatcher has its own."""
        yield self._loop.create_future()


class _FailingTelemetry(Telemetry):
    """Fails the simulation if a work queue counts an error other than a rejected write."""

    def __init__(self, loop: TermLoop) -> None:
        self._loop = loop

    def instrument(self, metric: Any) -> Callable[..., None]:
        return self._count_error

    def _count_error(self, *_: object) -> None:
        if (error := sys.exception()) is not None and not isinstance(error, FederationError):
            self._loop.fail(error)


class _Reachability:
    """Stands in for the sync links, and for the freshness that they determine."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.session_listeners: list[Callable[[], None]] = []
        self._disconnected_domains: set[str] = set()
        self.update()

    def update(self) -> None:
        controller, fleet = self._replica.controller, self._replica.controller.fleet
        domains = {
            other.domain
            for other in fleet.controllers
            if not all(map(fleet.is_linked, fleet.network.path(controller.number, other.number)))
        }
        if domains != self._disconnected_domains:
            self._disconnected_domains = domains
            for listener in self.session_listeners:
                listener()

    def is_disconnected(self, domain: str) -> bool:
        return domain in self._disconnected_domains

    def schedules(self, domain: str) -> tuple[()]:
        return ()


class _ObservedRolloutReconciler(RolloutReconciler):
    """Shows the reconciler's decisions and writes to the checks."""

    replica: Any

    @property
    def commit_interval_s(self) -> float:
        is_healed = self.replica.rollouts.fleet.healed
        return RolloutReconciler.commit_interval_s if is_healed else _COMMIT_INTERVAL_DURING_FAULTS_S

    async def reconcile(self, key: DomainRollout | str) -> ReconcileResult:
        rollouts, result = self.replica.rollouts, await super().reconcile(key)
        if isinstance(key, DomainRollout):
            rollouts.decisions[key.name] += 1
            if isinstance(result, partial):
                rollouts.waves.check(self.state, result.keywords["decision"], self.replica.replica.controller.wall_ms())
        elif callable(result):
            return partial(self._follow, node=rollouts.nodes[key.partition("/")[2]], write=result)
        return result

    def _write(self, proposal: Proposal, decision: RolloutDecision) -> PendingWrite | None:
        rollouts, domain = self.replica.rollouts, decision.rollout.domain_rollout.domain
        with (
            rollouts.checks.deciding(proposal, decision),
            rollouts.groups.admitting(proposal, domain, [start.node for start in decision.starts]),
        ):
            return super()._write(proposal, decision)

    def _follow(self, proposal: Proposal, node: Node, write: PendingWrite) -> None:
        rollouts, node_at = self.replica.rollouts, find_node(proposal, node.subject)
        domain = node_at.placement.domain if node_at else ""
        before = read_assignment(proposal, domain, node.subject)
        write(proposal)
        if (record := read_assignment(proposal, domain, node.subject)) != before:
            if record.tags != before.tags:
                node.reassigned_ms = rollouts.fleet.world.now_ms
            rollouts.checks.followed(proposal, domain, node, record)


class _ObservedMergeReconciler(MergeRevisionReconciler):
    """Adds the merge revisions to the model."""

    replica: Any

    async def reconcile(self, key: tuple[str, str]) -> ReconcileResult:
        write, rollouts = await super().reconcile(key), self.replica.rollouts
        if not callable(write) or Policy(*key) not in rollouts.edits:
            return write

        def record(proposal: Proposal) -> None:
            with rollouts.users.recording(proposal, Policy(*key)):
                write(proposal)

        return record
