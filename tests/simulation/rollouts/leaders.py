"""Runs the product's rollout engine and delivery on a simulated leader.

This module replaces only the work queue and the node link. Like them, it never polls, so a missed wakeup stalls a
rollout and fails a check.
"""

from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any

from controller.features.rollouts.engine import Engine, RolloutDecision, affects_assignments
from controller.fleet.assignment.assigned import Assignments
from controller.fleet.assignment.membership import repeat_lost_arrival
from controller.fleet.assignment.record import open_steps, read_assignment, write_assignment
from controller.fleet.assignment.redundancy_groups import read_permit
from controller.fleet.assignment.restore_holds import read_restore_hold
from controller.fleet.assignment.restore_review import (
    has_explained_components,
    release_explained_components,
    review_report,
)
from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import get_delivery_key
from controller.fleet.dispatch.desired_state import DesiredStates, MaintainedState
from controller.fleet.dispatch.permits import Changes as GroupChanges
from controller.fleet.dispatch.permits import PermitDrafter, find_recheck_ms, is_permit_outdated
from controller.fleet.dispatch.tracking import StepProgress, advance_steps
from controller.fleet.gate.rules import Gate
from controller.fleet.revisions.merges import is_merge_due, write_merge
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.state_view import StateView
from controller.fleet.twin.node import find_node
from controller.readmodel.changes import Changes
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.snapshot import Snapshot
from federation.events.aspects import (
    ACTUAL_STATE,
    CHANGE_PERMIT,
    COMMAND,
    DELIVERY,
    DOMAIN_SPEC,
    LINK_STATE,
    NODE_SPEC,
    PLACEMENT,
)
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.writes.placement import (
    copy_late_writes,
    find_late_writes,
    find_lost_arrival,
    find_partial_moves,
    finish_partial_moves,
)
from federation.writes.proposal import Proposal
from souverix.v1 import command_pb2, connectivity_pb2, drift_pb2, node_pb2
from tests.simulation.rollouts.model import Policy
from tests.simulation.rollouts.nodes import Node

if TYPE_CHECKING:
    from tests.simulation.replica import Replica
    from tests.simulation.rollouts.harness import Rollouts

#: How long a leader collects changes before it processes them. Long batches save CPU time, but the faults last only
#: seconds, and rollouts must progress during them.
BATCH_MS, BATCH_DURING_FAULTS_MS = (200, 500), (40, 160)

#: A fleet is at rest if no deadline is closer than this.
HORIZON_MS = 60_000

_ROWS_AT_ONCE = 64


