"""Types for declaring node columns. Each annotated field of `NodeSummary` declares one column:

    region: Annotated[str, Field("spec.region", "region", copied=True)] = ""

The type determines the storage: `bool`, `float` and this module's integer types are stored directly, and all other
types are interned. The default applies to nodes that have no value. Each `Field` exposes the column for filtering,
sorting and grouping. Every column is checkpointed, so an interned type must consist of scalars, bytes and tuples.
"""

import enum
from dataclasses import KW_ONLY, dataclass, replace
from functools import cached_property
from typing import Annotated, Any, Final, NamedTuple, get_args, get_origin, get_type_hints

import numpy as np

from controller.fleet.twin.component_views import PRIMARY_COMPONENT, get_component_version
from souverix.v1 import node_pb2

#: Marks an unknown time.
NEVER = -(2**63)


class Number(NamedTuple):
    """Marks a numeric column. Out-of-range values are clamped, or replaced with 0 for an enum."""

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

    ID = "an ID"
    TEXT = "a string"
    VERSION = "a version"
    ENUM = "an enum"
    #: Stored as a bitmask, with one bit for each enum number.
    ENUM_SET = "a set of enum values"
    HASHED = "an exact-match string"
    NUMBER = "a number"
    FLAG = "a boolean"
    TIME = "a timestamp"
    DURATION = "a duration"
    TAGS = "a set of strings"
    LABELS = "a map of labels"
    SEARCH = "a search term"


_MESSAGE_TYPES: Final = {"google.protobuf.Timestamp": FieldType.TIME, "google.protobuf.Duration": FieldType.DURATION}


@dataclass(frozen=True)
class Field:
    """A queryable field, identified by its path in `souverix.v1.Node` or by one of its space-separated short names."""

    path: str
    short_names: str = ""
    _: KW_ONLY
    #: Overrides the comparison type that is inferred from the protobuf field.
    compared_as: FieldType | None = None
    #: If True, the column is copied directly from `path`, which must be a declared or reported value.
    copied: bool = False
    #: Upper limit to which a copied number is clamped.
    at_most: int | None = None
    #: The value to use in comparisons when an optional number is unset. If None, an unset number never matches.
    unset_as: int | None = None
    #: The field's index in a tuple column or, for a set of tuples, in each member.
    part: int | None = None
    #: If True, the value is a `ComponentVersions`, and a query may append a component name ("version.sip").
    per_component: bool = False
    #: The component that the query selects.
    component: str = PRIMARY_COMPONENT
    #: The column's name and default value, filled in from its declaration.
    column: str = ""
    empty: Any = 0

    @property
    def names(self) -> list[str]:
        """The short names."""
        return self.short_names.split()

    def extract_value(self, stored: Any) -> Any:
        """Extracts this field's value from a stored column value."""
        if self.per_component:
            values = stored if self.part is None else stored[self.part]
            if self.compared_as is FieldType.TAGS:
                return tuple(name for name, _ in values if name != PRIMARY_COMPONENT)
            return get_component_version(values, self.component)
        if self.part is None:
            return stored
        if self.compared_as is FieldType.TAGS:
            return tuple(dict.fromkeys(filter(None, (member[self.part] for member in stored))))
        return stored[self.part]

    @cached_property
    def descriptors(self) -> list[Any]:
        """The protobuf field descriptors along `path`. Raises `KeyError` if the path does not exist."""
        message: Any = node_pb2.Node.DESCRIPTOR
        fields = []
        for name in self.path.split("."):
            fields.append(message.fields_by_name[name])
            message = fields[-1].message_type
        return fields

    @cached_property
    def descriptor(self) -> Any:
        """The protobuf descriptor of the field itself."""
        return self.descriptors[-1]

    @cached_property
    def type(self) -> FieldType:
        """The type that determines how the field's values are compared."""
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
    #: The numeric storage type, or None for an interned column.
    number: Number | None
    empty: Any
    fields: tuple[Field, ...]


def parse_column_specs(summary_type: Any) -> list[ColumnSpec]:
    """Returns the columns declared by the fields of a named tuple, in declaration order."""
    columns = []
    for name, hint in get_type_hints(summary_type, include_extras=True).items():
        value_type, *metadata = get_args(hint) if get_origin(hint) is Annotated else (hint,)
        number = next(
            (annotation for annotation in metadata if isinstance(annotation, Number)), _PLAIN_NUMBERS.get(value_type)
        )
        default = summary_type._field_defaults.get(name, "")
        fields = (
            replace(annotation, column=name, empty=default) for annotation in metadata if isinstance(annotation, Field)
        )
        columns.append(ColumnSpec(name, number, default, tuple(fields)))
    return columns
