"""Computes a domain's next record for a rollout from its own nodes and the records of its neighbors.

Counts and requests for slots travel up the tree, as far as the *lead domain*. Open waves and granted slots travel down
from there. The lead domain is the owner of the policy or job, or the top of an air-gapped site. Neither crosses a
manual link.
"""

from collections.abc import Collection, Container, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, pairwise
from typing import Final, NamedTuple

from controller.features.rollouts.accounts import (
    free_written_off,
    has_slots,
    outstanding_slots,
    rebalance_slots,
    reclaim_from_sites,
    write_off,
)
from controller.features.rollouts.counts import (
    FAILED,
    NODE_STATES,
    UNFINISHED,
    count_nodes,
    defer_active_nodes,
    sum_by_wave,
)
from controller.features.rollouts.nodes import LocalNodeSummary
from controller.features.rollouts.progress import advance_waves, has_successful_canary, is_complete, set_state
from controller.features.rollouts.rollout import Rollout, read_rollout, read_rollout_record
from controller.features.rollouts.sites import (
    account_for_former_sites,
    describe_pending_sites,
    describe_unconfirmed_sites,
    has_passed_in_a_site,
    list_pending_sites,
    read_site_records,
)
from controller.features.rollouts.states import UPDATING
from controller.features.rollouts.verdict import describe_exceeded_failure_limit
from controller.features.rollouts.waits import merge_waits, select_blocking_wait
from controller.fleet.assignment.backlog_holds import AWAITS_BACKLOG
from controller.fleet.revisions.decisions import MAX_APPLIED_REVISIONS, has_remaining_work
from controller.fleet.revisions.sites import has_manual_link, list_connected_subtree
from controller.fleet.rollouts.domain_rollouts import DomainRollout, holder_domain
from controller.fleet.rollouts.preconditions import explain_missing_release, why_release_changed
from controller.fleet.rollouts.strategy import aborts_on_failure, disruption_budget
from controller.fleet.state_view import summarize_names
from federation.events.identifiers import Origin
from federation.state.name_collisions import find_domains_with_collision, is_hidden_by_collision
from federation.state.state import FederationState
from souverix.internal.v1.records_pb2 import DomainRolloutRecord
from souverix.v1.rollout_pb2 import ROLLOUT_STATE_COMPLETED

#: The maximum number of nodes or domains listed in a status message.
MAX_EXAMPLES: Final = 3

_HOLDER_REPLACED: Final = (
    "the master-of-record was replaced or restored from a backup, so disconnected domains may still "
    "be using part of the disruption budget; resume the rollout when they have reconnected"
)


@dataclass(frozen=True, slots=True)
class RolloutTreeView:
    """A domain's view of a rollout in the rest of the domain tree."""

    #: The rollout records of the lead domain and the parent domain. Both are None in the lead domain.
    lead_record: DomainRolloutRecord | None = None
    parent: DomainRolloutRecord | None = None
    #: The records of the children that are not air-gapped sites, and the IDs of those that are.
    children: Sequence[DomainRolloutRecord] = ()
    child_sites: Collection[str] = ()
    #: Set only in a lead domain: the last record of every site below it.
    site_records: Mapping[str, DomainRolloutRecord] = field(default_factory=dict)
    #: The children that have not reported on the target, and how many of them are expected to report soon.
    unreported_children: Sequence[str] = ()
    awaited_count: int = 0
    unreachable: Container[str] = ()
    retired: Container[str] = ()
    #: Whether a domain ID collision hides this domain from a controller that granted its slots. That controller may
    #: free the slots at any time.
    is_hidden_by_collision: bool = False
    #: Set only in the lead domain: why some nodes are waiting for user action, and which release's digest has changed.
    blocker: str = ""
    changed_release: str = ""
    #: Whether an incomplete backlog keeps some of the domain's nodes from starting.
    is_backlog_held: bool = False


class AutomaticStop(NamedTuple):
    """An automatic pause or abort."""

    #: A deduplication key. Once a user has resumed the rollout, the same cause does not stop it again.
    cause: str
    reason: str
    abort: bool = False


class NextRecord(NamedTuple):
    """The result of `next_record`."""

    record: DomainRolloutRecord
    #: The number of slots available to the domain's own nodes.
    slots: int = 0
    #: Whether the domain is within its budget. It can be over budget after a transfer or a budget reduction.
    is_within_budget: bool = False
    should_promote: bool = False
    stop: AutomaticStop | None = None
    #: Whether the lead domain and its connected descendants have nothing left to do.
    is_finished: bool = False
    #: Whether the target selects no connected node, so that sites may start it before it is stable.
    is_for_sites_only: bool = False


