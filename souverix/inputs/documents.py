"""Parses JSON and YAML documents. The file's suffix selects the parser, and the content is never used to guess it."""

import json
import re
from pathlib import PurePath
from typing import Any, NoReturn

from souverix.inputs.document_values import MAX_DEPTH, TOO_DEEP, parse_exact_integer, parse_finite_float
from souverix.inputs.text import InputError, describe_character

# Imported lazily: most commands read no YAML.
lazy from souverix.inputs.yaml_dialect import parse_yaml


def has_document_suffix(path: PurePath) -> bool:
    """Returns whether a file's name says that it contains YAML or JSON."""
    return path.suffix.lower() in (".yaml", ".yml", ".json")


def is_json_file(path: PurePath) -> bool:
    """Returns whether a file is parsed as JSON. All other files, and standard input, are YAML."""
    return path.suffix.lower() == ".json"


def parse_documents(text: str, path: PurePath) -> list[Any]:
    """Returns the documents in the file `path`. Values tagged `!secret` become `Secret`. Raises `InputError`."""
    if not is_json_file(path):
        return parse_yaml(text)
    try:
        return [parse_json(text)]
    except json.JSONDecodeError as error:
        if not text.strip():
            raise InputError("not valid JSON: the file is empty") from error
        is_comment = text.startswith(("//", "/*", "#"), error.pos)
        cause = "comments are not allowed" if is_comment else f"{error.msg}{describe_character(text, error.pos)}"
        raise InputError(f"not valid JSON at column {error.colno}: {cause}", error.lineno) from error
    except ValueError as error:
        raise InputError(str(error)) from error


def parse_json(text: str) -> Any:
    """Parses strict JSON.

    Raises:
        json.JSONDecodeError: If the text is not JSON.
        ValueError: If it has a duplicate key or a number that cannot be stored, or is nested too deeply.
    """

    def reject_constant(word: str) -> NoReturn:
        """Rejects NaN and Infinity, which Python accepts although they are not valid JSON."""
        # The parser does not report the position. Skip strings, which can contain the same word.
        matches = re.finditer(rf'"(?:[^"\\]|\\.)*+"|({word})', text)
        raise json.JSONDecodeError(f"{word} is not allowed", text, next(match.start() for match in matches if match[1]))

    try:
        document = json.loads(
            text,
            object_pairs_hook=_build_unique_dict,
            parse_int=parse_exact_integer,
            parse_float=parse_finite_float,
            parse_constant=reject_constant,
        )
    except RecursionError as error:
        raise ValueError(TOO_DEEP) from error
    _check_depth(document, 1)
    return document


def _build_unique_dict(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    document: dict[str, Any] = {}
    for key, value in pairs:
        if key in document:
            raise ValueError(f"duplicate key {key!r}")
        document[key] = value
    return document


def _check_depth(value: Any, depth: int) -> None:
    if isinstance(value, dict | list):
        if depth > MAX_DEPTH:
            raise ValueError(TOO_DEEP)
        for child in value.values() if isinstance(value, dict) else value:
            _check_depth(child, depth + 1)
