"""Runs node checks in bulk on the read model's columns.

For each node and check, screening has one of three outcomes: no problem; a problem with a known start time and
severity, which is enough for a group item; or inconclusive, in which case the node is queued for a full check.
"""

from collections.abc import Callable, Collection
from typing import Final

import numpy as np
import numpy.typing as npt

from controller.features.attention.conditions import AttentionKind
from controller.features.attention.node_check import NodeBatch, NodeCheck, Times
from controller.features.attention.queue import AttentionQueue
from controller.features.attention.sources import NODE_CHECKS
from controller.features.attention.state_check import CheckContext
from controller.fleet.twin.measurements import NodeChange
from controller.readmodel.column_types import NEVER
from controller.readmodel.columns import NodeColumns
from controller.readmodel.ids import GROWTH_FRACTION
from controller.readmodel.row_groups import Rows

#: Sets of checks are stored as bitmasks, with one bit per check.
_BITS_BY_CHECK: Final = {check: 1 << number for number, check in enumerate(NODE_CHECKS)}
_ALL_CHECKS: Final = sum(_BITS_BY_CHECK.values())
_BITMASK_DTYPE: Final = np.min_scalar_type(_ALL_CHECKS)

_NOT_DUE: Final = int(np.iinfo(np.int64).max)


class NodeScreener:
    """Finds node conditions in bulk. Sources that need a full check are passed to `evaluate_later`."""

    def __init__(
        self,
        columns: NodeColumns,
        queue: AttentionQueue,
        is_enabled: Callable[[AttentionKind], bool],
        evaluate_later: Callable[[list[str]], None],
    ) -> None:
        self._columns = columns
        self._queue = queue
        self._is_enabled = is_enabled
        self._evaluate_later = evaluate_later
        #: Per-row state: the pending checks, and the next recheck time.
        self._pending_checks = np.zeros(0, _BITMASK_DTYPE)
        self._due_ms = np.zeros(0, np.int64)
        #: The earliest recheck time of any row.
        self.next_due_ms = _NOT_DUE
        #: Unprocessed rows from the last scan for marked rows. One scan serves many time slices.
        self._backlog: Rows = np.zeros(0, np.int64)
        self._has_new_marks = False

    @property
    def is_idle(self) -> bool:
        """Whether no rows are pending, apart from rows that are still stale in the read model."""
        return not (self._has_new_marks or len(self._backlog))

    def mark(self, rows: Rows, change: NodeChange = NodeChange.RECORDS) -> None:
        """Schedules every check that depends on this type of change for the given rows."""
        checks = [check for check in NODE_CHECKS if change not in check.ignores]
        self.schedule_checks(rows, checks)

    def schedule_checks(self, rows: Rows, checks: Collection[NodeCheck]) -> None:
        """Schedules specific checks for the given rows."""
        self._grow()
        self._pending_checks[rows] |= sum(map(_BITS_BY_CHECK.__getitem__, checks))
        self._has_new_marks = True

    def mark_due(self, now_ms: int) -> None:
        """Schedules all checks for the rows whose recheck time has arrived."""
        if self.next_due_ms <= now_ms:
            rows = np.flatnonzero(self._due_ms <= now_ms)
            self._due_ms[rows] = _NOT_DUE
            self.next_due_ms = int(self._due_ms.min())
            self.mark(rows)

    def run(self, context: CheckContext, limit: int) -> None:
        """Runs the pending checks for up to `limit` rows."""
        if self._has_new_marks and not len(self._backlog):
            self._backlog, self._has_new_marks = np.flatnonzero(self._pending_checks != 0), False
        rows, self._backlog = self._backlog[:limit], self._backlog[limit:]
        # Skip stale rows but keep their pending checks. They are marked again once the read model has updated them.
        rows = rows[self._columns.column("stale", rows) == 0]
        if not len(rows):
            return
        pending_checks = self._pending_checks[rows]
        self._pending_checks[rows] = 0
        batch = NodeBatch(context, self._columns, rows, self._requeue_at)
        present, any_marked = batch.column("present"), int(np.bitwise_or.reduce(pending_checks))
        for check, bit in _BITS_BY_CHECK.items():
            if any_marked & bit:
                is_marked = pending_checks & bit != 0
                is_candidate = is_marked & present & check.candidates(batch)
                if is_candidate.any():
                    is_candidate &= batch.in_stages(check.stages)
                    is_candidate[is_candidate] = self._screen(check, context, rows[is_candidate])
                self._queue.clear_rows(check.source_prefix, rows[is_marked & ~is_candidate])

    def _screen(self, check: NodeCheck, context: CheckContext, rows: Rows) -> npt.NDArray[np.bool_]:
        """Screens a check's candidate rows. Returns a mask of the rows that have or may have a problem."""
        if check.members is None:
            self._evaluate_later(self._sources(check, rows))
            return np.ones(len(rows), np.bool_)
        has_problem = np.zeros(len(rows), np.bool_)
        for members in check.members(NodeBatch(context, self._columns, rows, self._requeue_at)):
            is_member, since_ms, severity, _ = np.broadcast_arrays(*members[1:], rows)
            is_inconclusive = is_member & (since_ms == NEVER)
            self._evaluate_later(self._sources(check, rows[is_inconclusive]))
            has_problem |= is_inconclusive
            if self._is_enabled(members.kind):
                is_confirmed = is_member & ~is_inconclusive
                self._queue.put_rows(
                    check.source_prefix,
                    members.kind,
                    rows[is_confirmed],
                    severity[is_confirmed],
                    since_ms[is_confirmed],
                )
                has_problem |= is_confirmed
        return has_problem

    def _sources(self, check: NodeCheck, rows: Rows) -> list[str]:
        """Returns the work queue keys that run `check` on the nodes in `rows`."""
        prefix = check.source_prefix
        return [prefix + subject for subject in self._columns.subjects(rows)]

    def _requeue_at(self, rows: Rows, times_ms: Times) -> None:
        if len(rows):
            self._due_ms[rows] = np.minimum(self._due_ms[rows], times_ms)
            self.next_due_ms = min(self.next_due_ms, int(times_ms.min()))

    def _grow(self) -> None:
        """Extends the per-row arrays to cover new rows in the node table."""
        if (missing_rows := len(self._columns) - len(self._pending_checks)) > 0:
            padding = (0, max(missing_rows, int(len(self._pending_checks) * GROWTH_FRACTION)))
            self._pending_checks = np.pad(self._pending_checks, padding)
            self._due_ms = np.pad(self._due_ms, padding, constant_values=_NOT_DUE)