def slot_holder_id(previous_record: DomainRolloutRecord, state: FederationState, domain: str, origin: Origin) -> str:
    """Returns the ID of a domain's slot holder: "{domain}/{controller}/{incarnation}/{first authority term}".

    A controller that regains authority becomes a new holder, because it may have returned slots without its parent
    learning of it.

    Args:
        previous_record: The domain's stored rollout record. Its holder is kept if the controller and incarnation are
            unchanged.
        state: The committed state.
        domain: The domain that the slots belong to.
        origin: The domain's master-of-record and its log incarnation.
    """
    prefix = f"{domain}/{origin.controller}/{origin.incarnation}/"
    if previous_record.holder.startswith(prefix):
        return previous_record.holder
    return f"{prefix}{state.authority.records[domain].term}"


def read_tree_view(state: FederationState, rollout: Rollout, unreachable: Collection[str]) -> RolloutTreeView:
    """Reads the rollout records of the lead, parent and child domains. `unreachable` lists the disconnected child
    domains.
    """
    domain_rollout, tree = rollout.domain_rollout, state.authority
    child_sites = {child for child in tree.list_children(domain_rollout.domain) if has_manual_link(tree, child)}
    children = {
        child: read_rollout_record(state, domain_rollout, child)
        for child in tree.list_children(domain_rollout.domain)
        if child not in child_sites
    }
    for child, record in children.items():
        if holder_domain(record.holder) != child:
            record.Clear()  # Otherwise, a child could return the slots of a sibling.
        if record.state:
            # The child wrote this record as a site, so its steps have no slots from this domain.
            record.uncovered, record.needed = record.used, 0
        account_for_former_sites(state, rollout, child, record)
        if child in unreachable:
            mark_unreachable(record, rollout)
    unreported_children = [
        name
        for name, child_record in children.items()
        if rollout.is_staged and not rollout.matches_record(child_record) and not is_hidden_by_collision(state, name)
    ]
    target = rollout.history.target if rollout.history and rollout.is_lead else None
    return RolloutTreeView(
        lead_record=None if rollout.is_lead else read_rollout_record(state, domain_rollout, rollout.lead_domain),
        parent=None
        if rollout.is_lead
        else read_rollout_record(state, domain_rollout, tree.records[domain_rollout.domain].parent),
        children=[child_record for child_record in children.values() if child_record.holder],
        child_sites=child_sites,
        site_records=read_site_records(state, rollout) if rollout.is_lead and rollout.is_staged else {},
        unreported_children=unreported_children,
        awaited_count=sum(
            name not in unreachable and not _has_aborted_locally(state, rollout, name, children[name])
            for name in unreported_children
        ),
        unreachable=unreachable,
        retired=tree.retired,
        is_hidden_by_collision=_is_hidden_by_collision(state, domain_rollout),
        blocker=_find_blocker(state, rollout) if rollout.is_lead else "",
        changed_release=why_release_changed(state, target) if target else "",
    )


def _has_aborted_locally(state: FederationState, rollout: Rollout, child: str, record: DomainRolloutRecord) -> bool:
    """Returns whether a child's record has another target because of a local abort, so that no report will follow."""
    if record.revision != rollout.revision:
        return False
    in_child = read_rollout(state, rollout.domain_rollout._replace(domain=child))
    return in_child is not None and any(stop.abort for stop in in_child.local_stops)


def mark_unreachable(record: DomainRolloutRecord, rollout: Rollout) -> None:
    """Adjusts a copy of a disconnected domain's record, so that no wave waits for the domain."""
    defer_active_nodes(record.waves)
    record.awaited_domains = 0
    del record.waits[:]
    record.ClearField("blocking_wait")
    if record.candidate.node:
        record.candidate.is_unreachable = True
    if not rollout.matches_record(record):
        record.needed = 0


