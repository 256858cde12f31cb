"""Counts and explains the rollouts that have yet to start on a node."""

from collections import defaultdict

import numpy as np

from controller.features.rollouts.engine import find_policies_behind
from controller.features.rollouts.nodes import RolloutNodes
from controller.features.rollouts.rollout import read_rollout, read_rollout_record
from controller.features.rollouts.status import parse_domain_rollout_name
from controller.features.rollouts.waves import Rows, is_reachable
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.readmodel.columns import Column, NodeColumns
from controller.readmodel.redundancy_groups import GroupIndex
from controller.readmodel.snapshot import Snapshot
from federation.errors import InvalidWrite
from federation.state.state import FederationState
from souverix.v1 import drift_pb2, rollout_pb2

_ENDED = (rollout_pb2.ROLLOUT_STATE_COMPLETED, rollout_pb2.ROLLOUT_STATE_ABORTED, rollout_pb2.ROLLOUT_STATE_EXPIRED)


def pending_rollouts(state: FederationState, columns: NodeColumns, rows: Rows, now_ms: int) -> Column:
    """Returns the number of policy and job rollouts that have not yet started on each node.

    Args:
        state: The committed state.
        columns: The node read model.
        rows: The rows of the nodes to evaluate. The result has the same order.
        now_ms: The time at which filters are evaluated, in milliseconds since the epoch.
    """
    codes, indexes = np.unique(columns.column("policy_statuses", rows), return_inverse=True)
    policy_statuses = columns.values["policy_statuses"].values
    counts: Column = np.array([len(find_policies_behind(policy_statuses[code])) for code in codes], np.int32)[indexes]
    jobs: dict[DomainRollout, set[str]] = defaultdict(set)
    for code in np.unique(columns.column("domain", rows)):
        domain = columns.values["domain"].values[code]
        for owner in state.authority.get_path(domain) or ():
            for subject in state.iter_subjects(owner, "jobs"):
                jobs[DomainRollout(owner, owner, subject)].add(domain)
    for domain_rollout, domains in jobs.items():
        if read_rollout_record(state, domain_rollout, domain_rollout.owner).state in _ENDED or not (
            rollout := read_rollout(state, domain_rollout)
        ):
            continue
        try:
            nodes = RolloutNodes(state, rollout)
        except InvalidWrite:  # The filter was written by a newer version of Souverix.
            continue
        selection = nodes.classify(Snapshot(columns, now_ms, {}), rows[columns.in_domains(domains, rows)])
        counts += np.isin(rows, selection.rows[selection.flag_mask("is_behind")])
    return counts


def explain_wait(
    state: FederationState, columns: NodeColumns, groups: GroupIndex, row: int, now_ms: int, delay: drift_pb2.DriftDelay
) -> None:
    """Adds the specific reason why a node is waiting for a rollout to a drift delay, if the reason is known.

    Args:
        state: The committed state.
        columns: The node read model.
        groups: The index of redundancy groups.
        row: The node's row in `columns`.
        delay: A delay with the generic reason ROLLOUT. It is modified in place.
    """
    snapshot, rows = Snapshot(columns, now_ms, {}), np.array([row])
    domain = columns.values["domain"].values[columns.column("domain")[row]]
    if (rollout := read_rollout(state, parse_domain_rollout_name(delay.policy)._replace(domain=domain))) is None:
        return
    try:
        selection = RolloutNodes(state, rollout).select(snapshot, rows, groups=groups)
    except InvalidWrite:  # The filter was written by a newer version of Souverix.
        return
    (node_class,) = selection.classes or (None,)
    if node_class is None or not node_class.is_behind:
        return
    if node_class.needs_update and not is_reachable(snapshot, rows)[0]:
        delay.reason = drift_pb2.DELAY_REASON_CONNECTION
        delay.message += ": the node is not connected, has not reported, or is not in service"
    elif not node_class.may_step:
        delay.reason = drift_pb2.DELAY_REASON_WAVE
        delay.message += f": wave {selection.waves[0] + 1} has not started"
    elif node_class.is_busy:
        delay.message += ": another policy or job is updating the node"
    elif selection.awaits_group()[0]:
        delay.message += ": another member of the node's redundancy group is unavailable"
    elif not selection.startable()[0]:
        if rollout.strategy.condition:
            delay.message += ": the node does not match the strategy's condition"
    elif node_class.needs_update and not node_class.has_slot:
        delay.reason = drift_pb2.DELAY_REASON_SLOT
        delay.message += ": the node is waiting for a slot in the budget"
        if selection.waves[0]:
            delay.message += ", or for an earlier wave in its domain"
