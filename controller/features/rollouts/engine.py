"""The rollout engine, which decides and drafts the next writes for each rollout.

The engine performs no I/O, so the simulation tests can run it unchanged. It works on *runs*: a run is one domain's part
in a rollout. The caller passes in commits and read model updates, receives the affected runs, and calls `decide` for
them. The engine keeps no state for a finished run, and re-evaluates it only when its policy changes or a node falls
behind.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

import numpy as np

from controller.features.rollouts.accounts import has_slots
from controller.features.rollouts.coalescing import find_write_time_ms
from controller.features.rollouts.counts import Counts, sum_by_wave
from controller.features.rollouts.nodes import LocalNodeSummary, RolloutNodes, RolloutSelection, StepStart
from controller.features.rollouts.progress import set_state
from controller.features.rollouts.roles import RolloutRoles
from controller.features.rollouts.rollout import Rollout, owner_run_for_key, read_rollout, read_run_record
from controller.features.rollouts.run import (
    AutomaticStop,
    NextRun,
    RolloutTreeView,
    next_run,
    read_tree_view,
    slot_holder_id,
)
from controller.features.rollouts.sites import draft_resume_with_site, iter_site_failures
from controller.features.rollouts.states import RolloutConditions, derive_state
from controller.features.rollouts.step_drafts import start_job_steps, start_policy_steps
from controller.features.rollouts.waits import describe_waits
from controller.features.rollouts.waves import Rows, is_reachable
from controller.fleet.assignment.record import Step, find_step, read_assignment
from controller.fleet.revisions import marks
from controller.fleet.revisions.sites import (
    ClearanceDraft,
    draft_clearance,
    has_manual_link,
    list_connected_subtree,
    read_clearance_ms,
)
from controller.fleet.rollouts.local_control import draft_end_of_holds
from controller.fleet.rollouts.runs import DomainRun, parse_run_subject, runs_in
from controller.fleet.state_view import StateView, set_time
from controller.fleet.twin.measurements import NodeChange
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.snapshot import Snapshot
from federation.events import aspects
from federation.events.identifiers import Key, Origin
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.internal.v1.assignment_pb2 import NodePolicyStatuses
from souverix.internal.v1.facts_pb2 import RolloutRun
from souverix.v1 import rollout_pb2

#: The node aspects that affect rollout counts. When one changes, the node's row is refreshed before the next decision.
_NODE_ASPECTS: Final = (
    aspects.NODE_ASSIGNMENT,
    aspects.EXISTENCE,
    aspects.PLACEMENT,
    aspects.NODE_SPEC,
    aspects.DESIRED_STATE,
    aspects.LIFECYCLE,
)

#: Aspects that can affect every run: freezes, exceptions to them, and domain ID collisions.
_DOMAIN_ASPECTS: Final = (aspects.DOMAIN_SPEC, aspects.ROLLOUT_EXCEPTION, aspects.NAME_COLLISION)

_JOB_ENDED: Final = (rollout_pb2.ROLLOUT_STATE_COMPLETED, rollout_pb2.ROLLOUT_STATE_EXPIRED)


class RolloutDecision(NamedTuple):
    """A domain's next actions for one rollout."""

    rollout: Rollout
    #: The record and the marks to write, or None if they are up to date.
    update: NextRun | None = None
    starts: Sequence[StepStart] = ()
    #: When to re-evaluate the run even if nothing changes, in milliseconds since the epoch.
    deadline_ms: int | None = None
    #: Whether the controller is acting for a disconnected master-of-record.
    unconfirmed: bool = False

    @property
    def has_writes(self) -> bool:
        """Whether the decision must be passed to `Engine.write`."""
        return self.update is not None or bool(self.starts)


class _ActiveRun(NamedTuple):
    """An unfinished run."""

    nodes: RolloutNodes
    #: The kinds of node change that trigger re-evaluation. A node that is behind its target always triggers it.
    wakes_on: NodeChange


