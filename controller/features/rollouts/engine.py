"""The rollout engine, which decides and drafts the next writes for each rollout.

The engine performs no I/O, so the simulation tests can run it unchanged. It works on *domain rollouts*: a domain
rollout is one domain's part in a rollout. The caller passes in commits and read model updates, receives the affected
domain rollouts, and calls `decide` for them. The engine keeps no state for a finished domain rollout, and re-evaluates
it only when its policy changes or a node falls behind.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

import numpy as np

from controller.features.rollouts.accounts import has_slots
from controller.features.rollouts.backlog_holds import find_held_nodes
from controller.features.rollouts.coalescing import find_write_time_ms
from controller.features.rollouts.counts import Counts, sum_by_wave
from controller.features.rollouts.denials import Denials
from controller.features.rollouts.next_record import (
    AutomaticStop,
    NextRecord,
    RolloutTreeView,
    next_record,
    read_tree_view,
    slot_holder_id,
)
from controller.features.rollouts.nodes import LocalNodeSummary, RolloutNodes, RolloutSelection, StepStart
from controller.features.rollouts.progress import set_state
from controller.features.rollouts.roles import RolloutRoles
from controller.features.rollouts.rollout import Rollout, owner_rollout_for_key, read_rollout, read_rollout_record
from controller.features.rollouts.sites import draft_resume_with_site, iter_site_failures
from controller.features.rollouts.states import RolloutConditions, derive_state
from controller.features.rollouts.step_drafts import start_job_steps, start_policy_steps
from controller.features.rollouts.waits import describe_blocking_wait, describe_waits
from controller.features.rollouts.waves import Rows, is_reachable
from controller.fleet.assignment.record import Step, find_step, read_assignment
from controller.fleet.revisions import decisions
from controller.fleet.revisions.sites import (
    ClearanceDraft,
    draft_clearance,
    has_manual_link,
    list_connected_subtree,
    read_clearance_ms,
)
from controller.fleet.rollouts.domain_rollouts import (
    DomainRollout,
    domain_rollouts_in,
    list_finished_revisions,
    parse_record_subject,
)
from controller.fleet.rollouts.local_control import draft_end_of_holds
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
from souverix.internal.v1.records_pb2 import DomainRolloutRecord
from souverix.v1 import rollout_pb2

#: The node aspects that affect rollout counts. When one changes, the node's row is refreshed before the next decision.
_NODE_ASPECTS: Final = (
    aspects.NODE_ASSIGNMENT,
    aspects.EXISTENCE,
    aspects.PLACEMENT,
    aspects.NODE_SPEC,
    aspects.DESIRED_STATE,
    aspects.LIFECYCLE,
    aspects.RESTORE_HOLD,
    aspects.BACKLOG_LIFT,
)

#: Aspects that can affect every domain rollout: freezes, exceptions to them, and domain ID collisions.
_DOMAIN_ASPECTS: Final = (
    aspects.DOMAIN_SPEC,
    aspects.ROLLOUT_EXCEPTION,
    aspects.NAME_COLLISION,
    aspects.STREAM_REVOKED,
)

_JOB_ENDED: Final = (rollout_pb2.ROLLOUT_STATE_COMPLETED, rollout_pb2.ROLLOUT_STATE_EXPIRED)


class RolloutDecision(NamedTuple):
    """A domain's next actions for one rollout."""

    rollout: Rollout
    #: The record and the decisions to write, or None if they are up to date.
    update: NextRecord | None = None
    starts: Sequence[StepStart] = ()
    #: When to re-evaluate the domain rollout even if nothing changes, in milliseconds since the epoch.
    deadline_ms: int | None = None
    #: Whether the controller is acting for a disconnected master-of-record.
    unconfirmed: bool = False

    @property
    def has_writes(self) -> bool:
        """Whether the decision must be passed to `Engine.write`."""
        return self.update is not None or bool(self.starts)


class _ActiveRollout(NamedTuple):
    """An unfinished domain rollout."""

    nodes: RolloutNodes
    #: The kinds of node change that trigger re-evaluation. A node that is behind its target always triggers it.
    wakes_on: NodeChange
    denials: Denials


