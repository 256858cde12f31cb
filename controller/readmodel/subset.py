"""Totals for an arbitrary set of nodes. Unlike per-domain totals, these are computed for each request."""

import asyncio

import numpy as np
import numpy.typing as npt

from controller.readmodel.columns import Column, NodeColumns
from controller.readmodel.totals import COUNTED_FIELDS, Totals

#: Number of rows to count before yielding to other tasks. A slice takes a few milliseconds.
ROWS_PER_SLICE = 4096


class NodeSubset:
    """A selection of rows, with the part of the `NodeColumns` interface that summaries use. See `build_subset`."""

    def __init__(self, columns: NodeColumns, rows: npt.NDArray[np.int64], totals: Totals) -> None:
        self._columns, self._rows = columns, rows
        self.values, self.totals = columns.values, totals

    def __len__(self) -> int:
        return len(self._rows)

    def column(self, name: str) -> Column:
        """Returns a column, restricted to the selected rows."""
        return self._columns.column(name, self._rows)

    def domains(self) -> list[str]:
        """Returns the domains of the selected nodes."""
        names = self.values["domain"].values
        return [names[code] for code in np.flatnonzero(np.bincount(self.column("domain")))]


async def build_subset(columns: NodeColumns, mask: npt.NDArray[np.bool_]) -> NodeSubset:
    """Builds a subset of the nodes that `mask` selects, and computes its totals."""
    rows, totals = np.flatnonzero(mask), Totals()
    for start in range(0, len(rows), ROWS_PER_SLICE):
        part = rows[start : start + ROWS_PER_SLICE]
        values = {name: columns.column(name, part) for name in COUNTED_FIELDS}
        interned = {name: interner.values for name, interner in columns.values.items()}
        totals.count_many(columns.column("domain", part), values, interned, 1, count_nodes=True)
        await asyncio.sleep(0)
    return NodeSubset(columns, rows, totals)
