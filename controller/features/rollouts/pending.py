"""Counts the rollouts that have yet to begin at a node. An absent node gets no layer, so it shows no drift."""

from __future__ import annotations

import numpy as np

from controller.features.rollouts.nodes import IS_DUE, RolloutNodes, Rows
from controller.fleet.rollout.demands import Declaration
from controller.fleet.rollout.overlap import later_than, rollouts_reaching
from controller.readmodel.columns import Column, NodeColumns
from controller.readmodel.snapshot import Snapshot
from federation.errors import InvalidWrite
from federation.events.aspects import ROLLOUT_RUN
from federation.state.state import State
from souverix.v1.rollout_pb2 import ROLLOUT_STATE_ABORTED, ROLLOUT_STATE_COMPLETED


def pending_rollouts(state: State, columns: NodeColumns, rows: Rows, now_ms: int) -> Column:
    """Returns their number for each of some rows. `now_ms` is milliseconds since the epoch."""
    counts, snapshot = np.zeros(len(rows), np.int32), Snapshot(columns, now_ms, {})
    # Each group takes a pass over all rows, and most domains are reached by the same rollouts.
    groups: dict[tuple[str, ...], tuple[list[Declaration], set[str]]] = {}
    for code in np.flatnonzero(np.bincount(columns.column("domain", rows))):
        domain = columns.values["domain"].values[code]
        if reaching := rollouts_reaching(state, domain):
            names = tuple(each.name for each in reaching)
            groups.setdefault(names, (reaching, set()))[1].add(domain)
    for reaching, domains in groups.values():
        places = np.flatnonzero(columns.in_domains(domains, rows))
        for rollout in reaching:
            run = ROLLOUT_RUN.read(state, rollout.owner, rollout.subject)
            if run is not None and run.state in (ROLLOUT_STATE_COMPLETED, ROLLOUT_STATE_ABORTED):
                continue
            try:
                nodes = RolloutNodes(rollout, later_than(rollout, reaching))
                selection = nodes.select_among(snapshot, rows[places], None)
            except InvalidWrite:  # A later release wrote its filter.
                continue
            counts[places] += np.isin(rows[places], selection.rows[IS_DUE[selection.states]])
    return counts
