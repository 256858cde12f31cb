"""All nodes in NumPy columns, one row for each node. The totals of each domain are updated with every change.

A node needs about 300 bytes; a million nodes need about 285 MiB.

`NodeColumns.drop_unused_values` replaces a column's `Interner` and renumbers its codes. Code that keeps codes across an
`await` must therefore keep their interner too. Only the codes of the "domain" column are permanent.
"""

import sys
import weakref
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter, le
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.fleet.gate.pending_changes import Turns
from controller.fleet.state_view import StateView
from controller.readmodel.drift_cache import DIGEST_BYTES, DomainInputs, DriftComparison, RowInputs
from controller.readmodel.ids import GROWTH_FRACTION, INITIAL_ROWS, IdIndex
from controller.readmodel.node_summary import COLUMNS, NodeSummary, build_summary
from controller.readmodel.totals import COUNTED_FIELDS, EVIDENCE_FIELDS, Totals


class Interner[V: Hashable]:
    """Maps values to consecutive integer codes. A code is never reassigned."""

    __slots__ = ("__weakref__", "_codes", "values")

    def __init__(self, empty: V) -> None:
        self.values: list[V] = [empty]
        self._codes: dict[V, int] = {empty: 0}

    def __len__(self) -> int:
        return len(self.values)

    def code(self, value: V) -> int:
        """Returns the code for a value, assigning a new code if necessary."""
        code = self._codes.get(value)
        if code is None:
            code = self._codes[value] = len(self.values)
            self.values.append(value)
        return code

    def existing_code(self, value: V) -> int | None:
        """Returns the code of a value, or None if it has none."""
        return self._codes.get(value)

    def existing_codes(self, values: Iterable[V]) -> list[int]:
        """Returns the codes for the given values, skipping unknown values and the empty value."""
        return [code for code in map(self._codes.get, values) if code]


class CachedPredicate[V: Hashable]:
    """A predicate over interned values that is evaluated only once per distinct value."""

    __slots__ = ("_interner", "_predicate", "_results")

    def __init__(self, predicate: Callable[[V], bool]) -> None:
        self._predicate = predicate
        self._interner: weakref.ref[Interner[V]] | None = None
        self._results = np.empty(0, np.bool_)

    def evaluate(self, interner: Interner[V]) -> npt.NDArray[np.bool_]:
        """Returns the predicate's result for every code. Callers must not modify the array."""
        if self._interner is None or self._interner() is not interner:
            self._interner, self._results = weakref.ref(interner), np.empty(0, np.bool_)
        new_values = interner.values[len(self._results) :]
        if new_values:
            results = np.fromiter(map(self._predicate, new_values), np.bool_, len(new_values))
            self._results = np.concatenate([self._results, results])
        return self._results


Column = npt.NDArray[Any]
Rows = slice | npt.NDArray[np.int64]

#: The dtype and default value of each numeric column, by `NodeSummary` field name.
NUMERIC_COLUMNS: dict[str, tuple[Any, float]] = {
    column.name: (column.number.dtype, column.empty) for column in COLUMNS if column.number
}

#: The default value of each interned column.
INTERNED_COLUMNS: dict[str, Any] = {column.name: column.empty for column in COLUMNS if not column.number}

#: Interned columns that have few distinct values in most fleets. Their codes take one byte until they need more.
NARROW_COLUMNS = (
    *("region", "zone", "component_type", "relay", "lifecycle_state", "declared", "constraints"),
    *("governing_policy", "policy_names", "applying_policies", "drift_kinds", "hardware", "issuer"),
    "target_versions",
)

#: Columns that record the inputs from which a row was computed.
INPUT_COLUMNS: dict[str, Any] = {"inputs": f"S{DIGEST_BYTES}", "domain_inputs": np.int32}

#: The columns in a checkpoint, and their dtypes there.
SAVED_COLUMNS: dict[str, np.dtype[Any]] = {
    **{name: np.dtype(dtype) for name, (dtype, _) in NUMERIC_COLUMNS.items()},
    **dict.fromkeys(INTERNED_COLUMNS, np.dtype(np.int32)),
    **{name: np.dtype(dtype) for name, dtype in INPUT_COLUMNS.items()},
    "present": np.dtype(np.bool_),
}

