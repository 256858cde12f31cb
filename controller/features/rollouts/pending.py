"""Counts and explains the rollouts that have yet to start on a node."""

from collections import defaultdict
from functools import cache, partial

import numpy as np

from controller.features.rollouts.engine import find_policies_behind
from controller.features.rollouts.nodes import RolloutNodes
from controller.features.rollouts.rollout import Rollout, read_rollout, read_rollout_record
from controller.features.rollouts.verdict import count_open_waves
from controller.features.rollouts.waits import explain_turn
from controller.features.rollouts.waves import Rows
from controller.fleet.gate.case import Wait
from controller.fleet.gate.pending_changes import Turns
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.readmodel.columns import Column, NodeColumns
from controller.readmodel.snapshot import Snapshot
from federation.errors import InvalidWrite
from federation.limits.strategies import MAX_WAVES
from federation.state.state import FederationState
from souverix.v1 import rollout_pb2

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


def find_turns(state: FederationState, columns: NodeColumns, rows: Rows, now_ms: int) -> list[Turns]:
    """Returns the rollouts that have yet to start on each node, each with the reason why it is not the node's turn.

    A node's answer does not depend on the other `rows`. Redundancy groups are left to the gate.
    """
    snapshot, turns = Snapshot(columns, now_ms, {}), {row: dict[str, Wait | None]() for row in rows.tolist()}
    members: dict[DomainRollout, list[int]] = defaultdict(list)
    list_jobs = cache(partial(_list_open_jobs, state))
    for row in turns:
        domain, statuses = columns.get_value("domain", row), columns.get_value("policy_statuses", row)
        for owner, subject in (*find_policies_behind(statuses), *list_jobs(domain)):
            members[DomainRollout(domain, owner, subject)].append(row)
    for domain_rollout, member_rows in members.items():
        try:
            if not (rollout := read_rollout(state, domain_rollout)):
                continue
            selection = RolloutNodes(state, rollout).select(snapshot, np.array(member_rows))
        except InvalidWrite:  # The filter was written by a newer version of Souverix.
            continue
        selection = selection._replace(open_wave_count=_read_open_wave_count(state, rollout))
        for index in np.flatnonzero(selection.flag_mask("is_behind")).tolist():
            turns[int(selection.rows[index])][domain_rollout.name] = explain_turn(rollout, selection, index)
    return list(turns.values())


def _read_open_wave_count(state: FederationState, rollout: Rollout) -> int:
    """Returns `count_open_waves` for all of a domain's nodes, from its record. That also counts subdomains, if any."""
    domain = rollout.domain_rollout.domain
    record = read_rollout_record(state, rollout.domain_rollout, domain)
    if rollout.skips_waves or state.authority.list_children(domain) or not rollout.matches_record(record):
        return MAX_WAVES + 1
    waiting_counts = [sum(wait.node_count for wait in record.waits if wait.wave == wave) for wave in range(MAX_WAVES)]
    return count_open_waves(rollout.strategy, record.waves, waiting_counts) or MAX_WAVES + 1


def _list_open_jobs(state: FederationState, domain: str) -> list[tuple[str, str]]:
    """Returns the domain and subject of each job on a domain's path that has not ended."""
    return [
        (owner, subject)
        for owner in state.authority.get_path(domain) or ()
        for subject in state.iter_subjects(owner, "jobs")
        if read_rollout_record(state, DomainRollout(domain, owner, subject), owner).state not in _ENDED
    ]
