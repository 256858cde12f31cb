"""Runs the rollout engine on the leader, and tracks the progress of each node's steps.

Each domain updates its own nodes, and does not depend on other controllers as long as it has budget slots.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterator
from copy import deepcopy
from functools import partial
from itertools import chain
from typing import Final

import numpy as np

from controller.features.rollouts.engine import Engine, RolloutDecision, affects_assignments
from controller.features.rollouts.rollout import read_rollout, read_rollout_record
from controller.features.rollouts.waves import Rows
from controller.fleet.assignment.assigned import Assignments
from controller.fleet.assignment.record import Assignment, needs_reassignment, serialize_outline, write_assignment
from controller.fleet.audit.changes import changes_between
from controller.fleet.audit.entries import add_changes
from controller.fleet.connectivity.timing import MIN_GRACE_INTERVALS
from controller.fleet.dispatch.tracking import advance_steps, needs_tracking
from controller.fleet.gate import rules
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.twin.measurements import NodeChange
from controller.fleet.twin.node import find_node
from controller.replica.journal import Journal
from controller.replica.node_rules import get_current_freshness
from controller.replica.reconciler import PendingWrite, Reconciler, ReconcileResult
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import iter_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from controller.sync.links import Links
from federation.events import aspects
from federation.events.identifiers import Key, Origin
from federation.state.applied import AppliedCommit
from federation.writes.proposal import Proposal
from souverix.formatting import enum_field_name
from souverix.internal.v1.assignment_pb2 import STEP_STATE_SUCCEEDED
from souverix.v1 import audit_pb2

#: The maximum time to sleep before rechecking a deadline, in case the wall clock is adjusted.
MAX_WAIT_S: Final = 60.0

#: The number of rows to refresh before yielding to the event loop.
REFRESH_BATCH_ROWS: Final = 8

#: The queue key that triggers a scan for nodes with active steps.
_ALL_NODES: Final = "nodes"

#: The queue key that signals a change in controller connectivity.
_LINKS: Final = "links"

#: The aspects of a node that can advance its steps.
_PROGRESS_ASPECTS: Final = rules.NODE_ASPECTS | {aspects.DELIVERY}

#: If one of these aspects changes while a node's write is queued, its steps are re-evaluated inside the commit.
_STEP_INPUTS: Final = (
    aspects.NODE_ASSIGNMENT,
    aspects.ACTUAL_STATE,
    aspects.LINK_STATE,
    aspects.DESIRED_STATE,
    aspects.NODE_SPEC,
    aspects.PLACEMENT,
    aspects.EXISTENCE,
    aspects.RESTORE_HOLD,
    aspects.LIFECYCLE,
)


class RolloutReconciler(Reconciler[DomainRollout | str]):
    """Reconciles domain rollouts, and the nodes ("nodes/{id}") that have active steps or new tags."""

    commit_interval_s = 0.5
    needs_recovery = True

    def __init__(self, replica: Replica, links: Links) -> None:
        super().__init__(replica)
        self._engine = Engine(self.state, self.controller_id, replica.nodes)
        self._unreachable_children: dict[str, list[str]] = {}
        #: The domain and assignment outline of each node whose steps can be advanced by a report.
        self._tracked_nodes: dict[str, tuple[str, bytes]] = {}
        self._tracking_since_ms = 0
        self._assignments: dict[str, Assignments] = {}
        links.session_listeners.append(partial(self.queue.add, _LINKS))

    async def run(self, journal: Journal) -> None:
        """Runs the reconciler and listens for node read model changes until cancelled."""
        with self.replica.nodes.listen(self._on_rows_changed):
            await super().run(journal)

    def enqueue_initial(self) -> None:
        """Queues all domain rollouts and all nodes with active steps."""
        self._engine = Engine(self.state, self.controller_id, self.replica.nodes)
        self._tracked_nodes.clear()
        self._tracking_since_ms = wall_clock_ms()
        self._assignments.clear()
        self.queue.add(_LINKS)
        self.queue.scan(self._engine.domain_rollouts)
        self.queue.add(_ALL_NODES)

    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues the domain rollouts and nodes that a commit affects."""
        if applied.authority_changed or applied.select_keys(aspects.PEER_LINK):
            self.queue.add(_LINKS)
        self.queue.add_all(self._engine.on_commit(applied))
        if self._engine.stale_domains:
            self.queue.scan(self._engine.pop_stale_rollouts)
        if applied.authority_changed or any(map(affects_assignments, applied.non_node_keys())):
            self._assignments.clear()
            self._review_tracked_nodes()
        elif self._tracked_nodes and (
            applied.holds_changed or any(map(self._has_completed, applied.select_keys(aspects.DOMAIN_ROLLOUT)))
        ):
            self._review_tracked_nodes()
        if any(map(self._engine.roles.tracks_steps, applied.authority_domains)):
            self.queue.add(_ALL_NODES)
        for domain, subject, _ in applied.select_keys(aspects.NODE_ASSIGNMENT, aspects.PLACEMENT):
            if self._engine.roles.tracks_steps(domain) and self.state.siblings(
                Key(domain, subject, aspects.NODE_ASSIGNMENT)
            ):
                self.queue.add(subject)
        if self._tracked_nodes:
            nodes = (f"nodes/{key.subject.rpartition('/')[2]}" for key in applied.select_keys(*_PROGRESS_ASPECTS))
            self.queue.add_all(filter(self._tracked_nodes.__contains__, nodes))

    def _has_completed(self, key: Key) -> bool:
        """Returns whether a rollout record shows a completed rollout, whose updated nodes no longer need tracking."""
        record = key.read(self.state)
        return record is not None and bool(record.has_completed)

    def _on_rows_changed(self, rows: Rows, change: NodeChange) -> None:
        self.queue.add_all(self._engine.on_rows_changed(rows, change))
        if change is not NodeChange.MEASUREMENTS:
            self.queue.add_all(self._find_nodes_to_reassign(rows))

    def _find_nodes_to_reassign(self, rows: Rows) -> list[str]:
        """Returns the nodes in `rows` that this controller must reassign, after a retag or a loss."""
        columns = self.replica.nodes.columns
        codes, statuses = columns.column("policy_statuses", rows), columns.values["policy_statuses"].values
        reassigned_codes = [code for code in set(codes.tolist()) if needs_reassignment(statuses[code])]
        if not reassigned_codes:
            return []
        rows = rows[np.isin(codes, reassigned_codes)]
        domains = (columns.values["domain"].values[code] for code in set(columns.column("domain", rows).tolist()))
        return list(
            columns.subjects(rows[columns.in_domains(set(filter(self._engine.roles.tracks_steps, domains)), rows)])
        )

    async def reconcile(self, key: DomainRollout | str) -> ReconcileResult:
        """Processes one queue key: a domain rollout, a node, a connectivity change or a scan of all nodes."""
        if isinstance(key, DomainRollout):
            return await self._reconcile_rollout(key)
        if key == _LINKS:
            await self._on_links_changed()
            return None
        if key == _ALL_NODES:
            return self._queue_nodes_with_steps()
        return self._reconcile_node(key)

    # Runs.

    async def _reconcile_rollout(self, domain_rollout: DomainRollout) -> ReconcileResult:
        unreachable_children: set[str] = set()
        if self._engine.has_work(domain_rollout):
            await self._load_child_histories(domain_rollout)
            unreachable_children.update(await self._check_links(domain_rollout.domain))
            while not self._engine.refresh(REFRESH_BATCH_ROWS):  # noqa: ASYNC110
                await asyncio.sleep(0)
        origin = Origin(self.controller_id, self.replica.incarnation)
        decision = self._engine.decide(domain_rollout, origin, wall_clock_ms(), unreachable_children)
        if decision is None:
            return None
        return (
            partial(self._write, decision=decision) if decision.has_writes else _requeue_delay_s(decision.deadline_ms)
        )

    async def _load_child_histories(self, domain_rollout: DomainRollout) -> None:
        """Caches each child's view of a new revision in slices. Otherwise, the first decision would build them all."""
        children = self.state.authority.list_children(domain_rollout.domain)
        rollout = read_rollout(self.state, domain_rollout) if children and not domain_rollout.is_job else None
        if rollout and not rollout.matches_record(
            read_rollout_record(self.state, domain_rollout, domain_rollout.domain)
        ):
            async for child in iter_in_slices(children):
                read_rollout(self.state, domain_rollout._replace(domain=child))

    async def _on_links_changed(self) -> None:
        """Queues the work that depends on a controller that has connected or disconnected."""
        if self._engine.roles.update(get_current_freshness(self.replica).is_disconnected):
            self.queue.scan(self._engine.domain_rollouts)
            self.queue.add(_ALL_NODES)
        for domain in list(filter(self._engine.active_rollouts_in, self.state.authority.records)):
            await self._check_links(domain)

    async def _check_links(self, domain: str) -> list[str]:
        """Returns a domain's unreachable children. If that list has changed, also queues the domain's rollouts."""
        children = self.state.authority.list_children(domain)
        freshness = get_current_freshness(self.replica)
        unreachable_children = [
            child
            async for child in iter_in_slices(children)
            if freshness.is_disconnected(child) and not freshness.schedules(child)
        ]
        if unreachable_children != self._unreachable_children.get(domain, []):
            self._unreachable_children[domain] = unreachable_children
            self.queue.add_all(self._engine.active_rollouts_in(domain))
        return unreachable_children

    def _write(self, proposal: Proposal, decision: RolloutDecision) -> PendingWrite | None:
        """Adds a decision's writes to the proposed commit, with an audit entry if the rollout changes state or starts a
        wave.
        """
        domain_rollout = decision.rollout.domain_rollout
        old_record = read_rollout_record(proposal, domain_rollout, domain_rollout.domain)
        remainder = self._engine.write(proposal, decision)
        new_record = read_rollout_record(proposal, domain_rollout, domain_rollout.domain)
        if (new_record.state, new_record.released_waves) != (old_record.state, old_record.released_waves):
            record = audit_pb2.AuditRecord(
                action="rollout.progressed",
                resource=domain_rollout.name,
                reason=f"ROLLOUT_STATE_{enum_field_name(new_record, 'state') or 'UNSPECIFIED'}",
                message=new_record.reason,
                origin=audit_pb2.AUDIT_ORIGIN_ROLLOUT,
                details={"revision": new_record.revision, "released_waves": str(new_record.released_waves)},
            )
            add_changes(record, changes_between("domain_rollout", old_record, new_record))
            self.audit(proposal, domain_rollout.domain, record)
        return None if remainder is None else partial(self._write, decision=remainder)

    # Nodes.

    def _queue_nodes_with_steps(self) -> ReconcileResult:
        """Queues the nodes that a previous leader or master-of-record was tracking."""
        nodes = self.replica.nodes
        if (dirty_nodes := nodes.list_dirty()) is None:
            return self.commit_interval_s
        self.queue.scan(partial(self._iter_nodes_with_steps, dirty_nodes, has_stale_rows=nodes.has_stale_rows()))
        return None

    def _iter_nodes_with_steps(self, dirty_nodes: list[str], *, has_stale_rows: bool) -> Iterator[str | None]:
        """Yields the nodes whose rows show active steps or a due reassignment, or may fail to.

        None lets the queue pause. A stale row still shows its node's steps, unless a change of authority has selected
        another of several concurrent values or placements.
        """
        columns, table = self.replica.nodes.columns, self.state.table
        tracks_steps = self._engine.roles.tracks_steps
        for domain in list(filter(tracks_steps, self.state.authority.records)):
            rows = np.flatnonzero(columns.in_domains({domain}))
            codes, outlines = columns.column("steps", rows), columns.values["steps"].values
            for code in np.unique(codes).tolist():
                if code and needs_tracking(outlines[code], self._assignments_in(domain)):
                    yield from columns.subjects(rows[codes == code])
                yield None
            yield from self._find_nodes_to_reassign(rows)
            if has_stale_rows:
                yield from list(table.iter_concurrent_nodes(domain))
            yield None
        for subject in chain(dirty_nodes, table.shared_nodes if has_stale_rows else ()):
            yield subject if any(map(tracks_steps, table.find_domains(subject))) else None

    def _review_tracked_nodes(self) -> None:
        """After a policy or job has changed, queues nodes with unfinished steps and stops tracking finished nodes."""
        groups = defaultdict(list)
        for subject, group in self._tracked_nodes.items():
            groups[group].append(subject)
        for (domain, assignment_summary), node_names in groups.items():
            record = Assignment.FromString(assignment_summary)
            if any(step.state != STEP_STATE_SUCCEEDED for step in record.steps):
                self.queue.add_all(node_names)
            elif not needs_tracking(assignment_summary, self._assignments_in(domain)):
                for subject in node_names:
                    del self._tracked_nodes[subject]

    def _reconcile_node(self, subject: str) -> ReconcileResult:
        """Advances a node's rollout steps. Returns the write to commit, or the delay until the node's next deadline."""
        self._tracked_nodes.pop(subject, None)
        node = find_node(self.state, subject)
        if node is None or not self._engine.roles.tracks_steps(domain := node.placement.domain):
            return None
        assignments, has_recent_heartbeat = self._assignments_in(domain), partial(self._has_recent_heartbeat, subject)
        find_nodes = self.replica.nodes.groups.find_known_nodes
        advance = partial(advance_steps, tracking_since_ms=self._tracking_since_ms)
        record, is_changed, deadline_ms = advance(
            self.state, domain, subject, wall_clock_ms(), has_recent_heartbeat, find_nodes, assignments
        )
        assignment_summary = serialize_outline(record)
        if deadline_ms or is_changed or needs_tracking(assignment_summary, assignments):
            self._tracked_nodes[subject] = domain, assignment_summary
        if not is_changed:
            return _requeue_delay_s(deadline_ms)
        keys = [Key(domain, subject, aspect) for aspect in _STEP_INPUTS]
        inputs = list(map(self.state.siblings, keys))

        def write(proposal: Proposal) -> None:
            if not self._engine.roles.tracks_steps(domain):
                return
            save = partial(write_assignment, unconfirmed=self._engine.roles.is_acting_master(domain))
            if self._assignments.get(domain) is assignments and list(map(proposal.siblings, keys)) == inputs:
                save(proposal, domain, subject, deepcopy(record), self.principal)
            elif (current := find_node(proposal, subject)) and current.placement.domain == domain:
                refreshed = advance(proposal, domain, subject, wall_clock_ms(), has_recent_heartbeat, find_nodes)
                if refreshed.is_changed:
                    save(proposal, domain, subject, refreshed.record, self.principal)

        return write

    def _assignments_in(self, domain: str) -> Assignments:
        if domain not in self._assignments:
            self._assignments[domain] = Assignments(self.state, domain)
        return self._assignments[domain]

    def _has_recent_heartbeat(self, subject: str) -> bool:
        """Returns whether a node's last heartbeat is recent. In a large zone, a dead node stays LIVE for a while."""
        now_s = time.monotonic()
        measurements = self.replica.connectivity.get_measurements(subject.partition("/")[2], now_s)
        if measurements is None or measurements.last_seen_s is None:
            return True
        interval_s = self.replica.config.agents.heartbeat_interval_s
        return now_s - measurements.last_seen_s <= (1 + MIN_GRACE_INTERVALS) * interval_s


def _requeue_delay_s(deadline_ms: int | None) -> float | None:
    return None if deadline_ms is None else min(MAX_WAIT_S, max(1, deadline_ms - wall_clock_ms()) / 1000)