#: Values of the "stale" column: the node needs a new drift comparison, or must be read again in full.
COMPARE, READ = 1, 2

#: Values of the "unsaved" column: the row was refreshed from the node's records, or only has a new drift comparison.
REFRESHED, COMPARED = 1, 2

#: Number of rows that a search or a count processes at once, which keeps its temporary arrays small.
SCAN_ROWS = 32_768

#: A column is checked for unused values when it has this many more than twice the values in use at the last check.
SPARE_VALUES = 1_024

#: Number of values to renumber before yielding to other tasks, which takes about a millisecond.
RENUMBER_SLICE = 1_024

_NARROW_CODES = 256

_NO_ROWS = np.empty(0, np.int64)


class RowBlock(NamedTuple):
    """A copy of some rows."""

    rows: npt.NDArray[np.int64]
    ids: npt.NDArray[np.bytes_]
    #: The values of `SAVED_COLUMNS`.
    arrays: Mapping[str, Column]
    #: For each interned column, the values that its codes stand for.
    dictionaries: Mapping[str, Sequence[Any]]


class NodeColumns:
    """The columnar table of all nodes. A deleted node keeps its row, with the "present" column set to False."""

    def __init__(self, state_view: StateView | None = None) -> None:
        #: The replicated state behind the rows. Trust scores also read releases and CAs from it.
        self.state_view = state_view
        #: Given rows and a time in ms, counts each node's pending rollouts. None if unavailable, as in historical
        #: views.
        self.pending_rollouts: Callable[[npt.NDArray[np.int64], int], Column] | None = None
        #: Given rows and a time in ms, returns the rollouts that have yet to start on each node. None if unavailable.
        self.find_turns: Callable[[npt.NDArray[np.int64], int], list[Turns]] | None = None
        self.ids = IdIndex()
        self.values: dict[str, Interner[Any]] = {
            column_name: Interner(default) for column_name, default in INTERNED_COLUMNS.items()
        }
        self.totals = Totals()
        self._columns: dict[str, Column] = {
            **{name: np.zeros(INITIAL_ROWS, dtype) for name, dtype in SAVED_COLUMNS.items()},
            **{name: np.zeros(INITIAL_ROWS, np.uint8) for name in NARROW_COLUMNS},
            "stale": np.zeros(INITIAL_ROWS, np.uint8),
            "unsaved": np.zeros(INITIAL_ROWS, np.uint8),
        }
        for name, (_, empty) in NUMERIC_COLUMNS.items():
            self._columns[name].fill(empty)
        self.domain_inputs: Interner[DomainInputs] = Interner(DomainInputs())
        #: For each column that can be renumbered, the number of values that were in use at the last check.
        self._used_counts = {name: 0 for name in self._get_interners() if name != "domain"}
        #: The values that the "stale" column may contain, which avoids a scan when no row is stale.
        self._stale_kinds: set[int] = set()
        #: The earliest unprocessed "valid_until_ms", which avoids a scan when nothing is due.
        self._next_expiry_ms = sys.maxsize

    def __len__(self) -> int:
        """Number of rows, present or not."""
        return len(self.ids)

    @property
    def nbytes(self) -> int:
        """Bytes used by the arrays."""
        return self.ids.nbytes + sum(column.nbytes for column in self._columns.values())

    def reserve(self, rows: int) -> None:
        """Grows the capacity to at least `rows` rows."""
        self.ids.reserve(rows)
        capacity = len(self._columns["present"])
        if rows <= capacity:
            return
        for name, column in self._columns.items():
            grown = self._columns[name] = np.zeros(rows, column.dtype)
            grown[:capacity] = column
            if name in NUMERIC_COLUMNS and (empty := NUMERIC_COLUMNS[name][1]):
                grown[capacity:] = empty

    def column(self, name: str, rows: Rows = slice(None)) -> Column:
        """Returns the selected rows of a column. If `rows` is a slice, the result shares memory with the column."""
        return self._columns[name][: len(self.ids)][rows]

    def put(
        self,
        node_id: str,
        summary: NodeSummary | None,
        row_inputs: RowInputs = RowInputs(),  # noqa: B008
    ) -> bool:
        """Stores a node's summary, or marks the node as absent if `summary` is None. Returns whether the row
        changed.
        """
        row = self.ids.find_row(node_id)
        if row is None:
            if summary is None:
                return False
            row = self._new_row(node_id)
        previous_summary = self.summary(row)
        self._columns["stale"][row] = 0
        self._columns["unsaved"][row] = REFRESHED
        self._columns["inputs"][row] = row_inputs.inputs
        self._columns["domain_inputs"][row] = self.domain_inputs.code(row_inputs.domain_inputs)
        if summary is not None:
            summary = _clamp_summary(summary)
            self._next_expiry_ms = min(self._next_expiry_ms, summary.valid_until_ms)
        if previous_summary == summary:
            return False
        if previous_summary is not None:
            self._update_totals(previous_summary, -1)
        self._columns["present"][row] = summary is not None
        if summary is not None:
            columns = self._columns
            for name, value in zip(NUMERIC_COLUMNS, _get_numbers(summary), strict=True):
                columns[name][row] = value
            for (name, interner), value in zip(self.values.items(), _get_interned(summary), strict=True):
                if (code := interner.code(value)) >= _NARROW_CODES:
                    self._widen(name)
                columns[name][row] = code
            self._update_totals(summary, 1)
        return True

    def copy_rows(self, rows: npt.NDArray[np.int64]) -> RowBlock:
        """Copies rows for another thread. The dictionaries are shared, which is safe because they only grow."""
        return RowBlock(
            rows,
            self.ids.column(rows),
            {name: self._columns[name][rows] for name in SAVED_COLUMNS},
            {name: interner.values for name, interner in self._get_interners().items()},
        )

    def load(self, row_count: int, blocks: Iterable[RowBlock]) -> None:
        """Fills an empty table. Later blocks override earlier ones. Raises `ValueError` if a row is missing."""
        self.reserve(row_count)
        ids, interners = np.zeros(row_count, "S1"), self._get_interners()
        for block in blocks:
            ids = ids.astype(np.promote_types(ids.dtype, block.ids.dtype), copy=False)
            ids[block.rows] = block.ids
            arrays = dict(block.arrays)
            for name, values in block.dictionaries.items():
                arrays[name] = self._intern(name, interners[name], values).take(arrays[name])
            for name, array in arrays.items():
                self._columns[name][block.rows] = array
        if (ids == b"").any():
            raise ValueError("the blocks do not contain all rows")
        self.ids.load(ids)
        self._next_expiry_ms = 0
        present_rows = np.flatnonzero(self.column("present"))
        for start in range(0, len(present_rows), SCAN_ROWS):
            rows = present_rows[start : start + SCAN_ROWS]
            counted = {name: self._columns[name][rows] for name in COUNTED_FIELDS}
            self._update_totals_bulk(self._columns["domain"][rows], counted, 1, count_nodes=True)

    def replace_with(self, other: NodeColumns) -> None:
        """Takes over the rows of another table, which must not be used afterwards."""
        self.ids, self._columns, self.totals = other.ids, other._columns, other.totals
        self.values, self.domain_inputs = other.values, other.domain_inputs
        self._stale_kinds, self._next_expiry_ms = other._stale_kinds, other._next_expiry_ms

    def _get_interners(self) -> dict[str, Interner[Any]]:
        return {**self.values, "domain_inputs": self.domain_inputs}

    def drop_unused_values(self) -> Iterator[None]:
        """Frees the interned values that no present node has, and yields after each slice of the work.

        Rows may change between slices, but calls must not overlap.
        """
        for name, interner in self._get_interners().items():
            used_count = self._used_counts.get(name)
            if used_count is None or len(interner) <= 2 * used_count + SPARE_VALUES:
                continue
            is_used = np.zeros(len(interner), np.bool_)
            is_used[self.column(name)[self.column("present")]] = is_used[0] = True
            used_codes = np.flatnonzero(is_used)
            self._used_counts[name] = len(used_codes)
            if len(interner) >= 1.5 * len(used_codes):
                yield from self._renumber(name, interner, used_codes)
            yield

    def _renumber(self, name: str, old: Interner[Any], used_codes: Column) -> Iterator[None]:
        """Builds a new interner in slices, and then switches the column to it. Absent nodes get the empty value."""
        new = Interner(old.values[0])
        for start in range(0, len(used_codes), RENUMBER_SLICE):
            for code in used_codes[start : start + RENUMBER_SLICE].tolist():
                new.code(old.values[code])
            yield
        new_codes = np.full(len(old), -1, np.int32)
        new_codes[used_codes] = np.arange(len(used_codes))
        codes = self._columns[name] * self._columns["present"]
        # Add the values that have come into use between the slices.
        for code in np.unique(codes[new_codes.take(codes) < 0]).tolist():
            new_codes[code] = new.code(old.values[code])
        self._columns[name] = new_codes.astype(codes.dtype).take(codes)
        if name in self.values:
            self.values[name] = new
        else:
            self.domain_inputs = new

    def put_comparisons(
        self,
        rows: npt.NDArray[np.int64],
        comparison_indexes: npt.NDArray[np.int64],
        comparisons: Sequence[DriftComparison],
        domain_inputs: npt.NDArray[np.int32],
    ) -> npt.NDArray[np.int64]:
        """Stores new drift comparisons and returns the rows that changed.

        Args:
            rows: The rows to update.
            comparison_indexes: For each row, the index of its result in `comparisons`.
            comparisons: The distinct comparison results.
            domain_inputs: For each row, the interned code of its `DomainInputs`.
        """
        self._columns["domain_inputs"][rows] = domain_inputs
        self._columns["stale"][rows] = 0
        unsaved = self._columns["unsaved"]
        unsaved[rows[unsaved[rows] != REFRESHED]] = COMPARED
        fields = zip(DriftComparison._fields, zip(*comparisons, strict=True), strict=True)
        return self._replace(rows, {name: self._encode(name, values)[comparison_indexes] for name, values in fields})

    def put_fields(self, rows: npt.NDArray[np.int64], fields: Sequence[Mapping[str, Any]]) -> None:
        """Updates selected fields. `fields` has one mapping per row, all with the same keys in the same order."""
        self._columns["unsaved"][rows] = REFRESHED
        values = zip(*(row_fields.values() for row_fields in fields), strict=True)
        self._replace(
            rows,
            {name: self._encode(name, column_values) for name, column_values in zip(fields[0], values, strict=True)},
        )

    def _encode(self, name: str, values: Sequence[Any]) -> Column:
        """Converts values to the column's storage format, interning or clamping them as needed."""
        if name in self.values:
            return self._intern(name, self.values[name], values)
        try:
            return np.array(values, self._columns[name].dtype)
        except OverflowError:
            return self._encode(name, [_clamp(name, value) for value in values])

    def _intern(self, name: str, interner: Interner[Any], values: Iterable[Any]) -> Column:
        """Returns the codes of a column's values, and ensures that the column can hold them."""
        codes = list(map(interner.code, values))
        if len(interner) > _NARROW_CODES:
            self._widen(name)
        return np.array(codes, self._columns[name].dtype)

    def _widen(self, name: str) -> None:
        self._columns[name] = self._columns[name].astype(SAVED_COLUMNS[name], copy=False)

    def _replace(self, rows: npt.NDArray[np.int64], new_values: Mapping[str, Column]) -> npt.NDArray[np.int64]:
        """Overwrites the given columns in `rows` and updates the totals. Returns the rows that changed."""
        is_changed = np.zeros(len(rows), np.bool_)
        removed_values, added_values = {}, {}
        for name, array in new_values.items():
            old_values = self._columns[name][rows]
            if (differs := old_values != array).any():
                is_changed |= differs
                removed_values[name], added_values[name] = old_values, array
                self._columns[name][rows] = array
        if not EVIDENCE_FIELDS.isdisjoint(added_values):
            for name in EVIDENCE_FIELDS.difference(added_values):
                removed_values[name] = added_values[name] = self._columns[name][rows]
        if (expiry_ms := new_values.get("valid_until_ms")) is not None:
            self._next_expiry_ms = int(expiry_ms.min(initial=self._next_expiry_ms))
        domains = self._columns["domain"][rows[is_changed]]
        self._update_totals_bulk(
            domains, {column_name: array[is_changed] for column_name, array in removed_values.items()}, -1
        )
        self._update_totals_bulk(
            domains, {column_name: array[is_changed] for column_name, array in added_values.items()}, 1
        )
        return rows[is_changed]

    def clear_stale(self, node_id: str) -> None:
        """Stops retrying a node that failed to load. Its row is retained, and its next report triggers a full read."""
        row = self.ids.find_row(node_id)
        if row is not None:
            self._columns["stale"][row] = self._columns["report_digest"][row] = 0

    def mark_for_read(self, rows: npt.NDArray[np.int64]) -> None:
        """Marks rows as needing a full read."""
        self._columns["stale"][rows] = READ
        self._stale_kinds.add(READ)

    def mark_saved(self, rows: npt.NDArray[np.int64]) -> None:
        """Marks rows as persisted in the store."""
        self._columns["unsaved"][rows] = 0

    def summaries(self, rows: npt.NDArray[np.int64]) -> list[tuple[NodeSummary | None, RowInputs]]:
        """Returns the summary in each row, with the inputs from which it was computed."""
        values_by_field: dict[str, list[Any]] = {
            field_name: self._columns[field_name][rows].tolist() for field_name in NUMERIC_COLUMNS
        }
        for name, interner in self.values.items():
            values_by_field[name] = [interner.values[code] for code in self._columns[name][rows].tolist()]
        summaries = map(
            NodeSummary._make, zip(*(values_by_field[field_name] for field_name in NodeSummary._fields), strict=True)
        )
        domain_inputs = self._columns["domain_inputs"][rows].tolist()
        return [
            (summary if present else None, RowInputs(self.domain_inputs.values[code], inputs))
            for summary, present, code, inputs in zip(
                summaries,
                self._columns["present"][rows].tolist(),
                domain_inputs,
                self._columns["inputs"][rows].tolist(),
                strict=True,
            )
        ]

    def summary(self, row: int) -> NodeSummary | None:
        """Returns the summary in a row, or None if no node is present."""
        columns = self._columns
        if not columns["present"][row]:
            return None
        fields: dict[str, Any] = {name: columns[name].item(row) for name in NUMERIC_COLUMNS}
        for name, interner in self.values.items():
            fields[name] = interner.values[columns[name].item(row)]
        return build_summary(fields)

    def mark_stale(self, rows: npt.NDArray[np.bool_], staleness: int = READ) -> None:
        """Marks rows as needing a full read (`READ`) or only a new drift comparison (`COMPARE`).

        A node whose drift comparison cannot be cached always needs a full read.
        """
        stale = self.column("stale")
        rows = rows & self.column("present")
        # The last byte of a digest is zero only for `UNCACHEABLE`, and is much faster to compare.
        is_unshared = self.column("inputs").view(np.uint8)[DIGEST_BYTES - 1 :: DIGEST_BYTES] == 0
        np.maximum(stale, rows * np.uint8(staleness), out=stale)
        stale[rows & is_unshared] = READ
        self._stale_kinds |= {staleness, READ}

    @property
    def next_expiry_ms(self) -> int:
        """The Unix time before which `mark_expired` has no effect."""
        return self._next_expiry_ms

    def mark_expired(self, now_ms: int) -> None:
        """Marks rows as stale if a waiver or date limit has changed their drift by `now_ms`."""
        if self._next_expiry_ms > now_ms:
            return
        expiry_ms = self.column("valid_until_ms")
        is_expired = expiry_ms <= now_ms
        self.mark_for_read(np.flatnonzero(is_expired & self.column("present")))
        self._next_expiry_ms = int(expiry_ms.min(where=~is_expired, initial=sys.maxsize))

    def count_stale(self) -> int:
        """Returns the number of stale rows."""
        return int(np.count_nonzero(self.column("stale"))) if self._stale_kinds else 0

    def find_stale_rows(self, staleness: int, limit: int, start: int = 0) -> npt.NDArray[np.int64]:
        """Returns up to `limit` stale rows that need the given kind of refresh (`READ` or `COMPARE`).

        The search begins at row `start`, and wraps around.
        """
        if staleness not in self._stale_kinds:
            return _NO_ROWS
        stale, found_rows, count = self.column("stale"), [_NO_ROWS], 0
        for first, end in ((start, len(stale)), (0, start)):
            for offset in range(first, end, SCAN_ROWS):
                window = stale[offset : min(offset + SCAN_ROWS, end)]
                found_rows.append(np.flatnonzero(window == staleness)[: limit - count] + offset)
                count += len(found_rows[-1])
                if count == limit:
                    return np.concatenate(found_rows)
        if not count:
            self._stale_kinds.remove(staleness)
        return np.concatenate(found_rows)

    def in_domains(self, domains: set[str], rows: Rows = slice(None)) -> npt.NDArray[np.bool_]:
        """Returns a mask of the rows whose node is present and belongs to one of the domains."""
        codes = self.values["domain"].existing_codes(domains)
        domain_codes = self.column("domain", rows)
        present = self.column("present", rows)
        if len(codes) == 1:
            mask: npt.NDArray[np.bool_] = (domain_codes == codes[0]) & present
            return mask
        is_selected = np.zeros(len(self.values["domain"]), np.bool_)
        is_selected[codes] = True
        if len(codes) == len(is_selected) - 1:
            return present.copy()
        return is_selected[domain_codes] & present

    def get_value(self, name: str, row: int) -> Any:
        """Returns the value of an interned column in one row."""
        return self.values[name].values[self._columns[name][row]]

    def rows(self) -> Iterator[int]:
        """Yields the rows in which a node is present."""
        yield from np.flatnonzero(self.column("present")).tolist()

    def subjects(self, rows: npt.NDArray[np.int64]) -> Iterator[str]:
        """Yields the subject ("nodes/{id}") of each row."""
        return (f"nodes/{node_id.decode()}" for node_id in self.ids.column(rows).tolist())

    def _update_totals_bulk(
        self,
        domains: npt.NDArray[np.int32],
        values: Mapping[str, npt.NDArray[Any]],
        delta: int,
        *,
        count_nodes: bool = False,
    ) -> None:
        interned_values = {name: interner.values for name, interner in self.values.items()}
        self.totals.count_many(domains, values, interned_values, delta, count_nodes=count_nodes)

    def _update_totals(self, summary: NodeSummary, delta: int) -> None:
        self.totals.count(self.values["domain"].code(summary.domain), summary, delta)

    def _new_row(self, node_id: str) -> int:
        row = self.ids.add(node_id)
        if row == len(self._columns["present"]):
            self.reserve(row + max(INITIAL_ROWS, int(row * GROWTH_FRACTION)))
        return row


