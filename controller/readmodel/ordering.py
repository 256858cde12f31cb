"""Sorts and paginates node lists (`order_by`, AIP-132) without sorting all rows.

Pagination is keyset-based: a page token contains the sort values of the last row, so it stays valid when rows are added
or removed.
"""

import json
from bisect import bisect_left
from dataclasses import replace
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.readmodel.column_types import NEVER, Field, FieldType
from controller.readmodel.columns import INTERNED_COLUMNS
from controller.readmodel.fields import FIELD_NAMES, resolve_field
from controller.readmodel.snapshot import Snapshot
from federation.errors import InvalidWrite
from souverix.version_order import version_sort_key

#: Maximum number of sort fields. Further fields would rarely affect the order.
MAX_FIELDS: Final = 4

#: Maximum length of `order_by`.
MAX_ORDER_BYTES: Final = 512

#: Number of rows to scan at a time when sorting by ID.
SCAN_BATCH_SIZE: Final = 65_536

#: A row's sort values, followed by its ID.
Cursor = list[Any]

_UNSORTABLE_TYPES: Final = (FieldType.TAGS, FieldType.LABELS, FieldType.HASHED, FieldType.SEARCH, FieldType.ENUM_SET)

_Mask = npt.NDArray[np.bool_]
_Rows = npt.NDArray[np.int64]


class OrderField(NamedTuple):
    """A sort field and its direction."""

    field: Field
    descending: bool


def parse_order(text: str) -> tuple[OrderField, ...]:
    """Parses an `order_by` string. Ties are always broken by ID. Raises `InvalidWrite` if the string is invalid."""
    if len(text.encode()) > MAX_ORDER_BYTES:
        raise InvalidWrite(f"order_by is longer than {MAX_ORDER_BYTES} bytes", field="order_by")
    order = []
    for part in text.split(",") if text.strip() else ():
        words = part.split()
        descending = len(words) == 2 and words[1].lower() == "desc"
        if len(words) != 1 and not descending:
            raise InvalidWrite(
                f'order_by: expected "FIELD" or "FIELD desc", got {part.strip()[:80]!r}', field="order_by"
            )
        field, _ = resolve_field(tuple(words[0].split("."))) or (None, "")
        if field is None or field.type in _UNSORTABLE_TYPES:
            raise InvalidWrite(
                f"order_by: {words[0][:80]!r} is not a sortable field; use any of the following "
                f"except tags, labels, search, waiting, hardware.serial and reported_serial: {FIELD_NAMES}",
                field="order_by",
            )
        if field.column in ("synced_ms", "stale_ms"):
            # These values change between pages as time passes, so sort by the stored timestamp instead.
            descending ^= field.column == "stale_ms"
            field = replace(field, column="unchanged_until_ms")
        order.append(OrderField(field, descending))
        if field.type is FieldType.ID:
            break
    if len(order) > MAX_FIELDS:
        raise InvalidWrite(f"order_by has more than {MAX_FIELDS} fields", field="order_by")
    return tuple(order)


def next_rows(
    snapshot: Snapshot, mask: _Mask, order: tuple[OrderField, ...], after: Cursor | None, limit: int
) -> _Rows:
    """Returns up to `limit` of the rows that `mask` selects, sorted by `order` and following the cursor `after`."""
    descending = bool(order) and order[-1].field.type is FieldType.ID and order[-1].descending
    keys = [key for key in order if key.field.type is not FieldType.ID]
    if not keys:
        return _page_by_id(snapshot, mask, after[-1] if after else None, limit, descending=descending)
    columns = [_sort_key(snapshot, key) for key in keys]
    if after is not None:
        mask = mask & _after_cursor(snapshot, columns, keys, after, descending=descending)
    return _select_top_rows(snapshot, mask, columns, limit, descending=descending)


def build_cursor(snapshot: Snapshot, row: int, order: tuple[OrderField, ...]) -> Cursor:
    """Returns the cursor of a row, for a page token."""
    rows = np.array([row])
    cursor: Cursor = []
    for field, _ in order:
        if field.type is not FieldType.ID:
            value = snapshot.column(field.column, rows)[0].item()
            cursor.append(_decode_value(snapshot, field, value) if field.column in snapshot.columns.values else value)
    return [*cursor, snapshot.columns.ids.get_id(row)]


def read_cursor(encoded: str, order: tuple[OrderField, ...]) -> Cursor:
    """Parses the cursor in a page token. Raises `InvalidWrite` if it is malformed or does not match `order`."""
    try:
        cursor = json.loads(encoded)
    except ValueError, RecursionError:
        cursor = None
    keys = [key.field for key in order if key.field.type is not FieldType.ID]
    if (
        not isinstance(cursor, list)
        or len(cursor) != len(keys) + 1
        or not isinstance(cursor[-1], str)
        or not cursor[-1].isascii()
        or not all(map(_is_valid_cursor_value, keys, cursor, strict=False))
    ):
        raise InvalidWrite("invalid page_token; restart the list without it", field="page_token")
    return cursor


def _is_valid_cursor_value(field: Field, value: Any) -> bool:
    if field.column in INTERNED_COLUMNS:
        return isinstance(value, str)
    return isinstance(value, int | float) and NEVER <= value < -NEVER


