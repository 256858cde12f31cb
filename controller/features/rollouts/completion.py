"""Decides from the nodes' reports whether a revision that is assigned to all nodes has completed.

Invariant: a rollout is COMPLETED only with evidence for every selected node. The rollout records are that evidence if
they count no node as blocked or unapplied. An unstaged policy has no records, and no record shows that a component's
withdrawal is blocked. In all these cases, `status.py` leaves the rollout in TAIL, and only this module moves it on:

    the nodes' reports show                                     state
    a component that a safety check withholds from a node       BLOCKED
    a node that has never applied a component that it has       TAIL
    a node that still runs the spec of a withdrawn component    TAIL
    a component that all selected nodes ignore                  BLOCKED
    none of these                                               COMPLETED

A completed rollout's records are not updated when nodes join or leave, so its nodes are counted again, and the table
also applies if the new counts include a blocked or unapplied node.

The result is never stored, so it also covers the nodes of controllers that run an older release.
"""

from collections.abc import Callable, Iterator, Sequence, Set
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from controller.features.rollouts.counts import UNCONFIRMED, Counts, count_nodes
from controller.features.rollouts.nodes import RolloutNodes
from controller.features.rollouts.rollout import Rollout, read_rollout, read_rollout_record
from controller.features.rollouts.waves import Rows
from controller.fleet.assignment.record import Assignment, find_step
from controller.fleet.assignment.states import StepPhase
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.revisions.history import PolicyHistory
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.readmodel.columns import NodeColumns
from controller.readmodel.snapshot import Snapshot
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidWrite
from federation.rules.authority import AuthorityTable
from federation.state.state import FederationState
from souverix.formatting import format_count
from souverix.internal.v1.assignment_pb2 import NodePolicyStatuses
from souverix.v1 import rollout_pb2
from souverix.v1.rollout_pb2 import ROLLOUT_STATE_BLOCKED, ROLLOUT_STATE_COMPLETED, ROLLOUT_STATE_TAIL


class Completion(NamedTuple):
    """The state of a rollout that has nothing left to assign, and the reason for it."""

    state: rollout_pb2.RolloutState
    reason: str = ""


def confirm_completion(replica: Replica, domain_rollout: DomainRollout, status: rollout_pb2.Rollout) -> None:
    """Sets the state and reason of a policy's fully assigned rollout. The node index should have caught up."""
    if (
        domain_rollout.is_job
        or not status.complete
        or status.state not in (ROLLOUT_STATE_TAIL, ROLLOUT_STATE_COMPLETED)
    ):
        return
    tree, own_domain = replica.state.authority, replica.config.controller.domain
    has_all_reports = tree.is_within(domain_rollout.domain, own_domain)
    if status.state == ROLLOUT_STATE_COMPLETED:
        # One subtree's reports cannot confirm a completion, but can refute it.
        known_part = domain_rollout if has_all_reports else domain_rollout._replace(domain=own_domain)
        if tree.is_within(known_part.domain, domain_rollout.domain) and _may_have_unconfirmed_nodes(
            replica, known_part
        ):
            status.state, status.reason = assess_reports(replica, known_part)
    elif has_all_reports:
        status.state, status.reason = assess_reports(replica, domain_rollout)
    elif blocked_count := count_nodes(status.waves, "blocked"):
        status.state = ROLLOUT_STATE_BLOCKED
        status.reason = f"a safety check blocks {format_count(blocked_count, 'node')}"
    else:
        status.reason = (
            f"this controller has the reports of {own_domain} only; ask the controller of {domain_rollout.domain}, or "
            f"check the rollout {own_domain}/{domain_rollout.owner}.{domain_rollout.id}"
        )


def count_current_nodes(replica: Replica, rollout: Rollout, domains: set[str]) -> list[Counts]:
    """Counts the nodes of `domains` by wave. Returns no counts if a filter was written by a newer release."""
    try:
        nodes = RolloutNodes(replica.state, rollout)
    except InvalidWrite:
        return []
    columns = replica.nodes.columns
    rows = np.flatnonzero(columns.in_domains(domains))
    return nodes.classify(Snapshot(columns, wall_clock_ms(), {}), rows).counts(nodes.wave_count)


def _may_have_unconfirmed_nodes(replica: Replica, domain_rollout: DomainRollout) -> bool:
    if replica.nodes.has_stale_rows():
        return True
    if (rollout := read_rollout(replica.state, domain_rollout)) is None:
        return False
    waves = count_current_nodes(replica, rollout, _list_counted_domains(replica.state.authority, rollout))
    return count_nodes(waves, *UNCONFIRMED) > 0


