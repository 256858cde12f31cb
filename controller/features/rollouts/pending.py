"""Counts the rollouts that have yet to start on a node."""

from __future__ import annotations

from collections import defaultdict

import numpy as np

from controller.features.rollouts.engine import policies_behind
from controller.features.rollouts.nodes import RolloutNodes
from controller.features.rollouts.rollout import record_of, rollout_of
from controller.features.rollouts.waves import Rows
from controller.fleet.rollout.runs import Run
from controller.readmodel.columns import Column, NodeColumns
from controller.readmodel.snapshot import Snapshot
from federation.errors import InvalidWrite
from federation.state.state import State
from souverix.v1 import rollout_pb2

_ENDED = (
    rollout_pb2.ROLLOUT_STATE_COMPLETED,
    rollout_pb2.ROLLOUT_STATE_ABORTED,
    rollout_pb2.ROLLOUT_STATE_EXPIRED,
)


def pending_rollouts(state: State, columns: NodeColumns, rows: Rows, now_ms: int) -> Column:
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