class Engine:
    """Drives the rollouts of `controller` for one leadership term. The caller keeps `roles` up to date."""

    def __init__(self, state: FederationState, controller: str, live: LiveColumns) -> None:
        self._state, self._controller, self._read_model = state, controller, live
        self.roles = RolloutRoles(state, controller)
        self._active_runs: dict[str, dict[DomainRun, _ActiveRun]] = {}
        #: The runs with nodes that wait for a redundancy group, whose other members can be in any domain.
        self._group_waiters: dict[DomainRun, None] = {}
        #: The nodes whose rows must be refreshed, or None for all outdated rows.
        self._changed_nodes: set[str] | None = None
        #: The domains in which every run must be re-evaluated, oldest first. See `pop_stale_runs`.
        self.stale_domains: dict[str, None] = {}

    def runs(self) -> Iterator[DomainRun]:
        """Yields all rollout runs that this controller manages or was managing. The caller must re-evaluate them when
        `roles` changes.
        """
        self._mark_stale(self._state.authority.records)
        yield from self._all_active()
        yield from self.pop_stale_runs()

    def pop_stale_runs(self) -> Iterator[DomainRun]:
        """Empties `stale_domains`, and yields their runs. There can be very many, so the caller may pause."""
        while self.stale_domains:
            del self.stale_domains[domain := next(iter(self.stale_domains))]
            yield from runs_in(self._state, domain)

    def _mark_stale(self, domains: Iterable[str]) -> None:
        self._changed_nodes = None
        self.stale_domains.update(dict.fromkeys(filter(self.roles.manages_rollouts, domains)))

    def active_runs_in(self, domain: str) -> list[DomainRun]:
        """Returns a domain's unfinished runs. Re-evaluate them when a child connects or disconnects."""
        return list(self._active_runs.get(domain, ()))

    def on_commit(self, applied: AppliedCommit) -> list[DomainRun]:
        """Returns the rollout runs that a commit affects, and queues the changed nodes for a read model refresh.

        A change to a domain can also affect finished runs, which the caller must fetch with `pop_stale_runs`.
        """
        runs = [run for key in applied.non_node_keys() for run in self._runs_depending_on(key)]
        if (keys := applied.select_keys(*_DOMAIN_ASPECTS)) or applied.authority_changed:
            changed_domains = applied.authority_domains.union(key.domain for key in keys)
            self._mark_stale(self._state.authority.list_related(changed_domains))
            runs += self._all_active()
        if self._group_waiters and applied.select_keys(aspects.CHANGE_PERMIT):
            runs += self._group_waiters
        domains: dict[str, None] = {}
        for domain, subject, _ in applied.select_keys(*_NODE_ASPECTS):
            if self._active_runs.get(domain) and subject.startswith("nodes/"):
                domains[domain] = None
                if self._changed_nodes is not None:
                    self._changed_nodes.add(subject)
        return list(dict.fromkeys([*runs, *(run for domain in domains for run in self._active_runs[domain])]))

    def on_rows_changed(self, rows: Rows, change: NodeChange) -> list[DomainRun]:
        """Returns the runs that are affected by updated rows of the read model."""
        if change is NodeChange.MEASUREMENTS and not any(self._active_runs.values()):
            return []
        columns = self._read_model.columns
        runs = [] if change is NodeChange.MEASUREMENTS else list(self._group_waiters)
        codes = (columns.column(name, rows).tolist() for name in ("domain", "policy_statuses"))
        for domain_code, policy_statuses_code in sorted(set(zip(*codes, strict=True))):
            domain = columns.values["domain"].values[domain_code]
            runs += [
                run for run, active_run in self._active_runs.get(domain, {}).items() if change & active_run.wakes_on
            ]
            if policy_statuses_code and change is not NodeChange.MEASUREMENTS and self.roles.manages_rollouts(domain):
                statuses = columns.values["policy_statuses"].values[policy_statuses_code]
                runs += [DomainRun(domain, *policy) for policy in find_policies_behind(statuses)]
                runs += [
                    run for run in self._active_runs.get(domain, ()) if run.name in _find_unapplied_policies(statuses)
                ]
        return runs

    def refresh(self, limit: int) -> bool:
        """Refreshes about `limit` outdated rows of the node read model. Returns True once all rows needed by `decide`
        are up to date.
        """
        read_model = self._read_model
        if read_model.has_stale_rows():
            read_model.refresh_slice(limit)
            return False
        if self._changed_nodes is None:
            self._changed_nodes = set(read_model.list_dirty() or ())
        read_model.update_now([self._changed_nodes.pop() for _ in range(min(limit, len(self._changed_nodes)))])
        return not self._changed_nodes

    def has_work(self, run: DomainRun) -> bool:
        """Returns whether a rollout run may have work to do. Finished jobs and policies without a rollout strategy
        normally do not.
        """
        return self._get_rollout_with_work(run) is not None

    def decide(
        self,
        run: DomainRun,
        origin: Origin,
        now_ms: int,
        unreachable_children: Collection[str] = (),
        *,
        has_partial_import: bool = False,
    ) -> RolloutDecision | None:
        """Returns the next actions for a run, or None if the run has no work. Call `refresh` first.

        Args:
            run: The run to evaluate.
            origin: This controller and its log incarnation, which identify the slot holder.
            now_ms: The current time, in milliseconds since the epoch.
            unreachable_children: The child domains that are disconnected.
            has_partial_import: Whether this controller has imported only a part of its parent's latest bundle.

        Raises:
            InvalidWrite: If one of the rollout's node filters is invalid.
        """
        state, rollout = self._state, self._get_rollout_with_work(run)
        active_run = self._active_runs.get(run.domain, {}).pop(run, None)
        self._group_waiters.pop(run, None)
        if rollout is None:
            return None
        previous_record = read_run_record(state, run, run.domain)
        is_acting_master = self.roles.is_acting_master(run.domain)
        slot_holder = (
            previous_record.holder if is_acting_master else slot_holder_id(previous_record, state, run.domain, origin)
        )
        if rollout.job and rollout.job.has_expired(now_ms):
            return (
                _expire_job(rollout, previous_record, slot_holder) if rollout.is_lead and not is_acting_master else None
            )
        nodes = active_run.nodes if active_run else None
        if nodes is None or nodes.rollout != rollout or nodes.rollout.history is not rollout.history:
            nodes = RolloutNodes(state, rollout)
        selection = nodes.select(Snapshot(self._read_model.columns, now_ms, {}), groups=self._read_model.groups)
        if selection.group_limits is not None and selection.awaits_group().any():
            self._group_waiters[run] = None
        tree_view = read_tree_view(state, rollout, unreachable_children, has_partial_import=has_partial_import)
        local_nodes = self._add_unreported_children(
            selection.summary(nodes.wave_count), rollout, tree_view, selection.snapshot
        )
        if not rollout.is_stable:
            local_nodes = local_nodes._replace(
                waits=list(describe_waits(state, rollout, selection, self._read_model.groups))
            )
        if local_nodes.failed and not (rollout.job or rollout.is_aborted):
            local_nodes = local_nodes._replace(sample_failure=_describe_failure(state, run, local_nodes.failed[0]))
        if not (can_deliver := self.roles.can_deliver(run.domain)):
            local_nodes = local_nodes._replace(demand=0)

        # Propagate a child's pause or abort in the same commit as the failure counts that caused it.
        propagates_child_stop = (
            rollout.id is not None and marks.draft_adoption(state, rollout.id, run.domain) is not None
        )
        site_stop = self._find_new_site_failure(rollout, tree_view, now_ms)
        update = next_run(
            previous_record,
            slot_holder,
            replace(rollout, is_paused=True) if propagates_child_stop or site_stop else rollout,
            tree_view,
            local_nodes,
        )
        update = update._replace(stop=update.stop or site_stop)
        if not update.is_finished:
            self._active_runs.setdefault(run.domain, {})[run] = _ActiveRun(nodes, _wake_triggers(rollout, selection))
        steps_to_start = (
            selection.steps_to_start(update.slots, is_covered=update.is_within_budget) if can_deliver else []
        )
        if is_acting_master:
            update, steps_to_start = self._decide_as_stand_in(rollout, previous_record, update.stop, selection)
        if propagates_child_stop or update.stop:
            return RolloutDecision(rollout, update, unconfirmed=is_acting_master)
        write_time_ms = find_write_time_ms(state, run, update.record, now_ms)
        is_record_due = update.record != previous_record and write_time_ms is None
        deadlines_ms = (write_time_ms, nodes.deadline_ms(selection), rollout.job.expire_ms if rollout.job else None)
        return RolloutDecision(
            rollout,
            update if is_record_due or self._needs_mark(rollout, update) else None,
            steps_to_start,
            min(filter(None, deadlines_ms), default=None),
            is_acting_master,
        )

    def write(self, proposal: Proposal, decision: RolloutDecision) -> RolloutDecision | None:
        """Adds a decision's writes to the proposed commit, and returns any remainder for the next commit. The caller
        must then re-evaluate the run.
        """
        rollout, update, starts, _, unconfirmed = decision
        run, roles = rollout.run, self.roles
        # The write may have been delayed, for example by low disk space, and the role or policy may have changed since.
        has_role = roles.manages_rollouts(run.domain) and roles.is_acting_master(run.domain) == unconfirmed
        if not has_role or read_rollout(proposal, run) != rollout:
            return None
        if update is not None:
            self._write_update(proposal, rollout, update, unconfirmed=unconfirmed)
        if not starts:
            return None
        groups = self._read_model.groups
        if rollout.job:
            start_job_steps(proposal, rollout, rollout.job, starts, self._controller, groups)
            return None
        remaining_starts = start_policy_steps(
            proposal, rollout, starts, self._controller, groups, unconfirmed=unconfirmed
        )
        return decision._replace(update=None, starts=remaining_starts) if remaining_starts else None

    def _find_new_site_failure(self, rollout: Rollout, tree_view: RolloutTreeView, now_ms: int) -> AutomaticStop | None:
        """Returns the owner's stop for a site's failure on a revision that is not yet known to work elsewhere."""
        if rollout.is_stable or rollout.is_aborted:
            return None
        stops = (
            AutomaticStop(f"site/{stop.id}", f"in {stop.domain}: {stop.reason}", stop.abort)
            for stop in iter_site_failures(self._state, rollout, tree_view.site_records)
        )
        return next((stop for stop in stops if self._draft_stop(self._state, rollout, stop, now_ms)), None)

    def _needs_mark(self, rollout: Rollout, update: NextRun) -> bool:
        """Returns whether the rollout must be promoted, or cleared for sites."""
        return update.should_promote or (
            update.is_for_sites_only
            and rollout.id is not None
            and read_clearance_ms(self._state, rollout.id, rollout.run.owner) is None
        )

    def _decide_as_stand_in(
        self, rollout: Rollout, previous_record: RolloutRun, stop: AutomaticStop | None, selection: RolloutSelection
    ) -> tuple[NextRun, list[StepStart]]:
        """Returns the actions allowed while the master-of-record is unreachable: pausing or aborting the rollout, and
        starting node updates that need no new budget slot.
        """
        # Only the master-of-record updates the run record, so check the recorded pauses and aborts to avoid handling
        # the same failures twice.
        if stop and not self._draft_stop(self._state, rollout, stop, selection.snapshot.now_ms):
            stop = None
        steps_to_start = selection.starts_without_budget(may_pin=self.roles.may_operate_isolated())
        return NextRun(previous_record, stop=stop), steps_to_start

    def _draft_stop(
        self, state_view: StateView, rollout: Rollout, stop: AutomaticStop, now_ms: int
    ) -> marks.MarksDraft | None:
        """Builds the record for an automatic pause or abort. Returns None if there is nothing new to record."""
        if rollout.id is None:
            return None
        run, draft = rollout.run, marks.draft_stop
        if rollout.site:
            record = read_run_record(state_view, run, run.domain)
            draft = partial(marks.draft_local_stop, run_record=record)
        principal = f"controller:{self._controller}"
        return draft(state_view, rollout.id, run.domain, **stop._asdict(), principal=principal, now_ms=now_ms)

    def _write_update(self, proposal: Proposal, rollout: Rollout, update: NextRun, *, unconfirmed: bool) -> None:
        """Writes the updated run record, along with any pause, abort, clearance or promotion to stable."""
        run, record, now_ms = rollout.run, update.record, proposal.wall_ms
        principal = f"controller:{self._controller}"

        def write_marks(draft: marks.MarksDraft | ClearanceDraft | None) -> None:
            if draft is not None:
                key: Key[Any] = draft[0]
                proposal.write(*key, draft[1], principal=principal, unconfirmed=unconfirmed)

        if not run.is_job:
            write_marks(draft_end_of_holds(proposal, run))
        if rollout.id is not None:
            if stop := update.stop:
                write_marks(self._draft_stop(proposal, rollout, stop, now_ms))
            elif rollout.site and record.epoch != read_run_record(proposal, run, run.domain).epoch:
                write_marks(draft_resume_with_site(proposal, rollout))
            write_marks(child_stop_draft := marks.draft_adoption(proposal, rollout.id, run.domain))
            if child_stop_draft is None:
                if update.should_promote and run.is_owner:
                    write_marks(marks.draft_promotion(proposal, rollout.id, now_ms))
                elif update.should_promote or update.is_for_sites_only:
                    write_marks(draft_clearance(proposal, rollout.id, run.domain, now_ms))
            if (stop or child_stop_draft) and rollout.is_lead and (stopped_rollout := read_rollout(proposal, run)):
                previous_state = record.state
                set_state(record, stopped_rollout)
                if record.state != previous_state:
                    record.ClearField("state_time")
        if record.state and not record.HasField("state_time"):
            set_time(record.state_time, now_ms)
        if not unconfirmed and record != read_run_record(proposal, run, run.domain):
            proposal.write(*run.key_in(run.domain), record, principal=principal)

    def _all_active(self) -> list[DomainRun]:
        return [run for runs in self._active_runs.values() for run in runs]

    def _get_rollout_with_work(self, run: DomainRun) -> Rollout | None:
        """Returns a run's rollout, or None if this controller has no work to do for the run."""
        state = self._state
        is_driven_here = self.roles.manages_rollouts(run.domain) and state.authority.is_within(run.domain, run.owner)
        if not is_driven_here or (rollout := read_rollout(state, run)) is None:
            return None
        if rollout.job:
            return None if _has_job_ended(state, rollout) else rollout
        record = read_run_record(state, run, run.domain)
        if rollout.is_staged or record.state not in (0, rollout_pb2.ROLLOUT_STATE_COMPLETED):
            return rollout
        if run.is_owner and rollout.approval_blocker:
            return rollout
        # Slots from an earlier staged revision may still have to be returned.
        tree = state.authority
        neighbors = {run.domain, tree.records[run.domain].parent, *tree.list_children(run.domain)}
        neighbors.intersection_update(state.domains_of_subject.get(run.key_in(run.domain).subject, ()))
        return rollout if any(has_slots(read_run_record(state, run, domain)) for domain in neighbors) else None

    def _runs_depending_on(self, key: Key) -> Iterable[DomainRun]:
        """Returns the runs that depend on a non-node key."""
        tree = self._state.authority
        if key.aspect == aspects.ROLLOUT_RUN and (run := parse_run_subject(key.domain, key.subject)):
            parent = (tree.get_path(run.domain) or ())[-2:-1]
            affected_domains: Sequence[str] = (*parent, run.domain, *tree.list_children(run.domain))
            if run.is_owner:
                affected_domains = tree.list_subtree(run.owner)
            elif has_manual_link(tree, run.domain):
                affected_domains = (run.owner, *list_connected_subtree(tree, run.domain))
            return [run._replace(domain=domain) for domain in affected_domains if self.roles.manages_rollouts(domain)]
        if owner_run := owner_run_for_key(key):
            self._changed_nodes = None
            return [
                owner_run._replace(domain=domain)
                for domain in tree.list_subtree(owner_run.owner)
                if self.roles.manages_rollouts(domain)
            ]
        if _is_release_key(key):
            return self._all_active()
        return ()

    def _add_unreported_children(
        self, local_nodes: LocalNodeSummary, rollout: Rollout, tree_view: RolloutTreeView, snapshot: Snapshot
    ) -> LocalNodeSummary:
        """Adds the nodes of child domains that have not reported yet to the summary. These nodes are counted as
        deferred.
        """
        if not tree_view.unreported_children:
            return local_nodes
        domains = {
            domain
            for child in tree_view.unreported_children
            for domain in list_connected_subtree(self._state.authority, child)
        }
        rows = np.flatnonzero(snapshot.columns.in_domains(domains))
        waves = RolloutNodes(self._state, rollout).classify(snapshot, rows).waves
        deferred_counts = [Counts(deferred=count) for count in np.bincount(waves).tolist()]
        return local_nodes._replace(waves=sum_by_wave([local_nodes.waves, deferred_counts]))


