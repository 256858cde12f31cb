"""Orders a list of nodes (`order_by`, AIP-132) and returns it in pages, without sorting all rows.

A page token holds the values of the last row. So it stays valid if rows are added or removed.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from dataclasses import replace
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.readmodel.column_types import NEVER, Field, FieldType
from controller.readmodel.columns import INTERNED
from controller.readmodel.fields import FIELD_NAMES, field_of
from controller.readmodel.snapshot import Snapshot
from federation.errors import InvalidWrite
from souverix.versions import prerelease_key, read_version

#: Fields in one order. More fields would have no effect in practice.
MAX_FIELDS: Final = 4

#: Longest `order_by`, in bytes.
MAX_ORDER_BYTES: Final = 512

#: Rows checked at a time when the list is ordered by id.
CHUNK: Final = 65_536

#: The values that a row is ordered by, followed by its id.
Cursor = list[Any]

_UNORDERED: Final = (FieldType.TAGS, FieldType.LABELS, FieldType.HASHED, FieldType.SEARCH)

_Mask = npt.NDArray[np.bool_]
_Rows = npt.NDArray[np.int64]


class OrderField(NamedTuple):
    """One field of an order."""

    field: Field
    descending: bool


def parse_order(text: str) -> tuple[OrderField, ...]:
    """Parses an `order_by`. Rows that are equal in all fields are ordered by id. Raises `InvalidWrite`."""
    if len(text.encode()) > MAX_ORDER_BYTES:
        raise InvalidWrite(f"order_by is longer than {MAX_ORDER_BYTES} bytes", field="order_by")
    order = []
    for part in text.split(",") if text.strip() else ():
        words = part.split()
        descending = len(words) == 2 and words[1].lower() == "desc"
        if len(words) != 1 and not descending:
            raise InvalidWrite(
                f'order_by: expected a field, or a field and "desc", not {part.strip()[:80]!r}',
                field="order_by",
            )
        field, _ = field_of(tuple(words[0].split("."))) or (None, "")
        if field is None or field.type in _UNORDERED:
            raise InvalidWrite(
                f"order_by: {words[0][:80]!r} is not a sortable field; the fields are {FIELD_NAMES} without tags, "
                "labels, search, hardware.serial and reported_serial",
                field="order_by",
            )
        if field.column in ("synced_ms", "stale_ms"):
            # Both grow between two pages while a node is linked.
            descending ^= field.column == "stale_ms"
            field = replace(field, column="unchanged_until_ms")
        order.append(OrderField(field, descending))
        if field.type is FieldType.ID:
            break
    if len(order) > MAX_FIELDS:
        raise InvalidWrite(f"order_by names more than {MAX_FIELDS} fields", field="order_by")
    return tuple(order)


def next_rows(
    snapshot: Snapshot, mask: _Mask, order: tuple[OrderField, ...], after: Cursor | None, limit: int
) -> _Rows:
    """Returns at most `limit` of the rows that `mask` selects, in order, starting behind the cursor `after`."""
    descending = bool(order) and order[-1].field.type is FieldType.ID and order[-1].descending
    keys = [each for each in order if each.field.type is not FieldType.ID]
    if not keys:
        return _by_id(snapshot, mask, after[-1] if after else None, limit, descending=descending)
    columns = [_sort_key(snapshot, each) for each in keys]
    if after is not None:
        mask = mask & _after_cursor(snapshot, columns, keys, after, descending=descending)
    return _select(snapshot, mask, columns, limit, descending=descending)


def cursor_of(snapshot: Snapshot, row: int, order: tuple[OrderField, ...]) -> Cursor:
    """Returns the cursor of a row, for a page token."""
    rows = np.array([row])
    cursor: Cursor = []
    for field, _ in order:
        if field.type is not FieldType.ID:
            value = snapshot.column(field.column, rows)[0].item()
            cursor.append(
                _value(snapshot, field, value) if field.column in snapshot.columns.values else value
            )
    return [*cursor, snapshot.columns.ids.id_of(row)]


def read_cursor(encoded: str, order: tuple[OrderField, ...]) -> Cursor:
    """Parses the cursor in a page token. Raises `InvalidWrite` if it does not belong to this order."""
    try:
        cursor = json.loads(encoded)
    except ValueError:
        cursor = None
    keys = [each.field for each in order if each.field.type is not FieldType.ID]
    if (
        not isinstance(cursor, list)
        or len(cursor) != len(keys) + 1
        or not isinstance(cursor[-1], str)
        or not cursor[-1].isascii()
        or not all(map(_is_value, keys, cursor))
    ):
        raise InvalidWrite(
            "page_token was not issued by this service; begin again without it", field="page_token"
        )
    return cursor


def _is_value(field: Field, value: Any) -> bool:
    if field.column in INTERNED:
        return isinstance(value, str)
    return isinstance(value, int | float) and NEVER <= value < -NEVER


def _value(snapshot: Snapshot, field: Field, code: int) -> Any:
    value = snapshot.columns.values[field.column].values[code]
    return field.value_in(value)


def _by_id(
    snapshot: Snapshot, mask: _Mask, after: str | None, limit: int, *, descending: bool
) -> _Rows:
    ids = snapshot.columns.ids
    order = ids.order()
    if descending:
        remaining = order[: ids.position_of(after)] if after is not None else order
        remaining = remaining[::-1]
    else:
        remaining = order[ids.position_after(after) :] if after is not None else order
    chunks: list[npt.NDArray[np.int32]] = []
    count = 0
    for start in range(0, len(remaining), CHUNK):
        chunk = remaining[start : start + CHUNK]
        hits = chunk[mask[chunk]][: limit - count]
        chunks.append(hits)
        count += len(hits)
        if count >= limit:
            break
    return np.concatenate(chunks).astype(np.int64) if chunks else np.empty(0, np.int64)


def _sort_key(snapshot: Snapshot, order_field: OrderField) -> npt.NDArray[Any]:
    """Returns a number for each row. The smallest number comes first in the order."""
    values = snapshot.column(order_field.field.column)
    if order_field.field.column in snapshot.columns.values:
        values = _ranks(snapshot, order_field.field)[0][values]
    key: npt.NDArray[Any] = values.astype(np.float64 if values.dtype.kind == "f" else np.int64)
    return -np.maximum(key, NEVER + 1) if order_field.descending else key


def _ranks(snapshot: Snapshot, field: Field) -> tuple[npt.NDArray[np.int64], list[Any]]:
    """Returns the rank of each code among the distinct values, and the sorted keys of the values."""
    values = snapshot.columns.values[field.column].values
    keys = [_value_key(field, field.value_in(v)) for v in values]
    ordered = sorted(set(keys))
    rank = {key: number for number, key in enumerate(ordered)}
    # Ranks are doubled, so that a missing value can have a rank between two others.
    return np.array([2 * rank[key] for key in keys], np.int64), ordered


def _value_key(field: Field, value: str) -> Any:
    """Returns the sort key of a value. Versions sort by precedence, after texts that are no versions."""
    if field.type is not FieldType.VERSION:
        return value
    version = read_version(value)
    if version is None:
        return (0, (), (), value)
    is_release, parts = prerelease_key(version.prerelease)
    return (1, version.release, (is_release, tuple(parts)), value)


def _after_cursor(
    snapshot: Snapshot,
    columns: list[npt.NDArray[Any]],
    keys: list[OrderField],
    after: Cursor,
    *,
    descending: bool,
) -> _Mask:
    """Returns a mask of the rows that come after a cursor."""
    ids = snapshot.columns.ids
    order = ids.order()
    mask = np.zeros(len(order), np.bool_)
    rest = (
        order[: ids.position_of(after[-1])]
        if descending
        else order[ids.position_after(after[-1]) :]
    )
    mask[rest] = True
    for column, order_field, value in zip(
        reversed(columns), reversed(keys), reversed(after[:-1]), strict=True
    ):
        limit = _limit(snapshot, order_field, value)
        mask = (column > limit) | ((column == limit) & mask)
    return mask


def _limit(snapshot: Snapshot, order_field: OrderField, value: Any) -> Any:
    """Returns the sort key of a value."""
    if order_field.field.column in snapshot.columns.values:
        _, ordered = _ranks(snapshot, order_field.field)
        key = _value_key(order_field.field, value)
        rank = bisect_left(ordered, key)
        value = 2 * rank - (rank == len(ordered) or ordered[rank] != key)
    return -max(value, NEVER + 1) if order_field.descending else value


def _select(
    snapshot: Snapshot,
    mask: _Mask,
    columns: list[npt.NDArray[Any]],
    max_rows: int,
    *,
    descending: bool,
) -> _Rows:
    """Returns the first rows by several keys. Takes all rows below the key of the last wanted row. From those equal to
    it, takes the first by the remaining keys.
    """
    if not columns:
        return _by_id(snapshot, mask, None, max_rows, descending=descending)
    rows = np.flatnonzero(mask)
    key = columns[0][rows]
    if len(rows) > max_rows:
        limit = np.partition(key, max_rows - 1)[max_rows - 1]
        below = rows[key < limit]
        tied = np.zeros_like(mask)
        tied[rows[key == limit]] = True
        return np.concatenate(
            [
                _sorted(snapshot, below, columns, descending=descending),
                _select(snapshot, tied, columns[1:], max_rows - len(below), descending=descending),
            ]
        )
    return _sorted(snapshot, rows, columns, descending=descending)


def _sorted(
    snapshot: Snapshot, rows: _Rows, columns: list[npt.NDArray[Any]], *, descending: bool
) -> _Rows:
    by_id = np.argsort(snapshot.columns.ids.column(rows), kind="stable")
    rows = rows[by_id[::-1] if descending else by_id]
    return rows[np.lexsort([column[rows] for column in reversed(columns)])]