class Leader:
    """One leadership term of one replica."""

    def __init__(self, rollouts: Rollouts, replica: Replica) -> None:
        self._rollouts, self._replica, self._fleet = rollouts, replica, rollouts.fleet
        self._state, self._me = replica.state, replica.controller.name
        self._principal, self._now_ms = f"controller:{self._me}", replica.controller.wall_ms
        self._since_ms = self._now_ms()
        self._changes, self._listeners = Changes(), ExitStack()
        self._live = LiveColumns(self._state, self._changes, self._now_ms)
        self._live.start()
        self.groups = self._live.groups
        self._engine = Engine(self._state, self._me, self._live)
        self._listeners.enter_context(self._live.listen(lambda *rows: self.queue(self._engine.on_rows_changed(*rows))))
        self._desired, self._assignments = DesiredStates(self._state), dict[str, Assignments]()
        #: An ordered set, which keeps the simulation deterministic.
        self._queue: dict[DomainRollout | Node, None] = {}
        self._deadlines_ms: dict[DomainRollout | Node, int] = {}
        self._latest_ms = 0
        #: By node name, the nodes whose permit waits for that node.
        self._permit_waiters: dict[str, dict[Node, None]] = {}
        #: The nodes whose desired state was last built without the changes of an incomplete backlog, in order.
        self._held_nodes: dict[Node, None] = {}
        self._unreachable: set[str] = set()
        self._pending_writes, self._is_scheduled = 0, False
        self.queue([*self._engine.domain_rollouts(), *rollouts.nodes.values()])
        self._merge_policies()
        self.tick()

    @property
    def is_idle(self) -> bool:
        """Whether no work is queued or due soon."""
        is_due = any(ms < self._now_ms() + HORIZON_MS for ms in self._deadlines_ms.values())
        return not (self._queue or self._pending_writes or is_due)

    def queue(self, keys: Iterable[DomainRollout | Node]) -> None:
        """Schedules domain rollouts and nodes for reconciliation."""
        self._queue.update(dict.fromkeys(keys))
        if self._queue and not (self._is_scheduled or self._pending_writes):
            self._is_scheduled = True
            batch_ms = BATCH_MS if self._fleet.healed else BATCH_DURING_FAULTS_MS
            self._replica.later(self._fleet.world.between(*batch_ms), self._work)

    def note(self, applied: AppliedCommit) -> None:
        """Queues the work that a commit causes."""
        self._changes.publish(applied)
        self.queue([*self._engine.on_commit(applied), *self._engine.pop_stale_rollouts()])
        nodes = self._rollouts.nodes
        if (
            applied.authority_changed
            or applied.select_keys(COMMAND)
            or any(map(affects_assignments, applied.non_node_keys()))
        ):
            self._desired, self._assignments = DesiredStates(self._state), {}
            self.queue(nodes.values())
        for domain, subject, _ in applied.select_keys(NODE_SPEC, PLACEMENT):
            node = nodes.get(subject.partition("/")[2])
            if node and self._state.authority.is_master_of_record(self._me, domain):
                node.reassigned_ms = self._fleet.world.now_ms
        subjects = (*applied.nodes(), *(key.subject for key in applied.select_keys(DELIVERY, CHANGE_PERMIT)))
        names = {subject.rpartition("/")[2] for subject in subjects}
        self.queue(node for name, node in nodes.items() if name in names)
        for name in sorted(names):
            self.queue(self._permit_waiters.pop(name, ()))
        if applied.holds_changed:
            # As in `DesiredStateSender`. The commit that ends a hold need not change any key that affects the nodes.
            self.queue(self._held_nodes)
            self._held_nodes.clear()
        if applied.authority_changed or applied.holds_changed or applied.non_node_keys():
            self._merge_policies()
        affects_all = applied.authority_changed or applied.select_keys(DOMAIN_SPEC)
        self._rollouts.waves.note_nodes(nodes if affects_all else names)

    def tick(self) -> None:
        """Queues the work whose deadline has passed, and the domain rollouts whose children have connected or
        disconnected.
        """
        now_ms = self._now_ms()
        is_set_back, self._latest_ms = now_ms < self._latest_ms, now_ms
        self.queue([key for key, ms in self._deadlines_ms.items() if ms <= now_ms or is_set_back])
        fleet, records = self._fleet, self._state.authority.records
        unreachable = {
            domain
            for domain in records
            if (controller := fleet.controller_of_domain.get(domain)) is not None
            and not all(map(fleet.is_linked, fleet.network.path(self._replica.controller.number, controller.number)))
        }
        if unreachable != self._unreachable:
            self._unreachable = unreachable
            self.queue(
                domain_rollout for domain in records for domain_rollout in self._engine.active_rollouts_in(domain)
            )
        if self._engine.roles.update(unreachable.__contains__):
            self.queue([*self._engine.domain_rollouts(), *self._rollouts.nodes.values()])

    def snapshot(self) -> Snapshot:
        """Brings the read model up to date, and returns it."""
        while self._live.refresh_slice(_ROWS_AT_ONCE):
            pass
        return Snapshot(self._live.columns, self._now_ms(), {})

    def _work(self) -> None:
        if self._rollouts.leaders.get(self._replica) is not self or not self._replica.is_leader:
            return
        nodes = [key for key in self._queue if isinstance(key, Node)]
        for node in nodes:
            del self._queue[node]
            self._reconcile_node(node, self._serve(node))
        self._refresh_rows(nodes)
        for domain_rollout in [key for key in self._queue if isinstance(key, DomainRollout)]:
            self._reconcile_rollout(domain_rollout)
        self._is_scheduled = False
        self.queue(())

    def _refresh_rows(self, nodes: list[Node]) -> None:
        """Does the read model's background work. To save CPU time, the rows of other controllers' nodes lag behind."""
        drives = self._engine.roles.manages_rollouts
        if self._live.has_stale_rows():
            self.snapshot()
        elif own := [node.subject for node in nodes if node.moves or drives(node.domain)]:
            self._live.update_now(own)

    def _set_deadline(self, key: DomainRollout | Node, deadline_ms: int | None) -> None:
        self._deadlines_ms.pop(key, None)
        if deadline_ms is not None:
            self._deadlines_ms[key] = deadline_ms
            self._latest_ms = max(self._latest_ms, self._now_ms())

    def _submit(self, key: DomainRollout | Node, write: Callable[[Proposal], Any]) -> None:
        def done(rest: Any, error: Exception | None) -> None:
            self._pending_writes -= 1
            if isinstance(rest, RolloutDecision):
                self._submit(key, partial(self._write_decision, decision=rest))
            self.queue([key] if error is None and isinstance(key, DomainRollout) else [])

        self._pending_writes += 1
        self._replica.submit(write, done)

    # Merge revisions.

    def _merge_policies(self) -> None:
        for policy in self._rollouts.edits:
            if is_merge_due(self._state, *policy):
                self._replica.submit(partial(self._write_merge, policy=policy), lambda *_: None)

    def _write_merge(self, proposal: Proposal, policy: Policy) -> None:
        if is_merge_due(proposal, *policy):
            with self._rollouts.users.recording(proposal, policy):
                write_merge(proposal, *policy)

    # Runs.

    def _reconcile_rollout(self, domain_rollout: DomainRollout) -> None:
        while self._engine.has_work(domain_rollout) and not self._engine.refresh(_ROWS_AT_ONCE):
            pass
        del self._queue[domain_rollout]
        self._rollouts.decisions[domain_rollout.name] += 1
        unreachable = self._unreachable.intersection(self._state.authority.list_children(domain_rollout.domain))
        origin = self._replica.controller.origin(self._state)
        decision = self._engine.decide(domain_rollout, origin, self._now_ms(), unreachable)
        self._set_deadline(domain_rollout, decision.deadline_ms if decision else None)
        if decision is not None and decision.has_writes:
            self._rollouts.waves.check(self._state, decision, self._now_ms())
            self._submit(domain_rollout, partial(self._write_decision, decision=decision))

    def _write_decision(self, proposal: Proposal, decision: RolloutDecision) -> RolloutDecision | None:
        domain, names = decision.rollout.domain_rollout.domain, [start.node for start in decision.starts]
        with (
            self._rollouts.checks.deciding(proposal, decision),
            self._rollouts.groups.admitting(proposal, domain, names),
        ):
            return self._engine.write(proposal, decision)

    # Steps.

    def _reconcile_node(self, node: Node, redeliver_ms: int | None) -> None:
        state, subject, followed = self._state, node.subject, None
        if domain := self._own_domain_of(state, node):
            if domain not in self._assignments:
                self._assignments[domain] = Assignments(state, domain)
            followed = self._follow(self._assignments[domain], node)
            if followed.is_changed:
                self._submit(node, partial(self._write_assignment, node=node))
        deadlines_ms = (redeliver_ms, followed.deadline_ms if followed else None)
        self._set_deadline(node, min(filter(None, deadlines_ms), default=None))
        if node.moves:
            if find_partial_moves(state, self._me, subject):
                self._replica.submit(partial(finish_partial_moves, subject=subject), lambda *_: None)
            elif find_lost_arrival(state, subject):
                self._replica.submit(partial(repeat_lost_arrival, subject=subject), lambda *_: None)
            elif find_late_writes(state, self._me, subject):
                self._replica.submit(partial(copy_late_writes, subject=subject), lambda *_: None)

    def _write_assignment(self, proposal: Proposal, node: Node) -> None:
        if domain := self._own_domain_of(proposal, node):
            followed = self._follow(Assignments(proposal, domain), node)
            if followed.record.tags != read_assignment(proposal, domain, node.subject).tags:
                node.reassigned_ms = self._fleet.world.now_ms
            if followed.is_changed:
                write_assignment(
                    proposal,
                    domain,
                    node.subject,
                    followed.record,
                    self._principal,
                    unconfirmed=self._engine.roles.is_acting_master(domain),
                )
                self._rollouts.checks.followed(proposal, domain, node, followed.record)

    def _follow(self, assignments: Assignments, node: Node) -> StepProgress:
        is_heard = node.is_online or node.domain != self._replica.controller.domain
        return advance_steps(
            assignments.state_view,
            assignments.domain,
            node.subject,
            self._now_ms(),
            lambda: is_heard,
            self._live.groups.find_known_nodes,
            assignments,
            tracking_since_ms=self._since_ms,
        )

    def _own_domain_of(self, state_view: StateView, node: Node) -> str:
        node_at = find_node(state_view, node.subject)
        domain = node_at.placement.domain if node_at else ""
        return domain if self._engine.roles.tracks_steps(domain) else ""

    # The node link.

    def _serve(self, node: Node) -> int | None:
        """Exchanges reports and specs with a node. Returns when its spec can change with the time alone."""
        state, domain = self._state, self._replica.controller.domain
        self._rollouts.rejoin_if_stray(node)
        placement = PLACEMENT.read(state, domain, node.subject)
        if placement is None:
            return None
        if not self._replica.is_up_to_date:
            self.queue([node])
            return None
        is_here, is_calling = placement.domain == domain, node.is_online and node.domain == domain
        self._send_commands(node, is_connected=is_here and is_calling)
        if not is_here:
            return None
        if read_restore_hold(state, domain, node.subject) and has_explained_components(
            Assignments(state, domain).read_node(node.subject)
        ):
            self._submit(node, partial(release_explained_components, domain=domain, subject=node.subject))
        until_ms: int | None = None
        link = LINK_STATE.read(state, domain, node.subject)
        mode = (
            connectivity_pb2.CONNECTIVITY_MODE_LIVE if is_calling else connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED
        )
        if is_calling and ACTUAL_STATE.read(state, domain, node.subject) != node.report:
            self._submit(node, partial(self._write_report, domain=domain, node=node, report=node.report))
        elif is_calling:
            gate = Gate(state, self._live.groups.find_known_nodes, self._now_ms(), has_links=True)
            maintained = self._desired.maintained_state(domain, node.name, gate)
            self._watch_partners(node, maintained)
            delivered, until_ms = maintained.apply, maintained.until_ms
            if any(wait.reason == drift_pb2.WAIT_REASON_BACKLOG_HOLD for wait in maintained.waits):
                self._held_nodes[node] = None
            if maintained.group_changes is not None:
                recheck_ms = self._review_permit(node, maintained.group_changes)
                until_ms = min(filter(None, (until_ms, recheck_ms)), default=None)
            self._rollouts.groups.delivering(state, node, delivered)
            self._rollouts.checks.delivering(state, node, delivered)
            node.open_steps = open_steps(read_assignment(state, domain, node.subject))
            node.unbudgeted_values = self._rollouts.find_unbudgeted_values(state, domain, node, delivered.terms.attempt)
            node.receive(delivered)
        if link is None or link.mode != mode:
            link = connectivity_pb2.LinkState(mode=mode)
            link.since.FromMilliseconds(self._now_ms())
            self._record(node, Key(domain, node.subject, LINK_STATE), link)
        return until_ms

    def _write_report(self, proposal: Proposal, domain: str, node: Node, report: node_pb2.ActualState) -> None:
        review_report(proposal, domain, node.subject, report)
        proposal.write(domain, node.subject, ACTUAL_STATE, report, principal=self._principal)

    def _review_permit(self, node: Node, changes: GroupChanges) -> int | None:
        """Requests or returns a grouped node's permit, and returns when to review it again."""
        domain, now_ms = node.domain, self._now_ms()
        if is_permit_outdated(self._state, domain, node.name, changes, now_ms):
            if not self._live.groups.is_ready:
                self.snapshot()
            self._submit(node, partial(self._write_permit, domain=domain, node=node))
        return find_recheck_ms(read_permit(self._state, domain, node.name), now_ms)

    def _write_permit(self, proposal: Proposal, domain: str, node: Node) -> None:
        gate = Gate(proposal, self._live.groups.find_nodes, self._now_ms(), has_links=True)
        maintained = DesiredStates(proposal).maintained_state(domain, node.name, gate)
        if maintained.group_changes is not None:
            with self._rollouts.groups.admitting(proposal, domain, [node.name]):
                PermitDrafter(proposal, gate).update(domain, node.name, maintained.group_changes)
            self._watch_partners(node, maintained)

    def _watch_partners(self, node: Node, maintained: MaintainedState) -> None:
        for wait in maintained.waits:
            for blocker in wait.group.blockers if wait.group else ():
                self._permit_waiters.setdefault(blocker, {})[node] = None

    def _send_commands(self, node: Node, *, is_connected: bool) -> None:
        state, domain = self._state, self._replica.controller.domain
        for subject in state.iter_subjects(domain, "commands"):
            command = COMMAND.read(state, domain, subject)
            if command is None or node.name not in command.nodes:
                continue
            key = get_delivery_key(DeliveryTarget(domain, command.command_id, node.name))
            if state.siblings(key):
                continue
            result = command_pb2.DELIVERY_STATE_EXPIRED
            remaining_ms = command.expire_time.ToMilliseconds() - self._now_ms()
            if is_connected:
                succeeded = node.run_command(command.command_id)
                result = command_pb2.DELIVERY_STATE_SUCCEEDED if succeeded else command_pb2.DELIVERY_STATE_FAILED
            elif node.domain == domain and 0 < remaining_ms < HORIZON_MS:
                self._rollouts.after(remaining_ms, self.queue, [node])
                continue
            self._record(node, key, command_pb2.Delivery(command_id=command.command_id, node=node.name, state=result))

    def _record(self, node: Node, key: Key, body: Any) -> None:
        self._submit(node, lambda proposal: proposal.write(*key, body, principal=self._principal))
