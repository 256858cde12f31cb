"""Maps node IDs to rows, and maintains the sort order by ID.

IDs are never reused, so neither are rows. The IDs are stored in one byte array with a sorted index, which takes about
30 bytes per node instead of 150 for a dictionary. New IDs are buffered in a small dictionary and merged in batches.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection
from typing import Literal

import numpy as np
import numpy.typing as npt

#: Number of new IDs that triggers a merge. A merge copies the index, which takes milliseconds for a million nodes.
SORT_BATCH_SIZE = 4096

INITIAL_ROWS = 64

#: Fraction by which a full array grows. Balances the number of copies against unused space.
GROWTH_FRACTION = 0.25

_Order = npt.NDArray[np.int32]


class IdIndex:
    """A bidirectional mapping between ASCII node IDs and rows."""

    def __init__(self) -> None:
        self._ids = np.zeros(INITIAL_ROWS, "S16")
        self._count = 0
        self._order: _Order = np.empty(0, np.int32)
        self._recent_rows: dict[bytes, int] = {}

    def __len__(self) -> int:
        return self._count

    @property
    def nbytes(self) -> int:
        """Bytes used by the arrays."""
        return self._ids.nbytes + self._order.nbytes

    def reserve(self, rows: int) -> None:
        """Grows the capacity to at least `rows` rows."""
        missing_rows = rows - len(self._ids)
        if missing_rows > 0:
            self._ids = np.concatenate([self._ids, np.zeros(missing_rows, self._ids.dtype)])

    def add(self, node_id: str) -> int:
        """Adds a new ID and returns its row."""
        key = node_id.encode()
        if len(key) > self._ids.itemsize:
            self._ids = self._ids.astype(f"S{max(len(key), self._ids.itemsize + 8)}")
        row = self._count
        if row == len(self._ids):
            self.reserve(row + max(INITIAL_ROWS, int(row * GROWTH_FRACTION)))
        self._ids[row] = key
        self._count += 1
        self._recent_rows[key] = row
        if len(self._recent_rows) >= SORT_BATCH_SIZE:
            self.order()
        return row

    def load(self, ids: npt.NDArray[np.bytes_]) -> None:
        """Fills an empty index with the ID of each row, and takes ownership of the array."""
        self._ids, self._count = ids, len(ids)
        self._order = np.argsort(ids, kind="stable").astype(np.int32)

    def find_row(self, node_id: str) -> int | None:
        """Returns the row for an ID, or None if the ID is unknown."""
        key = node_id.encode()
        row = self._recent_rows.get(key)
        if row is not None or len(key) > self._ids.itemsize:
            return row
        position = self._search(key, "left")
        if position < len(self._order):
            row = int(self._order[position])
            if self._ids[row] == key:
                return row
        return None

    def find_rows(self, node_ids: Collection[str]) -> _Order:
        """Returns the rows for the given IDs, skipping unknown IDs. Much faster than calling `find_row` in a loop."""
        order = self.order()
        if not node_ids or not len(order):
            return np.empty(0, np.int32)
        keys = np.array([*node_ids], "S")
        positions = np.searchsorted(self._ids[: len(order)], keys, sorter=order)
        rows = order[np.minimum(positions, len(order) - 1)]
        matching_rows: _Order = rows[self._ids[rows] == keys]
        return matching_rows

    def get_id(self, row: int) -> str:
        """Returns the node ID in a row."""
        return bytes(self._ids[row]).decode()

    def order(self) -> _Order:
        """Returns all rows, sorted by ID."""
        if self._recent_rows:
            self._insert_sorted(np.fromiter(self._recent_rows.values(), np.int32, len(self._recent_rows)))
            self._recent_rows.clear()
        return self._order

    def position_after(self, node_id: str) -> int:
        """Returns the index in `order` of the first ID greater than `node_id`, which does not have to exist."""
        self.order()
        return self._search(node_id.encode(), "right")

    def next_rows(self, mask: npt.NDArray[np.bool_], after_id: str, limit: int) -> _Order:
        """Returns up to `limit` rows that `mask` selects and whose ID is greater than `after_id`, sorted by ID."""
        remaining_rows = self.order()[self.position_after(after_id) if after_id else 0 :]
        remaining_rows = remaining_rows[remaining_rows < len(mask)]
        rows: _Order = remaining_rows[mask[remaining_rows]][:limit]
        return rows

    def position_before(self, node_id: str) -> int:
        """Returns the number of IDs less than `node_id`, which does not have to exist."""
        self.order()
        return self._search(node_id.encode(), "left")

    def column(self, rows: npt.NDArray[np.int64] | slice) -> npt.NDArray[np.bytes_]:
        """Returns the IDs in the given rows."""
        return self._ids[: self._count][rows]

    def _search(self, key: bytes, side: Literal["left", "right"]) -> int:
        """Returns the insertion point for an ID in the sorted index, which excludes buffered IDs."""
        search = bisect_left if side == "left" else bisect_right
        # A memory view and `item` return plain Python values, which are much faster than NumPy scalars.
        return search(self._order.data, key, key=self._ids.item)

    def _insert_sorted(self, rows: _Order) -> None:
        """Merges rows into the sorted index. The rows that are already indexed always form a prefix of the array."""
        rows = rows[np.argsort(self._ids[rows], kind="stable")]
        sorted_ids = self._ids[: len(self._order)]
        positions = np.searchsorted(sorted_ids, self._ids[rows], sorter=self._order)
        self._order = np.insert(self._order, positions, rows)
