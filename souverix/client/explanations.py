"""Interprets the reply of ExplainNode for the CLI and the console."""

import json
from typing import Any

from google.protobuf.json_format import MessageToDict

from souverix.field_paths import parse_path
from souverix.formatting import normalize_numbers
from souverix.v1 import history_pb2


def get_author(explanation: history_pb2.Explanation) -> history_pb2.FieldChange | history_pb2.NodeEvent:
    """Returns the write that changed the explained field if the controller names one, and otherwise the event."""
    return explanation.change if explanation.HasField("change") else explanation.event


def format_declared_value(event: history_pb2.NodeEvent, field: str) -> str:
    """Formats the value that an event assigns to a desired state field, as in "log=debug". Empty if it has none."""
    value: Any = MessageToDict(event.document)
    for key in parse_path(field.removeprefix("effective_desired_state.desired_state.")):
        if not (isinstance(value, dict) and key in value):
            return ""
        value = value[key]
    return f"{key}={format_value(value)}"


def format_value(value: Any) -> str:
    """Formats a JSON value. A string has no quotes, and a whole number no decimal point."""
    return value if isinstance(value, str) else json.dumps(normalize_numbers(value), ensure_ascii=False, sort_keys=True)
