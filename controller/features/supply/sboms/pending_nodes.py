"""Tracks the nodes whose SBOMs must be indexed, and groups those that have the same host SBOM."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np

from controller.readmodel.columns import NodeColumns
from controller.readmodel.ids import GROWTH_FRACTION
from controller.readmodel.row_groups import Rows, split_rows

#: The columns that a node's entry in the SBOM index depends on.
_INPUT_COLUMNS: Final = ("present", "domain", "blobs_hash", "inventory_ms", "installed")


@dataclass(frozen=True, slots=True, eq=False)
class NodeGroup:
    """Nodes of one domain whose inventories reference the same blobs."""

    domain: str
    blobs_hash: int
    rows: Rows

    def find_remaining_rows(self, columns: NodeColumns) -> Rows:
        """Returns the rows that still belong to the group. The others are pending again."""
        has_hash = columns.column("blobs_hash", self.rows) == self.blobs_hash
        return np.compress(has_hash & columns.in_domains({self.domain}, self.rows), self.rows)


class PendingNodes:
    """A set of node rows that wait to be indexed."""

    def __init__(self, columns: NodeColumns) -> None:
        self._columns = columns
        self._is_pending = np.zeros(0, np.bool_)
        self._pending_domains: set[str] = set()
        #: Each row's inputs at the time of its last change.
        self._inputs = {name: columns.column(name)[:0].copy() for name in _INPUT_COLUMNS}
        #: The interner of the "installed" codes in `_inputs`.
        self._installed = columns.values["installed"]

    def add(self, rows: Rows) -> None:
        """Adds rows."""
        self._grow()
        self._is_pending[rows] = True

    def add_all(self) -> None:
        """Adds all rows."""
        self._inputs = {name: self._columns.column(name).copy() for name in _INPUT_COLUMNS}
        self._installed = self._columns.values["installed"]
        self._is_pending = np.ones(len(self._columns), np.bool_)

    def add_domains(self, domains: set[str]) -> None:
        """Adds the rows of all nodes in `domains`."""
        self._pending_domains |= domains

    def add_changed(self, rows: Rows) -> bool:
        """Adds the `rows` whose inputs have changed, and returns whether there are any. Most reports change none."""
        self._grow()
        self._follow_renumbering()
        is_changed = np.zeros(len(rows), np.bool_)
        for name, last_values in self._inputs.items():
            values = self._columns.column(name, rows)
            is_changed |= last_values[rows] != values
            last_values[rows] = values
        self._is_pending[rows[is_changed]] = True
        return bool(is_changed.any())

    def pop_groups(self) -> Iterator[NodeGroup]:
        """Removes all rows, and yields those of existing nodes in groups. The caller may wait between groups."""
        columns = self._columns
        if self._pending_domains:
            self.add(np.flatnonzero(columns.in_domains(self._pending_domains)))
            self._pending_domains.clear()
        rows = np.flatnonzero(self._is_pending)
        self._is_pending[rows] = False
        rows = rows[columns.column("present", rows)]
        codes, domains = columns.column("domain", rows), columns.values["domain"].values
        # Sorting a million rows at once would block the event loop, so sort one domain at a time.
        for code in np.flatnonzero(np.bincount(codes)).tolist():
            domain_rows = rows[codes == code]
            hashes = columns.column("blobs_hash", domain_rows)
            for indexes in split_rows(np.arange(len(hashes)), hashes):
                yield NodeGroup(domains[code], hashes.item(indexes[0]), domain_rows[indexes])

    def _follow_renumbering(self) -> None:
        """Converts the "installed" inputs to the column's current codes. A dropped value becomes -1, and stays so."""
        installed = self._columns.values["installed"]
        if installed is not self._installed:
            codes = [*map(installed.existing_code, self._installed.values), None]
            new_codes = np.array([-1 if code is None else code for code in codes], np.int32)
            self._inputs["installed"] = new_codes[self._inputs["installed"]]
            self._installed = installed

    def _grow(self) -> None:
        if (missing_rows := len(self._columns) - len(self._is_pending)) > 0:
            padding = (0, max(missing_rows, int(len(self._is_pending) * GROWTH_FRACTION)))
            self._is_pending = np.pad(self._is_pending, padding)
            self._inputs = {name: np.pad(values, padding) for name, values in self._inputs.items()}
