"""Finds the waits of many nodes, for lists and counts.

Invariant: a node that is not a *candidate* has no waits. The gate decides on the candidates, so a fleet that has no
pending changes costs only a scan of the node columns. A node is a candidate if it has any of these:

- declared changes or an open step
- a rollout or job that has yet to start on it, or a job that has failed, which its domain may have retried
- an unfinished command
- a row that is out of date
"""

import asyncio
from collections.abc import Sequence

import numpy as np

from controller.auth.authorizer import DomainVisibility
from controller.features.nodes.waits import NodeWaits
from controller.fleet.assignment.record import Assignment, open_steps
from controller.fleet.assignment.states import UNSUCCESSFUL_PHASES
from controller.fleet.twin.freshness import Freshness
from controller.readmodel.columns import SCAN_ROWS, CachedPredicate
from controller.readmodel.filter import Mask
from controller.readmodel.row_groups import Rows
from controller.readmodel.snapshot import Snapshot
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import iter_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from federation.state.command_progress import collect_targets
from souverix.v1.drift_pb2 import NodeWait


class WaitSearch:
    """Asks the gate about indexed nodes. `is_visible` selects the domains whose principals the answers may name."""

    def __init__(self, replica: Replica, is_visible: DomainVisibility) -> None:
        self._state, self._index, self._is_visible = replica.state, replica.nodes, is_visible
        self._has_unfinished_step = CachedPredicate(_has_unfinished_step)

    async def find_candidates(self, mask: Mask, domains: Sequence[str]) -> Mask:
        """Returns a mask of the candidates among the nodes in `mask`, which must all be in `domains`."""
        columns, commands = self._index.columns, self._state.table.commands
        is_candidate = self._index.find_outdated_rows()[: len(mask)]
        async for domain in iter_in_slices(set(domains).intersection(commands.list_domains())):
            # One command can have thousands of targets.
            async for subject in iter_in_slices(commands.list_unfinished(domain), 1):
                targets = columns.ids.find_rows(list(collect_targets(commands.get_aspects(domain, subject))))
                is_candidate[targets[targets < len(mask)]] = True
        rows = np.flatnonzero(mask)
        for start in range(0, len(rows), SCAN_ROWS):
            slice_rows = rows[start : start + SCAN_ROWS]
            is_candidate[slice_rows] |= self._has_changes(slice_rows)
            await asyncio.sleep(0)
        return mask & is_candidate

    def select_candidates(self, rows: Rows) -> Mask:
        """Like `find_candidates`, for about one page of rows."""
        index, commands, is_candidate = self._index, self._state.table.commands, self._has_changes(rows)
        for position in np.flatnonzero(~is_candidate).tolist():
            row = int(rows[position])
            node, domain = index.columns.ids.get_id(row), index.columns.get_value("domain", row)
            has_commands = bool(commands.list_unfinished_for(domain, node))
            is_candidate[position] = has_commands or index.is_outdated(f"nodes/{node}")
        return is_candidate

    def examine(self, snapshot: Snapshot, freshness: Freshness, rows: Rows) -> dict[int, list[NodeWait]]:
        """Returns the waits of one slice of candidates by row, and stores their reasons in `snapshot`."""
        node_waits = NodeWaits(self._state, freshness, self._index, self._is_visible)
        waits_by_row = dict(zip(rows.tolist(), node_waits.iter_waits(snapshot.columns, rows), strict=True))
        snapshot.wait_reasons[rows] = [sum({1 << wait.reason for wait in waits}) for waits in waits_by_row.values()]
        return waits_by_row

    def _has_changes(self, rows: Rows) -> Mask:
        """Returns a mask of the rows whose own values make them candidates."""
        columns = self._index.columns
        mask: Mask = columns.column("has_declared_changes", rows) | (columns.column("stale", rows) != 0)
        mask |= self._has_unfinished_step.evaluate(columns.values["steps"])[columns.column("steps", rows)]
        if columns.pending_rollouts and not mask.all():
            mask[~mask] = columns.pending_rollouts(rows[~mask], wall_clock_ms()) > 0
        return mask


def _has_unfinished_step(outline: bytes) -> bool:
    record = Assignment.FromString(outline)
    job_steps = (step for step in record.steps if step.source.split("/")[2:3] == ["jobs"])
    return bool(open_steps(record)) or any(step.state in UNSUCCESSFUL_PHASES for step in job_steps)