def next_record(
    previous_record: DomainRolloutRecord,
    holder: str,
    rollout: Rollout,
    tree_view: RolloutTreeView,
    local_nodes: LocalNodeSummary,
) -> NextRecord:
    """Computes a domain's next rollout record and the resulting actions.

    Args:
        previous_record: The domain's stored rollout record.
        holder: The domain's slot holder ID, from `slot_holder_id`.
        rollout: The rollout as the domain sees it.
        tree_view: The records of the lead, parent and child domains.
        local_nodes: A summary of the domain's own nodes.
    """
    record = DomainRolloutRecord(holder=holder, revision=rollout.revision, target=rollout.target)
    _aggregate_counts(record, rollout, tree_view, local_nodes)
    record.sample_failure = _sample_failure(previous_record, record, local_nodes)
    stop = _stop_for_failures(previous_record, record, rollout, local_nodes)
    was_updating = rollout.is_lead and previous_record.state in UPDATING
    if previous_record.holder != holder and was_updating and rollout.is_staged:
        stop = stop or AutomaticStop(holder, _HOLDER_REPLACED)
    # After a budget reduction, descendants return their slots and then receive fewer.
    may_use_slots = not (
        stop
        or tree_view.is_hidden_by_collision
        or (tree_view.lead_record is not None and tree_view.lead_record.uncovered)
    )
    slots = _update_slot_accounts(
        previous_record, record, rollout, tree_view, local_nodes if may_use_slots else local_nodes._replace(demand=0)
    )
    lead_record = tree_view.lead_record if rollout.is_staged else None
    is_finished = _is_idle(record) and (lead_record is None or _is_idle(lead_record))
    record.site_count = len(tree_view.child_sites) + sum(child.site_count for child in tree_view.children)
    has_same_scope = rollout.matches_record(previous_record) and (record.site_count == previous_record.site_count)
    if is_finished and has_same_scope and _is_idle(previous_record):
        # Freeze the counts of a finished rollout, so that nodes joining or leaving later cause no writes.
        del record.waves[:]
        record.waves.extend(previous_record.waves)
    if not (rollout.domain_rollout.is_owner or rollout.job):
        record.applied_revisions.extend(_list_applied_revisions(previous_record, record, rollout))
    if not rollout.job:
        has_finished = record.is_stable and not has_remaining_work(record)
        record.finished_revision = record.target if has_finished else previous_record.finished_revision
    update = NextRecord(record, slots, may_use_slots and not record.uncovered, False, stop, is_finished)
    return _lead(previous_record, update, rollout, tree_view) if rollout.is_lead else update


def _list_applied_revisions(
    previous_record: DomainRolloutRecord, record: DomainRolloutRecord, rollout: Rollout
) -> list[str]:
    """Returns `DomainRolloutRecord.applied_revisions`.

    A revision that is not stable counts only once all nodes have it. A stable revision also counts in a subtree
    without nodes, because the nodes that join later start with it.
    """
    is_on_some = count_nodes(record.waves, "succeeded", "unchanged", "overridden") > 0
    is_on_all = not count_nodes(record.waves, *UNFINISHED, *FAILED)
    is_applied = (is_on_some or is_on_all) if rollout.is_stable else (is_on_some and is_on_all)
    latest = [record.target] if record.target and is_applied else []
    return list(dict.fromkeys([*latest, *previous_record.applied_revisions]))[:MAX_APPLIED_REVISIONS]


def _is_idle(record: DomainRolloutRecord) -> bool:
    """Returns whether a subtree has completed the rollout and has no outstanding slots, failures or blocked nodes."""
    return is_complete(record) and not (has_slots(record) or count_nodes(record.waves, "failed", "blocked"))


