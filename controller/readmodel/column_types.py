"""How a column of nodes is declared: as one annotated field of `NodeSummary`.

    region: Annotated[str, Field("spec.region", "region", copied=True)] = ""

The type decides how the column is held: a type of this module, `bool` or `float` as numbers, any other as codes of
interned values. The default is the value of a node that lacks the fact. Each `Field` offers the column to filters,
orders and counts. The column is saved in the field of `StoredSummary` that has its name.
"""

from __future__ import annotations

import enum
from dataclasses import KW_ONLY, dataclass, replace
from functools import cached_property
from typing import Annotated, Any, Final, NamedTuple, get_args, get_origin, get_type_hints

import numpy as np

from controller.fleet.twin.component_views import (
    VIEW,
    value_for,
)
from souverix.v1 import node_pb2

#: Marks an unknown time.
NEVER = -(2**63)


class Number(NamedTuple):
    """Marks a column of numbers. A value outside of the type's range is clamped; that of an enum becomes 0."""

    dtype: Any
    is_enum: bool = False


EnumNumber = Annotated[int, Number(np.uint8, is_enum=True)]
UInt8 = Annotated[int, Number(np.uint8)]
UInt16 = Annotated[int, Number(np.uint16)]
UInt32 = Annotated[int, Number(np.uint32)]
Int32 = Annotated[int, Number(np.int32)]
Int64 = Annotated[int, Number(np.int64)]

_PLAIN_NUMBERS: Final = {bool: Number(np.bool_), float: Number(np.float64)}


class FieldType(enum.Enum):
    """The type of a field's values. It determines how they are compared."""

    ID = "an id"
    TEXT = "a text"
    VERSION = "a version"
    ENUM = "a value of an enum"
    HASHED = "a text that is found only as a whole"
    NUMBER = "a number"
    FLAG = "true or false"
    TIME = "a time"
    DURATION = "a duration"
    TAGS = "a set of words"
    LABELS = "a set of named values"
    SEARCH = "a text to search for"


_MESSAGE_TYPES: Final = {
    "google.protobuf.Timestamp": FieldType.TIME,
    "google.protobuf.Duration": FieldType.DURATION,
}


@dataclass(frozen=True)
class Field:
    """A field of filters: its path in `souverix.v1.Node`, and short names separated by spaces."""

    path: str
    short_names: str = ""
    _: KW_ONLY
    #: How it is compared, if that does not follow from the path's type.
    compared_as: FieldType | None = None
    #: True: the column is filled with the value at `path`, which must be declared or reported.
    copied: bool = False
    #: The largest number that is copied.
    at_most: int | None = None
    #: For an optional number: what it is compared as when it is not set. None: it matches no comparison then.
    unset_as: int | None = None
    #: For a column of tuples: the index within the tuple. For a set of words: within each member.
    part: int | None = None
    #: True: the value is a `ByComponent`, and a query may append a component name, as in "version.sip".
    per_component: bool = False
    #: The component that a query has named.
    component: str = VIEW
    #: Both are set from the declaration of the column.
    column: str = ""
    empty: Any = 0

    @property
    def names(self) -> list[str]:
        """The short names."""
        return self.short_names.split()

    def value_in(self, stored: Any) -> Any:
        """Returns its part of a value of the column."""
        if self.per_component:
            values = stored if self.part is None else stored[self.part]
            if self.compared_as is FieldType.TAGS:
                return tuple(name for name, _ in values if name != VIEW)
            return value_for(values, self.component)
        if self.part is None:
            return stored
        if self.compared_as is FieldType.TAGS:
            return tuple(dict.fromkeys(filter(None, (each[self.part] for each in stored))))
        return stored[self.part]

    @cached_property
    def descriptors(self) -> list[Any]:
        """The fields of the contract along `path`. Raises `KeyError` if one does not exist."""
        message: Any = node_pb2.Node.DESCRIPTOR
        fields = []
        for name in self.path.split("."):
            fields.append(message.fields_by_name[name])
            message = fields[-1].message_type
        return fields

    @cached_property
    def descriptor(self) -> Any:
        """The last of `descriptors`."""
        return self.descriptors[-1]

    @cached_property
    def type(self) -> FieldType:
        """How its values are compared."""
        if self.compared_as is not None:
            return self.compared_as
        field = self.descriptor
        if field.message_type is not None:
            return _MESSAGE_TYPES[field.message_type.full_name]
        return {
            field.TYPE_STRING: FieldType.TEXT,
            field.TYPE_ENUM: FieldType.ENUM,
            field.TYPE_BOOL: FieldType.FLAG,
        }.get(field.type, FieldType.NUMBER)


class ColumnSpec(NamedTuple):
    """One declared column."""

    name: str
    #: None: it holds codes of interned values.
    number: Number | None
    empty: Any
    fields: tuple[Field, ...]


def columns_of(summary_type: Any) -> list[ColumnSpec]:
    """Returns the columns that the fields of a named tuple declare, in their order."""
    columns = []
    for name, hint in get_type_hints(summary_type, include_extras=True).items():
        value_type, *marks = get_args(hint) if get_origin(hint) is Annotated else (hint,)
        number = next((m for m in marks if isinstance(m, Number)), _PLAIN_NUMBERS.get(value_type))
        empty = summary_type._field_defaults.get(name, "")
        fields = (replace(m, column=name, empty=empty) for m in marks if isinstance(m, Field))
        columns.append(ColumnSpec(name, number, empty, tuple(fields)))
    return columns
