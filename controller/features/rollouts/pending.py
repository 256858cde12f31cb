"""Counts and explains the rollouts that have yet to start on a node."""

from __future__ import annotations

from collections import defaultdict

import numpy as np

from controller.features.rollouts.engine import policies_behind
from controller.features.rollouts.nodes import RolloutNodes
from controller.features.rollouts.rollout import record_of, rollout_of
from controller.features.rollouts.status import run_named
from controller.features.rollouts.waves import Rows, is_reachable
from controller.fleet.rollouts.runs import Run
from controller.readmodel.columns import Column, NodeColumns
from controller.readmodel.snapshot import Snapshot
from federation.errors import InvalidWrite
from federation.state.state import FederationState
from souverix.v1 import drift_pb2, rollout_pb2

_ENDED = (
    rollout_pb2.ROLLOUT_STATE_COMPLETED,
    rollout_pb2.ROLLOUT_STATE_ABORTED,
    rollout_pb2.ROLLOUT_STATE_EXPIRED,
)


def pending_rollouts(
    state: FederationState, columns: NodeColumns, rows: Rows, now_ms: int
) -> Column:
    """Returns for each row the number of targets that the node does not hold, plus the jobs that it has not started."""
    codes, indexes = np.unique(columns.column("standings", rows), return_inverse=True)
    standings = columns.values["standings"].values
    counts: Column = np.array([len(policies_behind(standings[code])) for code in codes], np.int32)[
        indexes
    ]
    jobs: dict[Run, set[str]] = defaultdict(set)
    for code in np.unique(columns.column("domain", rows)):
        domain = columns.values["domain"].values[code]
        for owner in state.authority.path_of(domain) or ():
            for subject in state.subjects_of(owner, "jobs"):
                jobs[Run(owner, owner, subject)].add(domain)
    for run, domains in jobs.items():
        if record_of(state, run, run.owner).state in _ENDED or not (
            rollout := rollout_of(state, run)
        ):
            continue
        try:
            nodes = RolloutNodes(state, rollout)
        except InvalidWrite:  # A newer release wrote the filter.
            continue
        selection = nodes.classify(
            Snapshot(columns, now_ms, {}), rows[columns.in_domains(domains, rows)]
        )
        counts += np.isin(rows, selection.rows[selection.flag("is_behind")])
    return counts


def explain_wait(
    state: FederationState, columns: NodeColumns, row: int, now_ms: int, delay: drift_pb2.DriftDelay
) -> None:
    """Adds what a node is waiting for to a delay with the general reason ROLLOUT, if that is known."""
    snapshot, rows = Snapshot(columns, now_ms, {}), np.array([row])
    domain = columns.values["domain"].values[columns.column("domain")[row]]
    if (rollout := rollout_of(state, run_named(delay.policy)._replace(domain=domain))) is None:
        return
    try:
        selection = RolloutNodes(state, rollout).select(snapshot, rows)
    except InvalidWrite:  # A newer release wrote a filter.
        return
    (kind,) = selection.classes or (None,)
    if kind is None or not kind.is_behind:
        return
    if kind.needs_update and not is_reachable(snapshot, rows)[0]:
        delay.reason = drift_pb2.DELAY_REASON_CONNECTION
        delay.message += ": the node is not connected, has not reported, or is not in service"
    elif not kind.may_step:
        delay.reason = drift_pb2.DELAY_REASON_WAVE
        delay.message += f": wave {selection.waves[0] + 1} is not open"
    elif kind.is_busy:
        delay.message += ": another policy or job is updating the node"
    elif not selection.startable()[0]:
        if rollout.strategy.condition:
            delay.message += ": the node does not match the strategy's condition"
    elif kind.needs_update and not kind.has_slot:
        delay.reason = drift_pb2.DELAY_REASON_SLOT
        delay.message += ": the node is waiting for a slot in the budget"