def _decode_value(snapshot: Snapshot, field: Field, code: int) -> Any:
    value = snapshot.columns.values[field.column].values[code]
    return field.extract_value(value)


def _page_by_id(snapshot: Snapshot, mask: _Mask, after: str | None, limit: int, *, descending: bool) -> _Rows:
    ids = snapshot.columns.ids
    order = ids.order()
    if descending:
        remaining_rows = order[: ids.position_before(after)] if after is not None else order
        remaining_rows = remaining_rows[::-1]
    else:
        remaining_rows = order[ids.position_after(after) :] if after is not None else order
    chunks: list[npt.NDArray[np.int32]] = []
    count = 0
    for start in range(0, len(remaining_rows), SCAN_BATCH_SIZE):
        chunk = remaining_rows[start : start + SCAN_BATCH_SIZE]
        hits = chunk[mask[chunk]][: limit - count]
        chunks.append(hits)
        count += len(hits)
        if count >= limit:
            break
    return np.concatenate(chunks).astype(np.int64) if chunks else np.empty(0, np.int64)


def _sort_key(snapshot: Snapshot, order_field: OrderField) -> npt.NDArray[Any]:
    """Returns a numeric sort key for every row. Smaller keys sort first."""
    values = snapshot.column(order_field.field.column)
    if order_field.field.column in snapshot.columns.values:
        values = _ranks(snapshot, order_field.field)[0][values]
    key: npt.NDArray[Any] = values.astype(np.float64 if values.dtype.kind == "f" else np.int64)
    return -np.maximum(key, NEVER + 1) if order_field.descending else key


def _ranks(snapshot: Snapshot, field: Field) -> tuple[npt.NDArray[np.int64], list[Any]]:
    """Returns the sort rank of each interned code, and the sorted list of distinct sort keys."""
    values = snapshot.columns.values[field.column].values
    keys = [_get_value_key(field, field.extract_value(value)) for value in values]
    sorted_keys = sorted(set(keys))
    rank = {key: index for index, key in enumerate(sorted_keys)}
    # Ranks are doubled, so that a cursor value that is not in the column can fall between two ranks.
    return np.array([2 * rank[key] for key in keys], np.int64), sorted_keys


def _get_value_key(field: Field, value: str) -> Any:
    """Returns the sort key for a string. Versions sort by precedence, after strings that are not valid versions."""
    return version_sort_key(value) if field.type is FieldType.VERSION else value


def _after_cursor(
    snapshot: Snapshot, columns: list[npt.NDArray[Any]], keys: list[OrderField], after: Cursor, *, descending: bool
) -> _Mask:
    """Returns a mask of the rows that come after a cursor."""
    ids = snapshot.columns.ids
    order = ids.order()
    mask = np.zeros(len(order), np.bool_)
    remaining_rows = order[: ids.position_before(after[-1])] if descending else order[ids.position_after(after[-1]) :]
    mask[remaining_rows] = True
    for column, order_field, value in zip(reversed(columns), reversed(keys), reversed(after[:-1]), strict=True):
        cursor_key = _cursor_sort_key(snapshot, order_field, value)
        mask = (column > cursor_key) | ((column == cursor_key) & mask)
    return mask


def _cursor_sort_key(snapshot: Snapshot, order_field: OrderField, value: Any) -> Any:
    """Converts a cursor value to a numeric key that is comparable with the results of `_sort_key`."""
    if order_field.field.column in snapshot.columns.values:
        _, sorted_keys = _ranks(snapshot, order_field.field)
        key = _get_value_key(order_field.field, value)
        rank = bisect_left(sorted_keys, key)
        value = 2 * rank - (rank == len(sorted_keys) or sorted_keys[rank] != key)
    return -max(value, NEVER + 1) if order_field.descending else value


def _select_top_rows(
    snapshot: Snapshot, mask: _Mask, columns: list[npt.NDArray[Any]], max_rows: int, *, descending: bool
) -> _Rows:
    """Returns the first `max_rows` rows in multi-key order, using a partial sort.

    Rows whose first key is below the cutoff are all included. Ties at the cutoff are resolved recursively.
    """
    if not columns:
        return _page_by_id(snapshot, mask, None, max_rows, descending=descending)
    rows = np.flatnonzero(mask)
    key = columns[0][rows]
    if len(rows) > max_rows:
        cutoff = np.partition(key, max_rows - 1)[max_rows - 1]
        leading_rows = rows[key < cutoff]
        is_tied = np.zeros_like(mask)
        is_tied[rows[key == cutoff]] = True
        return np.concatenate(
            [
                _sort_rows(snapshot, leading_rows, columns, descending=descending),
                _select_top_rows(snapshot, is_tied, columns[1:], max_rows - len(leading_rows), descending=descending),
            ]
        )
    return _sort_rows(snapshot, rows, columns, descending=descending)


def _sort_rows(snapshot: Snapshot, rows: _Rows, columns: list[npt.NDArray[Any]], *, descending: bool) -> _Rows:
    by_id = np.argsort(snapshot.columns.ids.column(rows), kind="stable")
    rows = rows[by_id[::-1] if descending else by_id]
    order: _Rows = np.lexsort([column[rows] for column in reversed(columns)])
    return rows[order]