def _aggregate_counts(
    record: DomainRolloutRecord, rollout: Rollout, tree_view: RolloutTreeView, local_nodes: LocalNodeSummary
) -> None:
    """Fills `record` with the combined counts of the domain's own nodes and its children."""
    reports = list(filter(rollout.matches_record, tree_view.children))
    record.waves.extend(sum_by_wave([local_nodes.waves, *(report.waves for report in reports)]))
    record.silent_domains = len(tree_view.unreported_children) + sum(report.silent_domains for report in reports)
    record.awaited_domains = tree_view.awaited_count + sum(report.awaited_domains for report in reports)
    record.has_changes = local_nodes.has_changes or any(report.has_changes for report in reports)
    waits = chain(local_nodes.waits, *(report.waits for report in reports))
    record.waits.extend(merge_waits(waits, len(record.waves)))
    blocking_waits = [report.blocking_wait for report in reports if report.HasField("blocking_wait")]
    if wait := select_blocking_wait(filter(None, (local_nodes.blocking_wait, *blocking_waits))):
        record.blocking_wait.CopyFrom(wait)
    record.is_stable = (
        rollout.is_stable and not tree_view.unreported_children and all(report.is_stable for report in reports)
    )
    # A child that exceeds a limit stops the whole rollout, except in a site, where stops do not travel upstream.
    reports_to_act_on = (
        report
        for report in reports
        if rollout.site or not describe_exceeded_failure_limit(rollout.strategy, report.waves)
    )
    record.failures = len(local_nodes.failed) + sum(count_nodes(report.waves, *FAILED) for report in reports_to_act_on)
    record.failures_checksum = local_nodes.failures_checksum
    candidates = [
        candidate
        for candidate in (local_nodes.candidate, *(report.candidate for report in reports))
        if candidate and candidate.node
    ]
    if candidates and not (rollout.is_stable or has_successful_canary(record, rollout)):
        record.candidate.CopyFrom(
            min(candidates, key=lambda node: (node.is_unreachable, node.is_partial, node.wave, node.node))
        )


def _sample_failure(
    previous_record: DomainRolloutRecord, record: DomainRolloutRecord, local_nodes: LocalNodeSummary
) -> str:
    """Returns the example failure to record. To avoid extra writes, the example changes only with the revision or the
    set of failed nodes.
    """
    if previous_record.revision != record.revision:
        return local_nodes.sample_failure
    if local_nodes.sample_failure and previous_record.failures_checksum != record.failures_checksum:
        return local_nodes.sample_failure
    return previous_record.sample_failure


def _stop_for_failures(
    previous_record: DomainRolloutRecord, record: DomainRolloutRecord, rollout: Rollout, local_nodes: LocalNodeSummary
) -> AutomaticStop | None:
    """Applies `on_failure` if a new failure exceeds a limit. Known failures do not stop a resumed rollout again."""
    baseline = previous_record if rollout.matches_record(previous_record) else DomainRolloutRecord()
    has_new_failure = record.failures > baseline.failures or (
        record.failures == baseline.failures and record.failures_checksum != baseline.failures_checksum
    )
    reason = describe_exceeded_failure_limit(rollout.strategy, record.waves)
    if rollout.is_aborted or not (has_new_failure and reason):
        return None
    if local_nodes.failed:
        reason += f" ({summarize_names(local_nodes.failed, MAX_EXAMPLES)} in {rollout.domain_rollout.domain})"
    # Inside a site, only the top domain aborts. It would not see failures that a subdomain has already rolled back.
    if not (abort := aborts_on_failure(rollout.strategy) and (rollout.is_lead or not rollout.site)):
        reason += "; fix the cause and retry, abort, or resume to accept the failures"
    return AutomaticStop(f"{record.target}/{record.failures}/{record.failures_checksum}", reason, abort)


def _update_slot_accounts(
    previous_record: DomainRolloutRecord,
    record: DomainRolloutRecord,
    rollout: Rollout,
    tree_view: RolloutTreeView,
    local_nodes: LocalNodeSummary,
) -> int:
    """Updates the slot accounts, and returns the number of slots available to the domain's own nodes."""
    parent, children = tree_view.parent, tree_view.children
    if previous_record.holder == record.holder:
        # A new holder starts without slots, because it may not know which ones are in use.
        record.downstream.MergeFrom(previous_record.downstream)
        if parent is not None:  # The parent of a new site takes its slots back.
            record.upstream.MergeFrom(previous_record.upstream)
    record.epoch = rollout.epoch if tree_view.lead_record is None else tree_view.lead_record.epoch
    if record.epoch != previous_record.epoch:
        write_off(record, parent, children)
    reclaim_from_sites(record, tree_view.child_sites)
    free_written_off(record, parent, children, tree_view.retired)
    slots = rebalance_slots(
        record,
        parent,
        children,
        budget=disruption_budget(rollout.strategy),
        used=local_nodes.used,
        demand=local_nodes.demand,
    )
    record.used = local_nodes.used + sum(child.used for child in children)
    reachable_holders = {child.holder for child in children if holder_domain(child.holder) not in tree_view.unreachable}
    unreachable_slot_holders = {
        holder_domain(holder)
        for holder, account in record.downstream.items()
        if outstanding_slots(account) and holder not in reachable_holders
    }
    unreachable_slot_holders.update(*(child.withholding_domains for child in children))
    record.withholding_domains.extend(sorted(unreachable_slot_holders)[:MAX_EXAMPLES])
    return slots


