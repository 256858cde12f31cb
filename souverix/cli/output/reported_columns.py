"""Node table columns that the API schema declares with the `column` field option."""

from typing import Any

from souverix.cli.output.table import Wide
from souverix.v1 import node_pb2, options_pb2


def reported_columns() -> dict[str, str]:
    """Maps each declared column heading to its field path in `Node`."""
    column: Any = options_pb2.column
    return {
        Wide(name.upper().replace("_", " ")): f"actual_state.runtime.{field.name}"
        for field in node_pb2.RuntimeState.DESCRIPTOR.fields
        if (name := field.GetOptions().Extensions[column])
    }
