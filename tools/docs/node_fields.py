"""Generates the page of the fields of nodes in filters, from the declarations of the columns."""

from controller.readmodel.column_types import Field, FieldType
from controller.readmodel.fields import FIELDS
from souverix.formatting import enum_name
from tools.docs.markdown import table

HEAD = """\
# Node fields

You can use these fields to [filter, sort and count nodes](queries.md). Refer to a field by its path in the
[Node message](api/node.md), or by its short name.
"""


def page() -> str:
    """Returns the page."""
    rows = [(f"`{field.path}`", ", ".join(f"`{name}`" for name in field.names), _values(field)) for field in FIELDS]
    return "\n".join([HEAD, table(("Field", "Short name", "Type"), sorted(rows))])


def _values(field: Field) -> str:
    if field.type in (FieldType.ENUM, FieldType.ENUM_SET):
        enum = field.descriptor.enum_type
        quantifier = "one of " if field.type is FieldType.ENUM else "any number of "
        return quantifier + ", ".join(enum_name(enum, value.number) for value in enum.values[1:])
    unset = "" if field.unset_as is None else f"; treated as {field.unset_as} if unset"
    return f"{field.type.value}{unset}"
