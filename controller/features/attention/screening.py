"""Runs the checks of nodes on the columns of the read model, many nodes at once.

For each node and check, the columns give one of three results: no problem; a problem with its time and severity, which
is all that a group needs; or that the check must read the node's facts.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

import numpy as np
import numpy.typing as npt

from controller.features.attention.conditions import AttentionKind, Cause
from controller.features.attention.fact_check import CheckContext
from controller.features.attention.node_check import Fleet, Members, NodeCheck, Times
from controller.features.attention.queue import AttentionQueue
from controller.features.attention.sources import NODE_CHECKS
from controller.fleet.twin.measurements import NodeChange
from controller.readmodel.column_types import NEVER
from controller.readmodel.columns import NodeColumns
from controller.readmodel.ids import GROWTH_FRACTION

Rows = npt.NDArray[np.int64]

#: A set of checks is a number with one bit for each.
_BITS: Final = {check: 1 << number for number, check in enumerate(NODE_CHECKS)}
_BITS_BY_PREFIX: Final = {check.source_prefix: bit for check, bit in _BITS.items()}
_ALL_CHECKS: Final = sum(_BITS.values())
_SET: Final = np.min_scalar_type(_ALL_CHECKS)

_NOT_DUE: Final = int(np.iinfo(np.int64).max)


class Screening:
    """Finds the conditions of nodes for a queue. `evaluate_later` takes the sources that the columns cannot decide."""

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
        #: For each row: the checks that must run, those that may have a condition in the queue, and when all must run.
        self._marked = np.zeros(0, _SET)
        self._found = np.zeros(0, _SET)
        self._due_ms = np.zeros(0, np.int64)
        #: The earliest of these times.
        self.next_due_ms = _NOT_DUE
        #: The marked rows are searched once for many slices. These are left of the last search.
        self._backlog: Rows = np.zeros(0, np.int64)
        self._has_new_marks = False

    @property
    def is_idle(self) -> bool:
        """Whether no row waits, apart from those that the columns have yet to bring up to date."""
        return not (self._has_new_marks or len(self._backlog))

    def mark(self, rows: Rows, change: NodeChange = NodeChange.FACTS) -> None:
        """Notes a change for some rows. The checks that do not ignore it will run."""
        checks = [check for check in NODE_CHECKS if change not in check.ignores]
        self.mark_for(rows, checks)

    def mark_for(self, rows: Rows, checks: Collection[NodeCheck]) -> None:
        """Has some checks run for some rows."""
        self._grow()
        self._marked[rows] |= sum(map(_BITS.__getitem__, checks))
        self._has_new_marks = True

    def note_conditions(self, source: str) -> None:
        """Notes that a source was evaluated by its facts, and has conditions. Ignores sources that are no nodes."""
        prefix, _, node_id = source.partition("nodes/")
        bit = _BITS_BY_PREFIX.get(prefix)
        if bit is not None and (row := self._columns.ids.row_of(node_id)) is not None:
            self._found[row] |= bit

    def mark_due(self, now_ms: int) -> None:
        """Marks the rows for which a time has come that `Fleet.has_lasted` waited for."""
        if self.next_due_ms <= now_ms:
            rows = np.flatnonzero(self._due_ms <= now_ms)
            self._due_ms[rows] = _NOT_DUE
            self.next_due_ms = int(self._due_ms.min())
            self.mark(rows)

    def run(self, context: CheckContext, limit: int) -> None:
        """Runs the checks of at most `limit` marked rows."""
        if self._has_new_marks and not len(self._backlog):
            self._backlog, self._has_new_marks = np.flatnonzero(self._marked != 0), False
        rows, self._backlog = self._backlog[:limit], self._backlog[limit:]
        # Stale rows keep their marks. They are marked once more when they are up to date.
        rows = rows[self._columns.column("stale", rows) == 0]
        if not len(rows):
            return
        marked, found = self._marked[rows], self._found[rows]
        self._marked[rows] = 0
        fleet = Fleet(context, self._columns, rows, self._requeue_at)
        present, any_marked = fleet.column("present"), int(np.bitwise_or.reduce(marked))
        for check, bit in _BITS.items():
            if any_marked & bit:
                is_marked = marked & bit != 0
                is_candidate = is_marked & present & check.candidates(fleet)
                if is_candidate.any():
                    is_candidate &= fleet.in_stages(check.stages)
                    is_candidate[is_candidate] = self._screen(check, context, rows[is_candidate])
                self._clear(check, rows[is_marked & ~is_candidate & (found & bit != 0)])

    def _screen(self, check: NodeCheck, context: CheckContext, rows: Rows) -> npt.NDArray[np.bool_]:
        """Handles the candidates of a check. Returns which of them have a problem, or may have one."""
        if check.members is None:
            self._evaluate_later(self._sources(check, rows))
            return np.ones(len(rows), np.bool_)
        has_problem = np.zeros(len(rows), np.bool_)
        for members in check.members(Fleet(context, self._columns, rows, self._requeue_at)):
            is_member, since_ms, severity, _ = np.broadcast_arrays(*members[1:4], rows)
            is_unknown = is_member & (since_ms == NEVER)
            self._evaluate_later(self._sources(check, rows[is_unknown]))
            has_problem |= is_unknown
            if self._is_enabled(members.kind):
                known = is_member & ~is_unknown
                self._put(check, members, rows[known], since_ms[known], severity[known])
                has_problem |= known
        return has_problem

    def _put(
        self, check: NodeCheck, members: Members, rows: Rows, since_ms: Times, severity: Rows
    ) -> None:
        domains, prefix = self._columns.values["domain"].values, check.source_prefix
        relays = self._columns.values["relay"].values
        for subject, code, relay_code, its_severity, its_since_ms in zip(
            self._columns.subjects(rows),
            self._columns.column("domain", rows).tolist(),
            self._columns.column("relay", rows).tolist(),
            severity.tolist(),
            since_ms.tolist(),
            strict=True,
        ):
            cause = Cause(members.kind, domains[code], subject)
            relay = relays[relay_code] if members.names_relay else ""
            self._queue.put_member(
                prefix + subject, cause, its_severity, its_since_ms, relay and f"nodes/{relay}"
            )
        self._found[rows] |= _BITS[check]

    def _clear(self, check: NodeCheck, rows: Rows) -> None:
        if len(rows):
            for source in self._sources(check, rows):
                self._queue.put(source, ())
            self._found[rows] &= _ALL_CHECKS ^ _BITS[check]

    def _sources(self, check: NodeCheck, rows: Rows) -> list[str]:
        prefix = check.source_prefix
        return [prefix + subject for subject in self._columns.subjects(rows)]

    def _requeue_at(self, rows: Rows, times_ms: Times) -> None:
        if len(rows):
            self._due_ms[rows] = np.minimum(self._due_ms[rows], times_ms)
            self.next_due_ms = min(self.next_due_ms, int(times_ms.min()))

    def _grow(self) -> None:
        if (missing := len(self._columns) - len(self._marked)) > 0:
            added = (0, max(missing, int(len(self._marked) * GROWTH_FRACTION)))
            self._marked, self._found = np.pad(self._marked, added), np.pad(self._found, added)
            self._due_ms = np.pad(self._due_ms, added, constant_values=_NOT_DUE)
