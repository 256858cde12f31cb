"""Maps node ids to rows, and keeps the rows sorted by id.

A row is never given to another id, because ids are never reused. The ids are in one byte array, with an array of their
order. This takes about 30 bytes for each node, where a dictionary would take 150. New ids wait in a small dictionary
until there are enough to sort them in together.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence
from typing import Literal

import numpy as np
import numpy.typing as npt

#: New ids that are sorted in together. Each time, the order of all ids is copied, which takes some milliseconds for a
#: million.
SORT_BATCH_SIZE = 4096

FIRST_ROWS = 64

#: Share of rows added when the array is full. It keeps copies rare and little space unused.
GROWTH = 0.25

_Order = npt.NDArray[np.int32]


class IdIndex:
    """Rows by id, and ids by row. Ids are ASCII."""

    def __init__(self) -> None:
        self._ids = np.zeros(FIRST_ROWS, "S16")
        self._count = 0
        self._order: _Order = np.empty(0, np.int32)
        self._recent: dict[bytes, int] = {}

    def __len__(self) -> int:
        return self._count

    @property
    def nbytes(self) -> int:
        """Bytes used by the arrays."""
        return self._ids.nbytes + self._order.nbytes

    def reserve(self, rows: int) -> None:
        """Makes room for `rows` rows at once."""
        missing_rows = rows - len(self._ids)
        if missing_rows > 0:
            self._ids = np.concatenate([self._ids, np.zeros(missing_rows, self._ids.dtype)])

    def add(self, node_id: str) -> int:
        """Adds an id that has no row, and returns its new row."""
        key = node_id.encode()
        if len(key) > self._ids.itemsize:
            self._ids = self._ids.astype(f"S{max(len(key), self._ids.itemsize + 8)}")
        row = self._count
        if row == len(self._ids):
            self.reserve(row + max(FIRST_ROWS, int(row * GROWTH)))
        self._ids[row] = key
        self._count += 1
        self._recent[key] = row
        if len(self._recent) >= SORT_BATCH_SIZE:
            self.order()
        return row

    def extend(self, node_ids: Sequence[str]) -> None:
        """Adds many ids that have no row, in the given order."""
        keys = np.array([node_id.encode() for node_id in node_ids])
        if keys.dtype.itemsize > self._ids.itemsize:
            self._ids = self._ids.astype(keys.dtype)
        end = self._count + len(keys)
        if end > len(self._ids):
            self.reserve(max(end, len(self._ids) + int(len(self._ids) * GROWTH)))
        self.order()
        self._ids[self._count : end] = keys
        self._insert_sorted(np.arange(self._count, end, dtype=np.int32))
        self._count = end

    def row_of(self, node_id: str) -> int | None:
        """Returns the row of an id, or None if it has none."""
        key = node_id.encode()
        row = self._recent.get(key)
        if row is not None or len(key) > self._ids.itemsize:
            return row
        position = self._search(key, "left")
        if position < len(self._order):
            row = int(self._order[position])
            if self._ids[row] == key:
                return row
        return None

    def rows_of(self, node_ids: Collection[str]) -> _Order:
        """Returns the rows of many ids, without those that have none. It is much faster than `row_of` for each."""
        order = self.order()
        if not node_ids or not len(order):
            return np.empty(0, np.int32)
        keys = np.array([*node_ids], "S")
        positions = np.searchsorted(self._ids[: len(order)], keys, sorter=order)
        rows = order[np.minimum(positions, len(order) - 1)]
        matching_rows: _Order = rows[self._ids[rows] == keys]
        return matching_rows

    def id_of(self, row: int) -> str:
        """Returns the id of a row."""
        return bytes(self._ids[row]).decode()

    def order(self) -> _Order:
        """Returns all rows, sorted by id."""
        if self._recent:
            self._insert_sorted(np.fromiter(self._recent.values(), np.int32, len(self._recent)))
            self._recent.clear()
        return self._order

    def position_after(self, node_id: str) -> int:
        """Returns the number of ids up to this one, which need not exist: the place of the next id in `order`."""
        self.order()
        return self._search(node_id.encode(), "right")

    def next_rows(self, mask: npt.NDArray[np.bool_], after: str, limit: int) -> _Order:
        """Returns the next `limit` rows of a mask after an id, in the order of ids."""
        rest = self.order()[self.position_after(after) if after else 0 :]
        rest = rest[rest < len(mask)]
        rows: _Order = rest[mask[rest]][:limit]
        return rows

    def position_of(self, node_id: str) -> int:
        """Returns the number of ids before this one. It need not exist."""
        self.order()
        return self._search(node_id.encode(), "left")

    def column(self, rows: npt.NDArray[np.int64] | slice) -> npt.NDArray[np.bytes_]:
        """Returns the ids of some rows."""
        return self._ids[: self._count][rows]

    def _search(self, key: bytes, side: Literal["left", "right"]) -> int:
        """Returns the position of an id in the order, or where it would be. Sorted rows are the first ones."""
        search = bisect_left if side == "left" else bisect_right
        return search(self._order, key, key=self._ids.__getitem__)

    def _insert_sorted(self, rows: _Order) -> None:
        """Adds rows to the order. The rows that are already in it are always the first ones."""
        rows = rows[np.argsort(self._ids[rows], kind="stable")]
        sorted_ids = self._ids[: len(self._order)]
        positions = np.searchsorted(sorted_ids, self._ids[rows], sorter=self._order)
        self._order = np.insert(self._order, positions, rows)
