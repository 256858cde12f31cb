"""Reads and writes JSON and YAML (see `yaml_dialect`). Numbers are never rounded."""

import io
import json
from itertools import islice
from typing import Any

# Imported lazily: table output does not need YAML.
lazy import yaml

from souverix.cli.output.document_values import parse_exact_integer
from souverix.client.errors import BadInput
lazy from souverix.cli.output.yaml_dialect import Loader
lazy from souverix.cli.output.yaml_writer import dump_yaml


def read_document_text(text: str, source: str) -> Any:
    """Parses a JSON or YAML document. Values with the tag `!secret` are returned as `Secret`. Raises BadInput."""
    documents = read_documents_text(text, source)
    if len(documents) > 1:
        raise BadInput(f"{source} contains {len(documents)} documents", "provide a file with a single document")
    return documents[0] if documents else None


def read_documents_text(text: str, source: str) -> list[Any]:
    """Parses JSON, or YAML documents separated by `---`. Raises `BadInput` if the text is invalid."""
    try:
        return [_read_json(text)]
    except json.JSONDecodeError, RecursionError:
        pass  # Not JSON, so try YAML.
    except ValueError as error:
        raise BadInput(f"{source} is not valid JSON: {error}") from error
    try:
        # Parse from a stream. For string input, PyYAML's errors quote the line, which may contain a secret.
        return list(yaml.load_all(io.StringIO(text), Loader=Loader))
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        raise BadInput(f"{source} is not valid YAML: {' '.join(str(error).split())}") from error


def find_field_line(text: str, document_number: int, path: str) -> int:
    """Returns the line of a field, such as "policy.spec.tags[1]", or of its closest ancestor. Returns 0 if unknown.

    `text` must be valid for `read_documents_text`. Documents and lines are numbered from 1.
    """
    try:
        # JSON can be indented with tabs, which YAML forbids.
        node = next(islice(yaml.compose_all(text.replace("\t", " "), Loader), document_number - 1, None), None)
    except yaml.YAMLError:
        return 0
    line, remaining_path = 0, f".{path}"
    while isinstance(node, yaml.CollectionNode):
        if isinstance(node, yaml.MappingNode):
            children = [(f".{key.value}", key, value) for key, value in node.value]
        else:
            children = [(f"[{index}]", item, item) for index, item in enumerate(node.value)]
        for segment, start, child in children:
            if f"{remaining_path}.".startswith((f"{segment}.", f"{segment}[")):
                node, line, remaining_path = child, start.start_mark.line + 1, remaining_path.removeprefix(segment)
                break
        else:
            break
    return line


def read_flag_value(text: str, source: str) -> Any:
    """Parses the VALUE in KEY=VALUE as JSON, falling back to a string. Raises BadInput if it is ambiguous."""
    next_step = f"to use it as a string, quote it: '{json.dumps(text, ensure_ascii=False)}'"
    try:
        value = _read_json(text)
    except (ValueError, RecursionError) as error:
        if isinstance(error, json.JSONDecodeError) and text.lstrip()[:1] not in ("{", "[", '"'):
            return text
        raise BadInput(f"{source} looks like JSON but is invalid: {error}", next_step) from error
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        number = float(value)
        stored_form = str(int(number)) if number.is_integer() else repr(number)
        if stored_form != text.strip():
            raise BadInput(f"{source} ({text}) would be stored as the number {stored_form}", next_step)
    return value


def write_yaml(value: Any) -> str:
    """Formats a value as YAML without a trailing newline. The result round-trips through `read_document_text`."""
    return dump_yaml(value)


def _read_json(text: str) -> Any:
    """Parses strict JSON. Raises ValueError and RecursionError."""
    return json.loads(
        text, object_pairs_hook=_build_unique_dict, parse_int=parse_exact_integer, parse_constant=_reject_constant
    )


def _build_unique_dict(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    document: dict[str, Any] = {}
    for key, value in pairs:
        if key in document:
            raise ValueError(f"duplicate key {key!r}")
        document[key] = value
    return document


def _reject_constant(word: str) -> None:
    """Rejects NaN and Infinity, which Python accepts although they are not valid JSON."""
    raise json.JSONDecodeError("NaN and Infinity are not allowed", word, 0)
