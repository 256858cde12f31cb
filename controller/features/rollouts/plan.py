"""Plans the rollout of a staged policy or a job: its waves, estimated duration and blockers."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from functools import cache, partial
from itertools import chain, filterfalse, islice
from typing import Final

import numpy as np

from controller.features.rollouts.verdict import explain_unfinished_wave, wave_display_name
from controller.features.rollouts.waves import Mask, Rows, Waves, is_permitted, is_reachable
from controller.fleet.assignment.assigned import Assignments
from controller.fleet.assignment.record import Assignment
from controller.fleet.assignment.soaks import Soak, find_soaks, is_soaking
from controller.fleet.domain_rules import find_observe_only_domains
from controller.fleet.gate.changes import Change
from controller.fleet.gate.rules import Gate
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.revisions.sites import list_connected_subtree, list_sites
from controller.fleet.rollouts.exceptions import get_restrictions
from controller.fleet.rollouts.preconditions import find_site_revision
from controller.fleet.rollouts.strategy import disruption_budget, get_step_limits
from controller.fleet.state_view import StateView
from controller.fleet.twin.freshness import Freshness
from controller.readmodel.filter import build_rollout_filter, reads_inventory
from controller.readmodel.redundancy_groups import GroupIndex
from controller.readmodel.snapshot import Snapshot
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import SLICE_SIZE
from federation.state.data_policy import OBSERVATIONS, restricting_domain
from federation.state.state import FederationState
from souverix.formatting import ON_SCHEDULE_PREFIX, format_count, format_whole_duration
from souverix.v1.plan_pb2 import PlannedSite, RolloutPlan
from souverix.v1.rollout_pb2 import RolloutStrategy, RolloutWaveCounts

#: Maximum number of keys, versions or domains in one warning, and of warnings that name an unreachable domain.
MAX_LISTED: Final = 8

#: Maximum number of soaking nodes whose records a plan reads.
MAX_PLANNED_SOAKS: Final = 100

#: Maximum number of nodes about which a plan asks the gate, which it does without yielding to other tasks.
MAX_PLANNED_STEPS: Final = SLICE_SIZE


def plan_rollout(
    state: FederationState,
    groups: GroupIndex,
    snapshot: Snapshot,
    change: Change,
    strategy: RolloutStrategy,
    rows: Rows,
    partial_rows: Rows | None = None,
) -> tuple[RolloutPlan, list[str]]:
    """Returns the plan for updating `rows` with the step `change`, and the blockers to that rollout.

    The gate decides whether the nodes that would start first are ready. The node columns estimate that for the rest.

    `partial_rows` are the nodes that would get only part of the change, which belong to the last wave.
    """
    name = change.source
    plan, blockers, owner = RolloutPlan(), list[str](), name.split("/")[1]
    connected_domains = filterfalse(
        state.authority.find_awaiting_domain, list_connected_subtree(state.authority, owner)
    )
    is_connected = snapshot.columns.in_domains(set(connected_domains), rows)
    plan.sites.extend(_plan_sites(state, snapshot, name, rows, is_withheld=bool(is_connected.any())))
    blockers += (
        f"air-gapped {site.domain} is not its own master-of-record, so each step there needs a round "
        f"trip; transfer its authority to {record.controller}"
        for site in plan.sites
        if (record := state.authority.records[site.domain]).master_of_record != record.controller
    )
    if not len(rows := rows[is_connected]):
        return plan, blockers
    waves = Waves(name, strategy).assign(snapshot, rows)
    has_matching_canary = is_reachable(snapshot, rows[waves == 0]).any()
    if partial_rows is not None:
        waves[np.isin(rows, partial_rows)] = len(strategy.waves)

    # The gate knows neither the strategy's condition, nor whether a node's controller is reachable.
    is_eligible = build_rollout_filter(strategy.condition, owner)(snapshot, rows) & ~snapshot.column("unknown", rows)
    is_ready = is_eligible & is_reachable(snapshot, rows)
    domains = snapshot.column("domain", rows)
    order = np.argsort(domains, kind="stable")
    by_domain = {
        snapshot.columns.values["domain"].values[domains[indexes[0]]]: indexes
        for indexes in np.split(order, np.flatnonzero(np.diff(domains[order])) + 1)
    }
    for domain, members in by_domain.items():
        restrictions = get_restrictions(state, domain, name, snapshot.now_ms)
        is_ready[members] &= is_permitted(
            snapshot, rows[members], restrictions.levels, has_exception=restrictions.has_exception
        )
    gate, assignments = Gate(state, groups.find_known_nodes, snapshot.now_ms), cache(partial(Assignments, state))
    example = ""
    for index in _select_first_starts(waves, is_ready, is_eligible):
        row = int(rows[index])
        node_id, domain = snapshot.columns.ids.get_id(row), snapshot.columns.get_value("domain", row)
        waits = gate.find_planned_waits(assignments(domain).read_node(f"nodes/{node_id}"), change)
        is_ready[index] = not waits
        if waits and not example:
            example = f" ({node_id}: {'; '.join(wait.message for wait in waits)})"
    for domain in filter(by_domain.__contains__, state.authority.list_subtree(owner)):
        ready_count = int(is_ready[by_domain[domain]].sum())
        plan.domains.add(name=domain, ready=ready_count, deferred=len(by_domain[domain]) - ready_count)

    if not is_ready.any():
        # A disconnected site runs the rollouts of its own policies, and may well reach its nodes.
        if not snapshot.is_unreachable(owner) or state.authority.records[owner].master_of_record == state.controller:
            blockers.append(f"no node can be updated now, so the rollout would wait for a canary{example}")
    elif not is_reachable(snapshot, rows[waves == 0]).any():
        if strategy.waves[0].node_filter:
            reason = "its filter matches no connected node that would change"
            if has_matching_canary:
                reason = "none of its connected nodes would get the whole change"
            blockers.append(f"{wave_display_name(strategy.waves[0], 0)} would stall, because {reason}")
        else:
            waves[is_ready.argmax()] = 0  # The rollout would pick a canary from a later wave.

    for index, wave in enumerate([*strategy.waves, None]):
        in_wave = waves == index
        node_count, ready_count = int(in_wave.sum()), int(is_ready[in_wave].sum())
        plan.waves.add(name=wave.name if wave else "", ready=ready_count, deferred=node_count - ready_count)
        if wave:
            best_case = RolloutWaveCounts(succeeded=node_count)
            if shortfall := explain_unfinished_wave(wave, best_case):
                blockers.append(f"{wave_display_name(wave, index)} would stall with {shortfall}")
    if (duration_s := _estimate_duration_s(snapshot, strategy, rows, waves)) is not None:
        plan.estimated_duration.FromSeconds(round(duration_s))
    return plan, blockers


def _estimate_duration_s(snapshot: Snapshot, strategy: RolloutStrategy, rows: Rows, waves: Rows) -> float | None:
    """Estimates a rollout's duration from earlier updates of its nodes. Returns None if none of them has had one.

    A node without an earlier update is assumed to take the median time of the others.
    """
    usual_s = snapshot.column("usual_update_s", rows)
    if not usual_s.any():
        return None
    update_times_s = np.where(usual_s, usual_s, np.median(usual_s[usual_s > 0]))
    node_times_s = update_times_s + get_step_limits(strategy).soak_ms / 1000
    times_by_wave_s = (node_times_s[waves == wave] for wave in np.unique(waves))
    return sum(float(times_s.sum()) / min(disruption_budget(strategy), len(times_s)) for times_s in times_by_wave_s)


def _select_first_starts(waves: Rows, is_ready: Mask, is_eligible: Mask) -> list[int]:
    """Returns the indexes of up to `MAX_PLANNED_STEPS` eligible nodes: the ready ones first, each in wave order."""
    groups = (
        np.flatnonzero(mask & (waves == wave))[:MAX_PLANNED_STEPS].tolist()
        for mask in (is_ready, is_eligible & ~is_ready)
        for wave in range(waves.max() + 1)
    )
    return list(islice(chain.from_iterable(groups), MAX_PLANNED_STEPS))


def _plan_sites(
    state: FederationState, snapshot: Snapshot, name: str, rows: Rows, *, is_withheld: bool
) -> Iterator[PlannedSite]:
    """Yields the sites with nodes among `rows`, and the sites whose nodes are unknown.

    `is_withheld` is whether connected nodes must be updated first.
    """
    tree, (_, owner, collection, source_id) = state.authority, name.split("/")
    if not (sites := list_sites(tree, owner)):
        return
    known_rows = np.flatnonzero(snapshot.columns.in_domains(set(tree.list_subtree(owner))))
    updated_counts, known_counts = (_count_by_domain(snapshot, selection) for selection in (rows, known_rows))
    for site in sites:
        members = list_connected_subtree(tree, site)
        node_count = sum(updated_counts[domain] for domain in members)
        if not node_count and any(known_counts[domain] for domain in members):
            continue
        if collection == "jobs":
            delivery = "gets the job with its next bundle"
            if is_withheld:
                delivery = "gets the job with a bundle that is exported after it has passed all waves"
        elif is_withheld:
            history = read_policy_history(state, owner, source_id, site)
            revision = find_site_revision(history).revision
            current = f"revision {revision.id}" if revision else "no revision"
            delivery = f"gets {current} until this change is stable"
        else:
            delivery = "gets this change with its next bundle"
        yield PlannedSite(domain=site, node_count=node_count, delivery=delivery)


def _count_by_domain(snapshot: Snapshot, rows: Rows) -> Counter[str]:
    codes, counts = np.unique(snapshot.column("domain", rows), return_counts=True)
    domains = snapshot.columns.values["domain"].values
    return Counter({domains[code]: int(count) for code, count in zip(codes, counts, strict=True)})


def site_warnings(plan: RolloutPlan) -> Iterator[str]:
    """Yields a warning if a planned rollout is withheld from air-gapped sites at first."""
    if plan.sites and plan.domains:
        yield (
            f"the change is withheld from air-gapped {format_name_list(site.domain for site in plan.sites)} until it "
            "has passed all waves in the connected domains; export the bundles after that"
        )


def soak_warnings(state: FederationState, snapshot: Snapshot, components: Collection[str], rows: Rows) -> Iterator[str]:
    """Yields a warning if a change to `components` would wait for a soak on some of the nodes in `rows`."""
    columns, codes = snapshot.columns, snapshot.column("steps", rows)
    soaking_codes = [
        code
        for code in np.unique(codes).tolist()
        if any(map(is_soaking, Assignment.FromString(columns.values["steps"].values[code]).steps))
    ]
    assignments = cache(partial(Assignments, state))
    soaks: dict[str, Soak] = {}
    for row in rows[np.isin(codes, soaking_codes)][:MAX_PLANNED_SOAKS].tolist():
        node_id, domain = columns.ids.get_id(row), columns.values["domain"].values[columns.column("domain")[row]]
        node_soaks = find_soaks(assignments(domain).read_node(f"nodes/{node_id}"))
        if soak := next((soak for name, soak in node_soaks.items() if name in components), None):
            soaks[node_id] = soak
    if soaks:
        last = max(soaks, key=lambda node_id: soaks[node_id].end_ms)
        yield (
            f"the change waits on soaking nodes, such as {last} for {soaks[last].describe()}; only an abort, an undo, "
            "a removal or an exception interrupts a soak"
        )


def filter_warnings(
    state: FederationState, owner: str, strategy: RolloutStrategy, node_filter: str = ""
) -> Iterator[str]:
    """Yields a warning if a rollout's filters read values that a subdomain does not share with `owner`."""
    filters = (node_filter, strategy.condition, *(wave.node_filter for wave in strategy.waves))
    domains = state.authority.list_subtree(owner) if any(map(reads_inventory, filters)) else []
    if restricted_domains := {restricting_domain(state, OBSERVATIONS, domain, owner) for domain in domains} - {""}:
        yield (
            "filters on firmware, reported_model or reported_serial match no nodes in "
            f"{format_name_list(sorted(restricted_domains))}, because a data policy restricts these values; create the "
            "policy or job in that domain instead"
        )