def affects_assignments(key: Key) -> bool:
    """Returns whether a key belongs to a policy, job, release or domain setting that affects node assignments."""
    return key.aspect in _DOMAIN_ASPECTS or _is_release_key(key) or owner_run_for_key(key) is not None


def _is_release_key(key: Key) -> bool:
    return key.subject.startswith(("artifacts/", "releases/", "uploads/")) or key.aspect == aspects.SUPPLY_POLICY


def _describe_failure(state: FederationState, run: DomainRun, node: str) -> str:
    step = find_step(read_assignment(state, run.domain, f"nodes/{node}"), run.name) or Step()
    return ": ".join(filter(None, (f"{node} failed", step.reason)))


def _has_job_ended(state: FederationState, rollout: Rollout) -> bool:
    """Returns whether a job has completed or expired, or has been aborted and holds no slots."""
    run = rollout.run
    owner_record = read_run_record(state, run, run.owner)
    lead_record = read_run_record(state, run, rollout.site) if rollout.site else owner_record
    if owner_record.state in _JOB_ENDED and rollout.matches_record(owner_record):
        return True
    is_aborted = lead_record.state == rollout_pb2.ROLLOUT_STATE_ABORTED and not lead_record.used
    return (lead_record.state in _JOB_ENDED or is_aborted) and rollout.matches_record(lead_record)