class Engine:
    """Drives the rollouts of `controller` for one leadership term. The caller keeps `roles` up to date."""

    def __init__(self, state: FederationState, controller: str, live: LiveColumns) -> None:
        self._state, self._controller, self._read_model = state, controller, live
        self.roles = RolloutRoles(state, controller)
        self._active_rollouts: dict[str, dict[DomainRollout, _ActiveRollout]] = {}
        #: The domain rollouts with nodes that wait for a redundancy group, whose other members can be in any domain.
        self._group_waiters: dict[DomainRollout, None] = {}
        #: The nodes whose rows must be refreshed, or None for all outdated rows.
        self._changed_nodes: set[str] | None = None
        #: The domains in which every domain rollout must be re-evaluated, oldest first. See `pop_stale_rollouts`.
        self.stale_domains: dict[str, None] = {}

    def domain_rollouts(self) -> Iterator[DomainRollout]:
        """Yields all domain rollouts that this controller manages or was managing. The caller must re-evaluate them
        when `roles` changes.
        """
        self._mark_stale(self._state.authority.records)
        yield from self._all_active()
        yield from self.pop_stale_rollouts()

    def pop_stale_rollouts(self) -> Iterator[DomainRollout]:
        """Empties `stale_domains`, and yields their domain rollouts. There can be very many, so the caller may
        pause.
        """
        while self.stale_domains:
            del self.stale_domains[domain := next(iter(self.stale_domains))]
            yield from domain_rollouts_in(self._state, domain)

    def _mark_stale(self, domains: Iterable[str]) -> None:
        self._changed_nodes = None
        self.stale_domains.update(dict.fromkeys(filter(self.roles.manages_rollouts, domains)))

    def active_rollouts_in(self, domain: str) -> list[DomainRollout]:
        """Returns a domain's unfinished rollouts. Re-evaluate them when a child connects or disconnects."""
        return list(self._active_rollouts.get(domain, ()))

    def on_commit(self, applied: AppliedCommit) -> list[DomainRollout]:
        """Returns the domain rollouts that a commit affects, and queues the changed nodes for a read model refresh.

        A change to a domain can also affect finished domain rollouts, which the caller must fetch with
        `pop_stale_rollouts`.
        """
        domain_rollouts = [
            domain_rollout for key in applied.non_node_keys() for domain_rollout in self._rollouts_depending_on(key)
        ]
        if (keys := applied.select_keys(*_DOMAIN_ASPECTS)) or applied.authority_changed:
            changed_domains = applied.authority_domains.union(key.domain for key in keys)
            self._mark_stale(self._state.authority.list_related(changed_domains))
            domain_rollouts += self._all_active()
        elif applied.holds_changed or applied.select_keys(aspects.ROLLOUT_DECISION_LOG, aspects.POLICY_HISTORY):
            # The pause of an unstaged policy also holds the steps of other policies.
            domain_rollouts += self._all_active()
        if self._group_waiters and applied.select_keys(aspects.CHANGE_PERMIT):
            domain_rollouts += self._group_waiters
        domains: dict[str, None] = {}
        for domain, subject, _ in applied.select_keys(*_NODE_ASPECTS):
            if self._active_rollouts.get(domain) and subject.startswith("nodes/"):
                domains[domain] = None
                if self._changed_nodes is not None:
                    self._changed_nodes.add(subject)
        return list(
            dict.fromkeys(
                [
                    *domain_rollouts,
                    *(domain_rollout for domain in domains for domain_rollout in self._active_rollouts[domain]),
                ]
            )
        )

    def on_rows_changed(self, rows: Rows, change: NodeChange) -> list[DomainRollout]:
        """Returns the domain rollouts that are affected by updated rows of the read model."""
        if change is NodeChange.MEASUREMENTS and not any(self._active_rollouts.values()):
            return []
        columns = self._read_model.columns
        domain_rollouts = [] if change is NodeChange.MEASUREMENTS else list(self._group_waiters)
        codes = (columns.column(name, rows).tolist() for name in ("domain", "policy_statuses"))
        for domain_code, policy_statuses_code in sorted(set(zip(*codes, strict=True))):
            domain = columns.values["domain"].values[domain_code]
            domain_rollouts += [
                domain_rollout
                for domain_rollout, active_rollout in self._active_rollouts.get(domain, {}).items()
                if change & active_rollout.wakes_on
            ]
            if policy_statuses_code and change is not NodeChange.MEASUREMENTS and self.roles.manages_rollouts(domain):
                statuses = columns.values["policy_statuses"].values[policy_statuses_code]
                domain_rollouts += [DomainRollout(domain, *policy) for policy in find_policies_behind(statuses)]
                domain_rollouts += [
                    domain_rollout
                    for domain_rollout in self._active_rollouts.get(domain, ())
                    if domain_rollout.name in _find_unapplied_policies(statuses)
                ]
        return domain_rollouts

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

    def has_work(self, domain_rollout: DomainRollout) -> bool:
        """Returns whether a domain rollout may have work to do. Finished jobs and policies without a rollout strategy
        normally do not.
        """
        return self._get_rollout_with_work(domain_rollout) is not None

    def decide(
        self, domain_rollout: DomainRollout, origin: Origin, now_ms: int, unreachable_children: Collection[str] = ()
    ) -> RolloutDecision | None:
        """Returns the next actions for a domain rollout, or None if the domain rollout has no work. Call `refresh`
        first.

        Args:
            domain_rollout: The domain rollout to evaluate.
            origin: This controller and its log incarnation, which identify the slot holder.
            unreachable_children: The child domains that are disconnected.

        Raises:
            InvalidWrite: If one of the rollout's node filters is invalid.
        """
        state, rollout = self._state, self._get_rollout_with_work(domain_rollout)
        active_rollout = self._active_rollouts.get(domain_rollout.domain, {}).pop(domain_rollout, None)
        self._group_waiters.pop(domain_rollout, None)
        if rollout is None:
            return None
        previous_record = read_rollout_record(state, domain_rollout, domain_rollout.domain)
        is_acting_master = self.roles.is_acting_master(domain_rollout.domain)
        slot_holder = (
            previous_record.holder
            if is_acting_master
            else slot_holder_id(previous_record, state, domain_rollout.domain, origin)
        )
        if rollout.job and rollout.job.has_expired(now_ms):
            return (
                _expire_job(rollout, previous_record, slot_holder) if rollout.is_lead and not is_acting_master else None
            )
        groups = self._read_model.groups
        if active_rollout and (known := active_rollout.nodes.rollout) == rollout and known.history is rollout.history:
            nodes, _, denials = active_rollout
        else:
            nodes, denials = RolloutNodes(state, rollout), Denials(state, rollout, groups)
        snapshot = Snapshot(self._read_model.columns, now_ms, {})
        selection = nodes.select(snapshot, groups=groups, find_denied=denials.recheck)
        if selection.group_limits is not None and selection.awaits_group().any():
            self._group_waiters[domain_rollout] = None
        tree_view = read_tree_view(state, rollout, unreachable_children)
        if state.backlog_holds:
            selection = selection._replace(held_indexes=find_held_nodes(state, rollout, selection))
            tree_view = replace(tree_view, is_backlog_held=bool(len(selection.held_indexes)))
        local_nodes = self._add_unreported_children(
            selection.summary(nodes.wave_count), rollout, tree_view, selection.snapshot
        )
        if not rollout.is_stable:
            local_nodes = local_nodes._replace(waits=list(describe_waits(state, rollout, selection, groups)))
        if blocking_wait := describe_blocking_wait(state, rollout, selection, groups):
            local_nodes = local_nodes._replace(blocking_wait=blocking_wait)
        if local_nodes.failed and not (rollout.job or rollout.is_aborted):
            local_nodes = local_nodes._replace(
                sample_failure=_describe_failure(state, domain_rollout, local_nodes.failed[0])
            )
        if not (can_deliver := self.roles.can_deliver(domain_rollout.domain)):
            local_nodes = local_nodes._replace(demand=0)

        # Propagate a child's pause or abort in the same commit as the failure counts that caused it.
        propagates_child_stop = bool(_draft_adoptions(state, rollout))
        site_stop = self._find_new_site_failure(rollout, tree_view, now_ms)
        update = next_record(
            previous_record,
            slot_holder,
            replace(rollout, is_paused=True) if propagates_child_stop or site_stop else rollout,
            tree_view,
            local_nodes,
        )
        update = update._replace(stop=update.stop or site_stop)
        if not update.is_finished:
            self._active_rollouts.setdefault(domain_rollout.domain, {})[domain_rollout] = _ActiveRollout(
                nodes, _wake_triggers(rollout, selection), denials
            )
        steps_to_start = (
            selection.steps_to_start(update.slots, is_covered=update.is_within_budget) if can_deliver else []
        )
        if is_acting_master:
            update, steps_to_start = self._decide_as_stand_in(rollout, previous_record, update.stop, selection)
        if propagates_child_stop or update.stop:
            return RolloutDecision(rollout, update, unconfirmed=is_acting_master)
        write_time_ms = find_write_time_ms(state, domain_rollout, update.record, now_ms)
        is_record_due = update.record != previous_record and write_time_ms is None
        expire_ms = rollout.job.expire_ms if rollout.job else None
        deadlines_ms = (write_time_ms, nodes.deadline_ms(selection), denials.find_recheck_ms(now_ms), expire_ms)
        return RolloutDecision(
            rollout,
            update if is_record_due or self._needs_mark(rollout, update) else None,
            steps_to_start,
            min(filter(None, deadlines_ms), default=None),
            is_acting_master,
        )

    def write(self, proposal: Proposal, decision: RolloutDecision) -> RolloutDecision | None:
        """Adds a decision's writes to the proposed commit, and returns any remainder for the next commit. The caller
        must then re-evaluate the domain rollout.
        """
        rollout, update, starts, _, unconfirmed = decision
        domain_rollout, roles = rollout.domain_rollout, self.roles
        # The write may have been delayed, for example by low disk space, and the role or policy may have changed since.
        has_role = (
            roles.manages_rollouts(domain_rollout.domain)
            and roles.is_acting_master(domain_rollout.domain) == unconfirmed
        )
        if not has_role or read_rollout(proposal, domain_rollout) != rollout:
            return None
        if update is not None:
            self._write_update(proposal, rollout, update, unconfirmed=unconfirmed)
        if not starts:
            return None
        groups, on_denial = self._read_model.groups, partial(self._record_denial, domain_rollout)
        if rollout.job:
            start_job_steps(proposal, rollout, rollout.job, starts, self._controller, groups, on_denial)
            return None
        remaining_starts = start_policy_steps(
            proposal, rollout, starts, self._controller, groups, on_denial, unconfirmed=unconfirmed
        )
        return decision._replace(update=None, starts=remaining_starts) if remaining_starts else None

    def _record_denial(self, domain_rollout: DomainRollout, node: str) -> None:
        active_rollout = self._active_rollouts.get(domain_rollout.domain, {}).get(domain_rollout)
        if active_rollout and (row := self._read_model.columns.ids.find_row(node)) is not None:
            active_rollout.denials.add(row)

    def _find_new_site_failure(self, rollout: Rollout, tree_view: RolloutTreeView, now_ms: int) -> AutomaticStop | None:
        """Returns the owner's stop for a site's failure on a revision that is not yet known to work elsewhere."""
        if rollout.site or rollout.is_stable or rollout.is_aborted:
            return None
        stops = (
            AutomaticStop(f"site/{stop.id}", f"in {stop.domain}: {stop.reason}", stop.abort)
            for stop in iter_site_failures(self._state, rollout, tree_view.site_records)
        )
        return next((stop for stop in stops if self._draft_stop(self._state, rollout, stop, now_ms)), None)

    def _needs_mark(self, rollout: Rollout, update: NextRecord) -> bool:
        """Returns whether the rollout must be promoted, or cleared for sites."""
        return update.should_promote or (
            update.is_for_sites_only
            and rollout.id is not None
            and read_clearance_ms(self._state, rollout.id, rollout.domain_rollout.owner) is None
        )

    def _decide_as_stand_in(
        self,
        rollout: Rollout,
        previous_record: DomainRolloutRecord,
        stop: AutomaticStop | None,
        selection: RolloutSelection,
    ) -> tuple[NextRecord, list[StepStart]]:
        """Returns the actions allowed while the master-of-record is unreachable: pausing or aborting the rollout, and
        starting node updates that need no new budget slot.
        """
        # Only the master-of-record updates the rollout record, so check the recorded pauses and aborts to avoid
        # handling the same failures twice.
        if stop and not self._draft_stop(self._state, rollout, stop, selection.snapshot.now_ms):
            stop = None
        steps_to_start = selection.starts_without_budget(may_pin=self.roles.may_operate_isolated())
        return NextRecord(previous_record, stop=stop), steps_to_start

    def _draft_stop(
        self, state_view: StateView, rollout: Rollout, stop: AutomaticStop, now_ms: int
    ) -> decisions.DecisionLogDraft | None:
        """Builds the record for an automatic pause or abort. Returns None if there is nothing new to record."""
        if rollout.id is None:
            return None
        domain_rollout, draft = rollout.domain_rollout, decisions.draft_stop
        if rollout.site:
            record = read_rollout_record(state_view, domain_rollout, domain_rollout.domain)
            finished_revisions = list_finished_revisions(state_view, domain_rollout)
            draft = partial(decisions.draft_local_stop, rollout_record=record, finished_revisions=finished_revisions)
        principal = f"controller:{self._controller}"
        return draft(
            state_view, rollout.id, domain_rollout.domain, **stop._asdict(), principal=principal, now_ms=now_ms
        )

    def _write_update(self, proposal: Proposal, rollout: Rollout, update: NextRecord, *, unconfirmed: bool) -> None:
        """Writes the updated rollout record, along with any pause, abort, clearance or promotion to stable."""
        domain_rollout, record, now_ms = rollout.domain_rollout, update.record, proposal.wall_ms
        principal = f"controller:{self._controller}"

        def write_decisions(draft: decisions.DecisionLogDraft | ClearanceDraft | None) -> None:
            if draft is not None:
                key: Key[Any] = draft[0]
                proposal.write(*key, draft[1], principal=principal, unconfirmed=unconfirmed)

        if not domain_rollout.is_job:
            write_decisions(draft_end_of_holds(proposal, domain_rollout))
        if rollout.id is not None:
            if stop := update.stop:
                write_decisions(self._draft_stop(proposal, rollout, stop, now_ms))
            elif (
                rollout.site
                and record.epoch != read_rollout_record(proposal, domain_rollout, domain_rollout.domain).epoch
            ):
                write_decisions(draft_resume_with_site(proposal, rollout))
            for draft in (adoptions := _draft_adoptions(proposal, rollout)):
                write_decisions(draft)
            if not adoptions:
                if update.should_promote and domain_rollout.is_owner:
                    write_decisions(decisions.draft_promotion(proposal, rollout.id, now_ms))
                elif update.should_promote or update.is_for_sites_only:
                    write_decisions(draft_clearance(proposal, rollout.id, domain_rollout.domain, now_ms))
            if (stop or adoptions) and rollout.is_lead and (stopped_rollout := read_rollout(proposal, domain_rollout)):
                previous_state = record.state
                set_state(record, stopped_rollout)
                if record.state != previous_state:
                    record.ClearField("state_time")
        if record.state and not record.HasField("state_time"):
            set_time(record.state_time, now_ms)
        if not unconfirmed and record != read_rollout_record(proposal, domain_rollout, domain_rollout.domain):
            proposal.write(*domain_rollout.key_in(domain_rollout.domain), record, principal=principal)

    def _all_active(self) -> list[DomainRollout]:
        return [
            domain_rollout for domain_rollouts in self._active_rollouts.values() for domain_rollout in domain_rollouts
        ]

    def _get_rollout_with_work(self, domain_rollout: DomainRollout) -> Rollout | None:
        """Returns the `Rollout` of a domain rollout, or None if this controller has no work to do for it."""
        state = self._state
        is_driven_here = self.roles.manages_rollouts(domain_rollout.domain) and state.authority.is_within(
            domain_rollout.domain, domain_rollout.owner
        )
        if not is_driven_here or (rollout := read_rollout(state, domain_rollout)) is None:
            return None
        if rollout.job:
            return None if _has_job_ended(state, rollout) else rollout
        record = read_rollout_record(state, domain_rollout, domain_rollout.domain)
        if rollout.is_staged or record.state not in (0, rollout_pb2.ROLLOUT_STATE_COMPLETED):
            return rollout
        if domain_rollout.is_owner and rollout.approval_blocker:
            return rollout
        # Slots from an earlier staged revision may still have to be returned.
        tree = state.authority
        neighbors = {
            domain_rollout.domain,
            tree.records[domain_rollout.domain].parent,
            *tree.list_children(domain_rollout.domain),
        }
        neighbors.intersection_update(
            state.domains_of_subject.get(domain_rollout.key_in(domain_rollout.domain).subject, ())
        )
        return (
            rollout
            if any(has_slots(read_rollout_record(state, domain_rollout, domain)) for domain in neighbors)
            else None
        )

    def _rollouts_depending_on(self, key: Key) -> Iterable[DomainRollout]:
        """Returns the domain rollouts that depend on a non-node key."""
        tree = self._state.authority
        if key.aspect == aspects.DOMAIN_ROLLOUT and (domain_rollout := parse_record_subject(key.domain, key.subject)):
            parent = (tree.get_path(domain_rollout.domain) or ())[-2:-1]
            affected_domains: Sequence[str] = (
                *parent,
                domain_rollout.domain,
                *tree.list_children(domain_rollout.domain),
            )
            if domain_rollout.is_owner:
                affected_domains = tree.list_subtree(domain_rollout.owner)
            elif has_manual_link(tree, domain_rollout.domain):
                path = tree.get_path(domain_rollout.domain) or ()
                outer_sites = [domain for domain in path[:-1] if has_manual_link(tree, domain)]
                site_domains = list_connected_subtree(tree, domain_rollout.domain)
                affected_domains = (domain_rollout.owner, *outer_sites, *site_domains)
            return [
                domain_rollout._replace(domain=domain)
                for domain in affected_domains
                if self.roles.manages_rollouts(domain)
            ]
        if owner_rollout := owner_rollout_for_key(key):
            self._changed_nodes = None
            return [
                owner_rollout._replace(domain=domain)
                for domain in tree.list_subtree(owner_rollout.owner)
                if self.roles.manages_rollouts(domain)
            ]
        if _is_release_key(key):
            return self._all_active()
        if key.aspect in (aspects.REVOCATION, aspects.CERTIFICATE_AUTHORITY):  # Either can revoke a job's author.
            return [domain_rollout for domain_rollout in self._all_active() if domain_rollout.is_job]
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
    return key.aspect in _DOMAIN_ASPECTS or _is_release_key(key) or owner_rollout_for_key(key) is not None