def list_observed_domains(state: FederationState, owner: str) -> set[str]:
    """Returns the domains in which a policy of `owner` updates no nodes, because they are or inherit observe-only."""
    return {domain for root in find_observe_only_domains(state, owner) for domain in state.authority.list_subtree(root)}


def describe_observe_only(state_view: StateView, owner: str) -> str:
    """Names the observe-only domains that hold back changes in the subtree of `owner`, or returns an empty string."""
    if domains := find_observe_only_domains(state_view, owner):
        return f"nodes in observe-only domains are not updated: {format_name_list(domains)}"
    return ""


def coverage_warnings(replica: Replica, owner: str) -> Iterator[str]:
    """Yields warnings if this replica's view of the nodes in the subtree of `owner` may be stale or incomplete.

    The sites that are on schedule share one entry, which starts with `ON_SCHEDULE_PREFIX`.
    """
    freshness, tree = get_current_freshness(replica), replica.state.authority
    absent = freshness.unreachable_domains(tree.list_subtree(owner))
    on_schedule = set(filter(freshness.is_between_syncs, absent))
    if sites := sorted(domain for domain in on_schedule if tree.records[domain].parent not in on_schedule):
        names = format_name_list(f"{site} ({_describe_data_age(freshness, site)})" for site in sites)
        yield f"{ON_SCHEDULE_PREFIX}{names}; the change arrives there with the next sync or bundle at the earliest"
    unreachable = freshness.explain_unreachable([domain for domain in absent if domain not in on_schedule])
    yield from unreachable[:MAX_LISTED]
    if omitted := unreachable[MAX_LISTED:]:
        yield f"no current data from {format_count(len(omitted), 'more domain')}"
    if (unread := replica.nodes.list_unread()) is None or unread or replica.nodes.find_outdated_rows().any():
        yield "this controller is still indexing some nodes"
    if not tree.is_within(owner, freshness.own_domain):
        yield f"this controller knows only the nodes in {freshness.own_domain} and its subdomains"


def _describe_data_age(freshness: Freshness, domain: str) -> str:
    if (as_of_ms := freshness.as_of_ms(domain)) is None:
        return "no data yet"
    return f"data from {format_whole_duration(max(0, freshness.now_ms - as_of_ms) / 1000)} ago"


def format_name_list(names: Iterable[str]) -> str:
    """Formats up to `MAX_LISTED` distinct names as a list, followed by "and N more" if necessary."""
    unique_names = list(dict.fromkeys(names))
    more = f" and {len(unique_names) - MAX_LISTED} more" if len(unique_names) > MAX_LISTED else ""
    return ", ".join(unique_names[:MAX_LISTED]) + more
