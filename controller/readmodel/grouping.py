"""Counts nodes by the values of one field, such as a version, a label or a connectivity mode."""

import asyncio
import contextlib
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.fleet.connectivity.spectrum import Mode
from controller.readmodel.column_types import FieldType
from controller.readmodel.columns import Interner
from controller.readmodel.fields import WAITING, resolve_field
from controller.readmodel.filter import Mask
from controller.readmodel.filter_syntax import Comparison, parse_filter
from controller.readmodel.snapshot import Snapshot
from federation.errors import InvalidField, InvalidWrite
from souverix.formatting import enum_name
from souverix.v1 import drift_pb2

#: Number of distinct values to process before yielding to other tasks, which takes about a millisecond. In the worst
#: case, every node has a distinct set of labels.
VALUES_PER_SLICE = 1_000

#: Field types that support grouping. Other types, such as timestamps, would produce one group per node.
_SET_TYPES = (FieldType.TAGS, FieldType.ENUM_SET)
_GROUPABLE_TYPES = (FieldType.TEXT, FieldType.VERSION, FieldType.ENUM, FieldType.FLAG, FieldType.LABELS, *_SET_TYPES)

#: Values that need no quotes in a filter, and characters that need a backslash within quotes.
_PLAIN = re.compile(r"[\w.-]+", re.ASCII)
_SPECIAL = re.compile(r'["\\]')


class GroupCounts(NamedTuple):
    """The node counts for a group."""

    nodes: int = 0
    drifting: int = 0
    not_live: int = 0


class NodeGroup(NamedTuple):
    """The nodes that share a value. `condition` is a filter expression that selects them."""

    value: str
    condition: str
    counts: GroupCounts


class GroupingResult(NamedTuple):
    """The largest groups, the combined counts of the remaining groups, and the overall total."""

    groups: list[NodeGroup]
    other: GroupCounts
    total: GroupCounts


class Grouping:
    """Groups nodes by a filter field. Raises `InvalidField` if the field is unknown or does not support grouping."""

    def __init__(self, name: str) -> None:
        resolved = None
        with contextlib.suppress(InvalidWrite):
            parsed = parse_filter(f"{name}:*")
            resolved = resolve_field(parsed.path) if isinstance(parsed, Comparison) else None
        if (
            resolved is None
            or resolved[0].type not in _GROUPABLE_TYPES
            or (resolved[0].type is FieldType.LABELS and not resolved[1])
        ):
            raise InvalidField(
                "group_by",
                f"cannot group by {name[:80]!r}; use a string, version, boolean or enum field, tags, waiting, "
                "or a label such as labels.site",
            )
        self._name = name.strip()
        self._field, self._label = resolved
        #: Whether the caller must fill in `Snapshot.wait_reasons`.
        self.reads_waits = self._field is WAITING

    async def count_groups(self, snapshot: Snapshot, mask: Mask, limit: int) -> GroupingResult:
        """Counts the nodes that `mask` selects. Returns at most `limit` groups, the largest first."""
        rows = np.flatnonzero(mask)
        codes = snapshot.column(self._field.column, rows).astype(np.int64)
        interners = dict(snapshot.columns.values)  # The column can be renumbered between slices.
        if self._field.type is FieldType.ENUM_SET:
            codes, interners[self._field.column] = _intern_enum_sets(codes, self._field.descriptor.enum_type)
        is_counted = (
            np.ones(len(rows), np.bool_),
            snapshot.column("drift_state", rows) == drift_pb2.DRIFT_STATE_DRIFTING,
            snapshot.column("mode", rows) != Mode.LIVE,
        )
        by_code = _sum_by_index(codes, is_counted)
        # Assign an index to each distinct value. A code can expand to several values, and is counted under each.
        index_by_value: dict[str | None, int] = {}
        value_codes: list[int] = []
        value_indexes: list[int] = []
        for number, code in enumerate(np.flatnonzero(by_code[0]).tolist(), 1):
            for value in self._decode(interners, code):
                value_codes.append(code)
                value_indexes.append(index_by_value.setdefault(value, len(index_by_value)))
            if number % VALUES_PER_SLICE == 0:
                await asyncio.sleep(0)
        by_value = _sum_by_index(np.array(value_indexes, np.int64), by_code[:, np.array(value_codes, np.int64)])
        largest_first = np.argsort(-by_value[0], kind="stable")
        values = list(index_by_value)
        groups = [
            NodeGroup(values[index] or "", self.condition(values[index]), GroupCounts(*by_value[:, index].tolist()))
            for index in largest_first[:limit].tolist()
        ]
        return GroupingResult(
            sorted(groups, key=lambda group: (-group.counts.nodes, group.value)),
            other=GroupCounts(*by_value[:, largest_first[limit:]].sum(axis=1).tolist()),
            total=GroupCounts(*by_code.sum(axis=1).tolist()),
        )

    def _decode(self, interners: Mapping[str, Interner[Any]], code: int) -> tuple[str | None, ...]:
        """Returns the group values for a column code, with None for an unset value. Only sets yield multiple values."""
        field = self._field
        if field.type is FieldType.FLAG:
            return ("true" if code else "false",)
        if field.type is FieldType.ENUM:
            is_known = code and code in field.descriptor.enum_type.values_by_number
            return (enum_name(field.descriptor.enum_type, code) if is_known else None,)
        value: Any = field.extract_value(interners[field.column].values[code])
        if field.type in _SET_TYPES:
            return value or (None,)
        if field.type is FieldType.LABELS:
            return (next((text for name, text in value if name == self._label), None),)
        return (value or None,)

    def condition(self, value: str | None) -> str:
        """Returns a filter expression that selects the nodes with `value`, or with the field unset if it is None."""
        if value is None:
            return f"NOT {self._name}:*"
        if not _PLAIN.fullmatch(value):
            value = '"' + _SPECIAL.sub(r"\\\g<0>", value) + '"'
        operator = ":" if self._field.type in _SET_TYPES else " = "
        return f"{self._name}{operator}{value}"


def _intern_enum_sets(
    bitmasks: npt.NDArray[np.int64], enum: Any
) -> tuple[npt.NDArray[np.int64], Interner[tuple[str, ...]]]:
    """Converts bitmasks, which are too large to be indexes, to codes that stand for tuples of names."""
    interner = Interner[tuple[str, ...]](())
    distinct_bitmasks, indexes = np.unique(bitmasks, return_inverse=True)
    codes = [
        interner.code(tuple(enum_name(enum, number) for number in enum.values_by_number if bitmask >> number & 1))
        for bitmask in distinct_bitmasks.tolist()
    ]
    return np.array(codes, np.int64)[indexes], interner


def _sum_by_index(indexes: npt.NDArray[np.int64], counts: Iterable[npt.NDArray[Any]]) -> npt.NDArray[np.int64]:
    """Sums each array in `counts`, grouped by `indexes`."""
    return np.array([np.bincount(indexes, weights) for weights in counts], np.int64)