_get_numbers = attrgetter(*NUMERIC_COLUMNS)
_get_interned = attrgetter(*INTERNED_COLUMNS)

#: (minimum, maximum, is_enum) for each integer column.
_RANGES = {
    column.name: (int(limits.min), int(limits.max), column.number.is_enum)
    for column in COLUMNS
    if column.number and np.issubdtype(column.number.dtype, np.integer)
    for limits in [np.iinfo(column.number.dtype)]
}
_get_integers = attrgetter(*_RANGES)
_MINIMA, _MAXIMA, _ = zip(*_RANGES.values(), strict=True)


def _clamp_summary(summary: NodeSummary) -> NodeSummary:
    """Clamps a summary's integers to the ranges of their columns, because peers can send arbitrary values."""
    values = _get_integers(summary)
    if all(map(le, _MINIMA, values, strict=True)) and all(map(le, values, _MAXIMA, strict=True)):
        return summary
    clamped_values: dict[str, Any] = {name: _clamp(name, value) for name, value in zip(_RANGES, values, strict=True)}
    return summary._replace(**clamped_values)


def _clamp(name: str, value: int) -> int:
    minimum, maximum, is_enum = _RANGES[name]
    return 0 if is_enum and not minimum <= value <= maximum else min(max(value, minimum), maximum)
