"""Totals over any set of nodes. Unlike those of whole domains, they are counted for each answer."""

from __future__ import annotations

import asyncio

import numpy as np
import numpy.typing as npt

from controller.readmodel.columns import Column, NodeColumns
from controller.readmodel.totals import DISTRIBUTIONS, ENUMS, SUMMED, Totals

#: Rows that are counted before other tasks may run. This takes a few milliseconds.
ROWS_PER_SLICE = 4096


class Subset:
    """Some rows, with the part of `NodeColumns` that summaries read. `subset_of` makes one."""

    def __init__(self, columns: NodeColumns, rows: npt.NDArray[np.int64], totals: Totals) -> None:
        self._columns, self._rows = columns, rows
        self.values, self.totals = columns.values, totals

    def __len__(self) -> int:
        return len(self._rows)

    def column(self, name: str) -> Column:
        """Returns these rows of a column."""
        return self._columns.column(name, self._rows)

    def domains(self) -> list[str]:
        """Returns the domains in which these nodes live."""
        names = self.values["domain"].values
        return [names[code] for code in np.flatnonzero(np.bincount(self.column("domain")))]


async def subset_of(columns: NodeColumns, mask: npt.NDArray[np.bool_]) -> Subset:
    """Counts the nodes that a mask selects."""
    rows, totals = np.flatnonzero(mask), Totals()
    interned = {name: interner.values for name, interner in columns.values.items()}
    for start in range(0, len(rows), ROWS_PER_SLICE):
        part = rows[start : start + ROWS_PER_SLICE]
        values = {name: columns.column(name, part) for name in (*ENUMS, *SUMMED, *DISTRIBUTIONS)}
        totals.count_many(columns.column("domain", part), values, interned, 1, whole=True)
        await asyncio.sleep(0)
    return Subset(columns, rows, totals)
