"""Converts values to YAML, and from the JSON in KEY=VALUE options."""

import json
from typing import Any

from souverix.client.errors import BadInput
from souverix.inputs.document_values import find_rewritten_number
from souverix.inputs.documents import parse_json

# Imported lazily: table output does not need YAML.
lazy from souverix.cli.output.yaml_writer import dump_yaml


def read_flag_value(text: str, source: str) -> Any:
    """Parses the VALUE in KEY=VALUE as JSON, falling back to a string. Raises BadInput if it is ambiguous."""
    next_step = f"to use it as a string, quote it: '{json.dumps(text, ensure_ascii=False)}'"
    try:
        value = parse_json(text)
    except ValueError as error:
        if isinstance(error, json.JSONDecodeError) and text.lstrip()[:1] not in ("{", "[", '"'):
            return text
        raise BadInput(f"{source} looks like JSON but is invalid: {error}", next_step) from error
    if type(value) in (int, float) and (printed := find_rewritten_number(text.strip())):
        raise BadInput(f"{source} ({text}) would be stored as the number {printed}", next_step)
    return value


def write_yaml(value: Any) -> str:
    """Formats a value as YAML without a trailing newline.

    The result round-trips through `parse_yaml`, if the value has passed through `normalize_numbers`.
    """
    return dump_yaml(value)