def _lead(
    previous_record: DomainRolloutRecord, update: NextRecord, rollout: Rollout, tree_view: RolloutTreeView
) -> NextRecord:
    """Sets the fields of `update.record` that only a lead domain maintains, and adds that domain's decisions."""
    record, sites = update.record, tree_view.site_records
    record.released_waves = rollout.initial_wave_count
    if rollout.matches_record(previous_record):
        record.released_waves = min(max(record.released_waves, previous_record.released_waves), len(record.waves))
        record.changes_nothing = previous_record.changes_nothing
        record.canaries.extend(previous_record.canaries)
    if rollout.is_stable or rollout.skips_waves:
        record.released_waves = len(record.waves)
    # A policy's target is always approved, even while a later edit is waiting.
    is_unapproved = rollout.job and rollout.approval_blocker
    is_blocked = update.stop or rollout.is_paused or tree_view.changed_release or is_unapproved
    pending_sites = list_pending_sites(rollout, sites)
    if rollout.is_withheld:
        record.reason = "the job is withheld from this site until it has passed all waves upstream"
    elif not (is_blocked or rollout.is_stable):
        if sites and not (rollout.site or record.awaited_domains or count_nodes(record.waves, *NODE_STATES)):
            is_untestable = not (pending_sites or record.silent_domains)
            should_promote = is_untestable or has_passed_in_a_site(rollout, sites)
            update = update._replace(should_promote=should_promote, is_for_sites_only=True)
        else:
            update = update._replace(should_promote=advance_waves(record, rollout))
    if tree_view.is_backlog_held and not is_blocked:
        record.reason = f"the rollout is {AWAITS_BACKLOG}"
    record.pending_sites = len(pending_sites)
    if pending_sites and (rollout.is_stable or update.is_for_sites_only):
        record.reason = describe_pending_sites(rollout, pending_sites, sites)
    set_state(record, rollout, tree_view.blocker, tree_view.changed_release)
    has_nodes = any(count_nodes(site_record.waves, *NODE_STATES) for site_record in (record, *sites.values()))
    if rollout.job and record.state == ROLLOUT_STATE_COMPLETED and not has_nodes:
        record.reason = "no node matched"
    elif not rollout.job and record.state == ROLLOUT_STATE_COMPLETED:
        record.reason = describe_unconfirmed_sites(sites) or record.reason
    if (record.state, record.revision) == (previous_record.state, previous_record.revision):
        record.state_time.CopyFrom(previous_record.state_time)
    record.has_completed = is_complete(record) or (
        previous_record.has_completed and previous_record.target == record.target
    )
    return update


def _is_hidden_by_collision(state: FederationState, domain_rollout: DomainRollout) -> bool:
    """Returns whether a domain ID collision hides the rollout's domain from a controller that grants its
    slots.
    """
    tree = state.authority
    return any(
        tree.is_master_of_record(controller, parent)
        for parent, domain in pairwise(tree.get_path(domain_rollout.domain) or ())
        for link in find_domains_with_collision(state, f"domains/{domain}")
        if tree.is_within(parent, link) and not tree.is_within(domain_rollout.owner, domain)
        # Upstream of this link, the ID refers to the other domain, which won the collision.
        if state.controller not in tree.controllers_on_path(link)[1:]
        for controller in tree.controllers_on_path(link)[1:]
    )


def _find_blocker(state: FederationState, rollout: Rollout) -> str:
    """Returns why nodes are waiting for a missing release, or an empty string."""
    domain_rollout = rollout.domain_rollout

    def defers_nodes(domain: str) -> bool:
        return count_nodes(read_rollout_record(state, domain_rollout, domain).waves, "deferred") > 0

    if rollout.history and (target := rollout.history.target) and defers_nodes(domain_rollout.domain):
        descendants = list_connected_subtree(state.authority, domain_rollout.domain)[1:]
        with_artifacts = (
            descendant
            for descendant in descendants
            if any(state.iter_subjects(descendant, "artifacts")) or any(state.iter_subjects(descendant, "uploads"))
        )
        for domain in (domain_rollout.domain, *filter(defers_nodes, with_artifacts)):
            if reason := explain_missing_release(state, target, domain):
                return reason
    return ""