def _expire_job(rollout: Rollout, previous_record: RolloutRun, holder: str) -> RolloutDecision:
    """Returns the decision that expires a job and preserves its node counts. The job is also marked stable, so that
    nodes that completed it are no longer tracked.
    """
    record = RolloutRun()
    record.CopyFrom(previous_record)
    record.MergeFrom(
        RolloutRun(holder=previous_record.holder or holder, revision=rollout.revision, target=rollout.target)
    )
    record.state, record.reason = derive_state(RolloutConditions(rollout, is_expired=True))
    record.is_stalled = False
    record.ClearField("state_time")
    return RolloutDecision(rollout, NextRun(record, should_promote=True))


def _wake_triggers(rollout: Rollout, selection: RolloutSelection) -> NodeChange:
    """Returns the kinds of node change that should trigger re-evaluation of an unfinished run."""
    is_behind, wakes_on = selection.flag_mask("is_behind"), NodeChange.NOTHING
    if (
        rollout.job
        or not rollout.is_stable
        or (selection.in_state("deferred", "blocked", "unapplied") & ~is_behind).any()
    ):
        wakes_on |= NodeChange.FACTS
    deferred_rows = selection.rows[selection.in_state("deferred") & is_behind]
    if len(deferred_rows) and is_reachable(selection.snapshot, deferred_rows).any():
        wakes_on |= NodeChange.MEASUREMENTS
    return wakes_on | NodeChange.POLICIES


@lru_cache(256)
def find_policies_behind(serialized_statuses: bytes) -> list[tuple[str, str]]:
    """Returns the domain and subject of each policy whose target revision is not yet assigned to a node."""
    policies = sorted(NodePolicyStatuses.FromString(serialized_statuses).policies.items())
    names = (name.split("/", 2) for name, policy_status in policies if not policy_status.holds_target)
    return [(owner, subject) for _, owner, subject in names]


@lru_cache(256)
def _find_unapplied_policies(serialized_statuses: bytes) -> frozenset[str]:
    """Returns the names of the policies whose target revision a node holds, but does not report."""
    policies = NodePolicyStatuses.FromString(serialized_statuses).policies
    return frozenset(name for name, policy_status in policies.items() if policy_status.unapplied)
