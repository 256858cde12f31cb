"""Carries out rollouts in the domains of which this controller is master-of-record.

Each domain updates its own nodes. It needs no other controller for this, as long as it has slots in the budget.
`controller/features/rollouts/run.py` decides what a domain does next, `attempts.py` when a node is updated.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from functools import partial

from controller.features.rollouts.nodes import MAX_BEGUN, RolloutNodes
from controller.features.rollouts.progress import State as ProgressState
from controller.features.rollouts.run import Run, RunDecision, holder_of, next_run, rollout_in
from controller.features.rollouts.updates import begin_updates, lives_in, why_overruled
from controller.fleet.command.delivery import Target
from controller.fleet.command.messages import delivery_to
from controller.fleet.connectivity.timing import LATE_INTERVALS
from controller.fleet.facts import Facts, exists, set_time
from controller.fleet.rollout.attempts import (
    MAX_REFUSED,
    TRANSITIONS,
    UNAVAILABLE,
    Observation,
    attempt_key,
    is_healthy,
    limits_of,
    observe,
    observe_command,
    observe_visits,
    reported_reason,
    spec_of,
)
from controller.fleet.rollout.attempts import State as AttemptState
from controller.fleet.rollout.demands import Declaration, declaration_of, levels_for
from controller.fleet.rollout.orders import declared
from controller.fleet.supply.installed import has_other_content
from controller.fleet.twin.effective import effective_state
from controller.fleet.twin.node import find_node
from controller.readmodel.snapshot import Snapshot
from controller.replica.node_rules import freshness_of
from controller.replica.reconciler import Outcome, PendingWrite, Reconciler
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import (
    ACTUAL_STATE,
    DELIVERY,
    DESIRED_STATE,
    EXISTENCE,
    LINK_STATE,
    PLACEMENT,
    ROLLOUT,
    ROLLOUT_ATTEMPT,
    ROLLOUT_ORDER,
    ROLLOUT_RUN,
)
from federation.events.identifiers import Origin
from federation.state.state import Applied, State
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import audit_pb2, connectivity_pb2, node_pb2, rollout_pb2

#: Seconds between two checks of a rollout: nodes come and go without any other event.
POLL_INTERVAL_S = 2.0

#: States for which the node's own explanation is added to the reason.
_FAILED_STATES = (AttemptState.FAILED, AttemptState.STUCK)

#: States in which a rollout leaves its nodes to others.
_INACTIVE_STATES = (ProgressState.WAITING, ProgressState.ABORTED)

#: Modes in which what a node reports is current.
_LINKED = (
    connectivity_pb2.CONNECTIVITY_MODE_LIVE,
    connectivity_pb2.CONNECTIVITY_MODE_DELAYED,
)


class RolloutReconciler(Reconciler[Run | str]):
    """The keys are runs, and nodes ("nodes/{id}") with an attempt that has not ended."""

    pause_s = 0.5
    needs_recovery = True

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._nodes: dict[Run, RolloutNodes] = {}

    def begin(self) -> None:
        """Adds all rollouts that affect the domains of this controller."""
        self._nodes.clear()
        self.queue.scan(self._runs)

    def note(self, applied: Applied) -> None:
        """See `Reconciler.note`."""
        if applied.authority_changed or applied.of(ROLLOUT, ROLLOUT_ORDER, ROLLOUT_RUN):
            self.queue.scan(self._runs)
        for key in applied.of(ROLLOUT_ATTEMPT):
            attempt = key.require(self.state)
            for run, nodes in self._nodes.items():
                if run.domain == key.domain:
                    nodes.note(key.subject.partition("/")[2], attempt)
                    self.queue.add(run)
            self.queue.add(f"nodes/{key.subject.partition('/')[2]}")
        for key in applied.of(EXISTENCE, PLACEMENT):
            for run, nodes in self._nodes.items():
                if key.subject.startswith("nodes/") and not lives_in(self.state, *key[:2]):
                    nodes.forget(key.subject.partition("/")[2])
                    self.queue.add(run)
        kinds = self.state.table.subjects
        for domain, subject, _ in applied.of(DELIVERY):
            if (domain, "attempts") in kinds:
                self.queue.add(f"nodes/{subject.rpartition('/')[2]}")
        for domain, subject, _ in applied.of(ACTUAL_STATE, LINK_STATE):
            if (domain, "attempts") in kinds and self.state.siblings(attempt_key(domain, subject)):
                self.queue.add(subject)

    def _runs(self) -> Iterator[Run]:
        """Yields all rollouts that affect a domain of this controller."""
        for domain in filter(self.decides, self.state.authority.records):
            for owner in self.state.authority.path_of(domain) or ():
                for subject in self.state.subjects_of(owner, "rollouts"):
                    yield Run(domain, owner, subject)

    async def reconcile(self, key: Run | str) -> Outcome:
        """See `Reconciler.reconcile`."""
        if isinstance(key, str):
            return self._reconcile_node(key)
        rollout = rollout_in(self.state, key, self._unreachable_children(key.domain))
        if rollout is None or not self.decides(key.domain):
            self._nodes.pop(key, None)
            return None
        nodes = self._nodes_of(key, rollout.spec, declared(rollout.spec, rollout.order))
        snapshot = Snapshot(self.replica.nodes.columns, wall_clock_ms(), {})
        declaration = Declaration(key.owner, key.subject, rollout.spec, rollout.order)
        levels = levels_for(self.state, declaration, key.domain)
        own = nodes.count(snapshot, levels, self._newer_filters(key, nodes))
        before = key.key_in(key.domain).read(self.state) or facts_pb2.RolloutRun()
        me = Origin(self.me, self.replica.incarnation)
        holder = holder_of(before, self.state, key.domain, me)
        due = next_run(before, holder, rollout, own)
        starting = [*(own.takeovers if due.is_active else ()), *own.startable[: due.may_begin]][
            :MAX_BEGUN
        ]
        if due.run == before and not starting:
            return POLL_INTERVAL_S
        return partial(self._write, run=key, rollout=declaration, due=due, starting=starting)

    def _newer_filters(self, run: Run, nodes: RolloutNodes) -> list[str]:
        """Returns the filters of the rollouts whose targets were declared later. A late node gets only the newest."""
        if nodes.spec.HasField("action"):
            return []
        return [
            other.spec.node_filter
            for other_key, other in self._nodes.items()
            if other_key.domain == run.domain
            and other.target > nodes.target
            and self._competes(other_key, other)
        ]

    def _competes(self, run: Run, nodes: RolloutNodes) -> bool:
        owner_run = run.key_in(run.owner).read(self.state)
        is_active = owner_run is not None and ProgressState(owner_run.state) not in _INACTIVE_STATES
        return is_active and not (nodes.spec.HasField("action") or nodes.spec.undoes)

    def _unreachable_children(self, domain: str) -> Collection[str]:
        """Returns the domains directly below whose controllers cannot be reached, and have no sync to come."""
        return freshness_of(self.replica).lost(self.state.authority.children_of(domain))

    def _write(
        self,
        proposal: Proposal,
        run: Run,
        rollout: Declaration,
        due: RunDecision,
        starting: Sequence[tuple[str, int]],
    ) -> PendingWrite | None:
        """Writes the record of a domain, and begins the updates of some nodes. Returns the draft for the others."""
        # A draft can wait, as for a full disk. After a transfer, it would replace the record of the new master.
        if not self.decides(run.domain):
            return None
        is_same = declaration_of(self.state, run.owner, run.subject) == rollout
        if not is_same or not exists(self.state, run.owner, run.subject):
            return None
        if due.run.state and not due.run.HasField("state_time"):
            set_time(due.run.state_time, proposal.wall_ms)
        self._audit(proposal, run, due.run)
        if run.key_in(run.domain).read(proposal) != due.run:
            proposal.write(*run.key_in(run.domain), due.run, principal=self.principal)
        remaining = begin_updates(proposal, run, rollout, due.run.target, starting, self.me)
        return (
            partial(self._write, run=run, rollout=rollout, due=due, starting=remaining)
            if remaining
            else None
        )

    def _audit(self, proposal: Proposal, run: Run, current: facts_pb2.RolloutRun) -> None:
        """Records that a rollout has entered another state, or that its next wave begins."""
        before = run.key_in(run.domain).read(proposal) or facts_pb2.RolloutRun()
        if (current.state, current.released_waves) == (before.state, before.released_waves):
            return
        record = audit_pb2.AuditRecord(
            action="rollout.progressed",
            resource=run.name,
            reason=rollout_pb2.RolloutState.Name(current.state),
            message=current.reason,
            details={"released_waves": str(current.released_waves)},
        )
        self.audit(proposal, run.domain, record)

    def _reconcile_node(self, subject: str) -> Outcome:
        due = self._next_attempt(self.state, subject)
        return (
            partial(self._advance_attempt, subject=subject)
            if due is not None
            else self._requeue_after_s(subject)
        )

    def _requeue_after_s(self, subject: str) -> float | None:
        """Returns the seconds until a node is checked again, or None: time alone can end its attempt."""
        recorded = self._attempt_of(self.state, subject)
        return (
            POLL_INTERVAL_S
            if recorded is not None and AttemptState(recorded[1].state) in UNAVAILABLE
            else None
        )

    def _advance_attempt(self, proposal: Proposal, subject: str) -> None:
        """Writes the next state of a node's attempt. A node that fell back gets its earlier desired state."""
        due = self._next_attempt(proposal, subject)
        if due is None:
            return
        domain, attempt = due
        set_time(attempt.update_time, proposal.wall_ms)
        if attempt.reason == Observation.FELL_BACK.value:
            failed = attempt.target.partition("-")[2]
            refused = [failed, *attempt.refused_targets][:MAX_REFUSED]
            del attempt.refused_targets[:]
            attempt.refused_targets.extend(refused)
            proposal.write(
                domain, subject, DESIRED_STATE, attempt.before, principal=attempt.rollout
            )
        if AttemptState(attempt.state) in _FAILED_STATES:
            report = ACTUAL_STATE.read(proposal, domain, subject)
            details = reported_reason(report or node_pb2.ActualState(), attempt)
            attempt.reason += f": {details}" if details else ""
        proposal.write(*attempt_key(domain, subject), attempt, principal=self.principal)

    def _attempt_of(
        self, facts: Facts, subject: str
    ) -> tuple[str, facts_pb2.RolloutAttempt] | None:
        node_at = find_node(facts, subject)
        if node_at is None or not self.decides(node_at.home.domain):
            return None
        attempt = attempt_key(node_at.home.domain, subject).read(facts)
        return (node_at.home.domain, attempt) if attempt is not None else None

    def _next_attempt(
        self, facts: Facts, subject: str
    ) -> tuple[str, facts_pb2.RolloutAttempt] | None:
        """Returns a node's domain and its attempt in the next state, or None if nothing has changed."""
        recorded = self._attempt_of(facts, subject)
        if recorded is None:
            return None
        domain, attempt = recorded
        report = ACTUAL_STATE.read(facts, domain, subject) or node_pb2.ActualState()
        link = LINK_STATE.read(facts, domain, subject)
        live_since_ms = link.since.ToMilliseconds() if link and link.mode in _LINKED else None
        is_live = live_since_ms is not None
        now_ms = wall_clock_ms()
        limits = limits_of(spec_of(facts, attempt))
        differs = has_other_content(facts, domain, subject, report, attempt.wanted)
        if link is not None and link.HasField("sync_interval"):
            observation = observe_visits(
                attempt, report, limits, now_ms, link, has_other_content=differs
            )
        else:
            observation = observe(
                attempt, report, limits, now_ms, live_since_ms, has_other_content=differs
            )
            if observation is Observation.SOAKED and not self._was_just_heard(subject):
                observation = None
        if attempt.command_id:
            target = Target(domain, attempt.command_id, subject.partition("/")[2])
            observation = observe_command(
                attempt, delivery_to(facts, target), observation, is_live=is_live
            )
        elif (
            observation in (None, Observation.OVERDUE, Observation.FELL_BACK)
            and is_live
            and is_healthy(report, attempt, now_ms, live_since_ms)
            and why_overruled(effective_state(facts, domain, subject), attempt.wanted)
        ):
            observation = Observation.OVERRULED
        transition = (
            TRANSITIONS.get((AttemptState(attempt.state), observation))
            if observation is not None
            else None
        )
        if transition is None or observation is None:
            return None
        attempt.state = transition.to.value  # type: ignore[assignment]
        attempt.reason = observation.value
        return domain, attempt

    def _was_just_heard(self, subject: str) -> bool:
        """Tells whether a node has given a sign of life now. In a large zone, a dead one stays LIVE for a while."""
        now_s = time.monotonic()
        measured = self.replica.connectivity.measured(subject.partition("/")[2], now_s)
        if measured is None or measured.last_seen_s is None:
            return True
        interval_s = self.replica.config.agents.heartbeat_interval_s
        return now_s - measured.last_seen_s <= (1 + LATE_INTERVALS) * interval_s

    def _nodes_of(self, run: Run, spec: rollout_pb2.RolloutSpec, target: str) -> RolloutNodes:
        """Returns the nodes of a run. Reads their attempts if the rollout has changed."""
        nodes = self._nodes.get(run)
        if nodes is None or (nodes.spec, nodes.target) != (spec, target):
            nodes = self._nodes[run] = read_nodes(self.state, run, spec, target)
        return nodes


def read_nodes(state: State, run: Run, spec: rollout_pb2.RolloutSpec, target: str) -> RolloutNodes:
    """Returns the nodes of a run, with their attempts so far. `target` is from `declared`."""
    nodes = RolloutNodes(run.domain, run.name, spec, target)
    for subject in state.subjects_of(run.domain, "attempts"):
        node_id = subject.partition("/")[2]
        attempt = ROLLOUT_ATTEMPT.read(state, run.domain, subject)
        if attempt is not None and lives_in(state, run.domain, f"nodes/{node_id}"):
            nodes.note(node_id, attempt)
    return nodes
