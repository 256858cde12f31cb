"""Reads and writes JSON, and YAML in the dialect of `yaml_dialect`. Numbers are never rounded."""

from __future__ import annotations

import io
import json
from typing import Any

from souverix.cli.output.document_values import exact_integer
from souverix.client.errors import BadInput


def read_document_text(text: str, source: str) -> Any:
    """Parses a JSON or YAML document. Values with the tag `!secret` are returned as `Secret`. Raises BadInput."""
    documents = read_documents_text(text, source)
    if len(documents) > 1:
        raise BadInput(f"{source} contains {len(documents)} documents", "give a file with only one")
    return documents[0] if documents else None


def read_documents_text(text: str, source: str) -> list[Any]:
    """Parses a text with several YAML documents, separated by `---`. Raises `BadInput` if it is invalid."""
    try:
        return [_read_json(text)]
    except (json.JSONDecodeError, RecursionError):
        pass  # not JSON: it is YAML, or the YAML parser reports the error
    except ValueError as error:
        raise BadInput(f"{source} is not valid JSON: {error}") from error
    import yaml  # Not at the top: most runs print tables, and need no YAML.

    from souverix.cli.output.yaml_dialect import Loader

    try:
        # From a stream, because errors about a text quote the line, which may contain a secret.
        return list(yaml.load_all(io.StringIO(text), Loader=Loader))
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        raise BadInput(f"{source} is not valid YAML: {' '.join(str(error).split())}") from error


def read_flag_value(text: str, source: str) -> Any:
    """Parses the value of KEY=VALUE as JSON; other text is returned as it is. Raises BadInput if it is ambiguous."""
    next_step = f"to write it as text, put it in quotes: '{json.dumps(text, ensure_ascii=False)}'"
    try:
        value = _read_json(text)
    except (ValueError, RecursionError) as error:
        if isinstance(error, json.JSONDecodeError) and text.lstrip()[:1] not in ("{", "[", '"'):
            return text
        raise BadInput(
            f"{source} begins like JSON, but is not valid: {error}", next_step
        ) from error
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        number = float(value)
        stored = str(int(number)) if number.is_integer() else repr(number)
        if stored != text.strip():
            raise BadInput(f"{source}, {text}, would be stored as the number {stored}", next_step)
    return value


def write_yaml(value: Any) -> str:
    """Formats a value as YAML, without a final line break. `read_document_text` reads the same value from it."""
    from souverix.cli.output.yaml_writer import written  # Not at the top: as above.

    return written(value)


def _read_json(text: str) -> Any:
    """Raises ValueError, RecursionError."""
    return json.loads(
        text, object_pairs_hook=_unique_pairs, parse_int=exact_integer, parse_constant=_no_constant
    )


def _unique_pairs(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    document: dict[str, Any] = {}
    for key, value in pairs:
        if key in document:
            raise ValueError(f"key {key!r} is given twice")
        document[key] = value
    return document


def _no_constant(word: str) -> None:
    """Refuses NaN and Infinity, which Python accepts but JSON does not have."""
    raise json.JSONDecodeError("no JSON", word, 0)