def assess_reports(replica: Replica, domain_rollout: DomainRollout) -> Completion:
    """Applies the module's table to the subtree of a policy's domain rollout, including its air-gapped sites."""
    if replica.nodes.has_stale_rows():
        return Completion(ROLLOUT_STATE_TAIL, "this controller is still comparing the nodes with their policies")
    rollout = read_rollout(replica.state, domain_rollout)
    if rollout is None or (history := rollout.history) is None or history.target is None:
        return Completion(ROLLOUT_STATE_COMPLETED)
    columns, policy = replica.nodes.columns, domain_rollout.name
    rows = np.flatnonzero(columns.in_domains(_list_counted_domains(replica.state.authority, rollout)))
    rows = rows[~Snapshot(columns, wall_clock_ms(), {}).in_stages((LifecycleStage.RETIRED,), rows)]
    selected_rows = _filter_rows(columns, rows, "policy_names", lambda names: policy in names)
    components = set(history.target.spec.components)
    withdrawals = list(_iter_withdrawals(columns, rows, selected_rows, history, components))

    for affected_rows, names in ((selected_rows, components), *withdrawals):
        name, blocked_rows = _find_component(columns, affected_rows, names, lambda node: node.blocked_components)
        if name:
            reason = f"a safety check blocks {name} on {_describe_nodes(columns, blocked_rows)}"
            return Completion(ROLLOUT_STATE_BLOCKED, reason)
    # A node that has been updated to the revision can be pending because of a later edit of another policy.
    pending_rows = _filter_by_statuses(columns, selected_rows, partial(_is_pending, policy))
    pending_rows = _filter_rows(columns, pending_rows, "steps", lambda steps: not _was_updated(rollout, steps))
    # A staged rollout has taken a step on each node that a withdrawal changes.
    for affected_rows, names in () if rollout.is_staged else withdrawals:
        _, outdated_rows = _find_component(columns, affected_rows, names, lambda node: node.outdated_components)
        pending_rows = np.union1d(pending_rows, outdated_rows)
    if len(pending_rows):
        return Completion(ROLLOUT_STATE_TAIL, f"not applied yet on {_describe_nodes(columns, pending_rows)}")
    statuses = _list_statuses(columns, selected_rows)
    ignored = components.intersection(*(node.ignored_components for node in statuses)) if statuses else ()
    if ignored and not _runs_elsewhere(replica.state, rollout):
        reason = f"all selected nodes ignore the component {min(ignored)}; check the name or declare an updater"
        return Completion(ROLLOUT_STATE_BLOCKED, reason)
    return Completion(ROLLOUT_STATE_COMPLETED)


def _iter_withdrawals(
    columns: NodeColumns, rows: Rows, selected_rows: Rows, history: PolicyHistory, kept_names: Set[str]
) -> Iterator[tuple[Rows, Set[str]]]:
    """Yields groups of nodes, each with the components that the policy's target no longer declares for them."""
    for spec in history.withdrawn_specs:
        earlier_rows = _filter_rows(columns, rows, "tags", set(spec.tags).issubset)
        is_selected = np.isin(earlier_rows, selected_rows)
        yield earlier_rows[is_selected], set(spec.components) - kept_names
        yield earlier_rows[~is_selected], set(spec.components)


def _runs_elsewhere(state: FederationState, rollout: Rollout) -> bool:
    """Returns whether a rollout is one subtree's share, and the owner has counted a node that runs all components."""
    domain_rollout = rollout.domain_rollout
    record = read_rollout_record(state, domain_rollout, domain_rollout.owner)
    is_share_of_record = not domain_rollout.is_owner and rollout.matches_record(record)
    return is_share_of_record and count_nodes(record.waves, "succeeded", "unchanged") > 0


def _list_counted_domains(tree: AuthorityTable, rollout: Rollout) -> set[str]:
    """Returns a rollout's subtree. Like its counts, a staged rollout omits the domains that await their controller."""
    subtree = tree.list_subtree(rollout.domain_rollout.domain)
    return {domain for domain in subtree if not (rollout.is_staged and tree.find_awaiting_domain(domain))}


def _filter_rows(columns: NodeColumns, rows: Rows, column: str, predicate: Callable[[Any], bool]) -> Rows:
    """Returns the rows whose value in an interned column satisfies `predicate`, which sees each value once."""
    codes, values = columns.column(column, rows), columns.values[column].values
    return rows[np.isin(codes, [code for code in np.unique(codes).tolist() if predicate(values[code])])]


def _filter_by_statuses(columns: NodeColumns, rows: Rows, predicate: Callable[[NodePolicyStatuses], bool]) -> Rows:
    return _filter_rows(columns, rows, "policy_statuses", lambda value: predicate(NodePolicyStatuses.FromString(value)))


def _list_statuses(columns: NodeColumns, rows: Rows) -> list[NodePolicyStatuses]:
    """Returns the distinct policy statuses of some nodes."""
    codes, values = columns.column("policy_statuses", rows), columns.values["policy_statuses"].values
    return [NodePolicyStatuses.FromString(values[code]) for code in np.unique(codes).tolist()]


def _find_component(
    columns: NodeColumns, rows: Rows, names: Set[str], get_names: Callable[[NodePolicyStatuses], Sequence[str]]
) -> tuple[str, Rows]:
    """Returns the first of `names` that `get_names` lists for a node, and all such nodes. Both can be empty."""
    listed_names = {name for node in _list_statuses(columns, rows) for name in get_names(node)}
    if not (name := min(names & listed_names, default="")):
        return "", rows[:0]
    return name, _filter_by_statuses(columns, rows, lambda node: name in get_names(node))


def _describe_nodes(columns: NodeColumns, rows: Rows) -> str:
    node = columns.ids.get_id(int(rows[0]))
    return f"{format_count(len(rows), 'node')}, such as {node}; see `souverixctl describe node {node}`"


def _was_updated(rollout: Rollout, outline: bytes) -> bool:
    step = find_step(Assignment.FromString(outline), rollout.domain_rollout.name)
    return step is not None and (step.revision, step.state) == (rollout.target, StepPhase.SUCCEEDED.value)


def _is_pending(policy: str, statuses: NodePolicyStatuses) -> bool:
    """Returns whether a node has yet to apply a policy. A rollout accounts for overridden and failed nodes."""
    if (status := statuses.policies.get(policy)) is None:
        return policy in statuses.pending_unstaged_policies
    # A domain's rollout record can arrive before the steps that it counts.
    return not status.holds_target or (status.is_pending and not (status.overridden_by or status.has_failed))