def _draft_adoptions(state_view: StateView, rollout: Rollout) -> list[decisions.DecisionLogDraft]:
    """Drafts the writes that copy the subdomains' new pauses and aborts of a rollout into its domain."""
    domain = rollout.domain_rollout.domain
    return list(filter(None, (decisions.draft_adoption(state_view, source, domain) for source in rollout.stop_sources)))


def _is_release_key(key: Key) -> bool:
    return key.subject.startswith(("artifacts/", "releases/", "uploads/")) or key.aspect == aspects.SUPPLY_POLICY


def _describe_failure(state: FederationState, domain_rollout: DomainRollout, node: str) -> str:
    step = find_step(read_assignment(state, domain_rollout.domain, f"nodes/{node}"), domain_rollout.name) or Step()
    return ": ".join(filter(None, (f"{node} failed", step.reason)))


def _has_job_ended(state: FederationState, rollout: Rollout) -> bool:
    """Returns whether a job has completed or expired, or has been aborted and holds no slots."""
    domain_rollout = rollout.domain_rollout
    owner_record = read_rollout_record(state, domain_rollout, domain_rollout.owner)
    lead_record = read_rollout_record(state, domain_rollout, rollout.site) if rollout.site else owner_record
    if owner_record.state in _JOB_ENDED and rollout.matches_record(owner_record):
        return True
    is_aborted = lead_record.state == rollout_pb2.ROLLOUT_STATE_ABORTED and not lead_record.used
    return (lead_record.state in _JOB_ENDED or is_aborted) and rollout.matches_record(lead_record)


def _expire_job(rollout: Rollout, previous_record: DomainRolloutRecord, holder: str) -> RolloutDecision:
    """Returns the decision that expires a job and preserves its node counts. The job is also marked stable, so that
    nodes that completed it are no longer tracked.
    """
    record = DomainRolloutRecord()
    record.CopyFrom(previous_record)
    record.MergeFrom(
        DomainRolloutRecord(holder=previous_record.holder or holder, revision=rollout.revision, target=rollout.target)
    )
    record.state, record.reason = derive_state(RolloutConditions(rollout, is_expired=True))
    record.is_stalled = False
    record.ClearField("state_time")
    return RolloutDecision(rollout, NextRecord(record, should_promote=True))


def _wake_triggers(rollout: Rollout, selection: RolloutSelection) -> NodeChange:
    """Returns the kinds of node change that should trigger re-evaluation of an unfinished domain rollout."""
    is_behind, wakes_on = selection.flag_mask("is_behind"), NodeChange.NOTHING
    if (
        rollout.job
        or not rollout.is_stable
        or (selection.in_state("deferred", "blocked", "unapplied") & ~is_behind).any()
    ):
        wakes_on |= NodeChange.RECORDS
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
