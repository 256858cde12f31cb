"""Parses untrusted JSON with strict limits.

Size, nesting depth and value count are checked before parsing, so a small document cannot exhaust the stack or memory.
Documents that parsers could interpret differently are rejected (RFC 8259 sections 4 and 8): those with duplicate keys,
non-finite numbers or invalid Unicode.
"""

import json
import re
from typing import Any, Final, NoReturn

from souverix.formatting import quote_truncated
from souverix.inputs.text import InputError, decode_text

#: An operating system's SBOM is seven levels deep, and a provenance statement slightly deeper.
MAX_DEPTH: Final = 32

#: Maximum length of a number literal. Longer numbers are slow to convert and never needed.
MAX_DIGITS: Final = 32

#: How much leading whitespace is skipped to detect the document's type.
MAX_LEADING: Final = 1024

#: Matches strings as a whole, so that their content is ignored, and the structural characters.
_TOKENS: Final = re.compile(rb'"(?:[^"\\]|\\.)*+"|[\[{]|[\]}]|,', re.DOTALL)


class BadDocument(ValueError):
    """A document is invalid. `reason` is a stable, machine-readable code in UPPER_SNAKE_CASE."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


def read_json(data: bytes, *, max_bytes: int, max_values: int) -> Any:
    """Parses a document. Raises `BadDocument` if it exceeds a limit or is not strict JSON."""
    if len(data) > max_bytes:
        raise BadDocument("DOCUMENT_TOO_LARGE", f"the document is too large ({len(data)} bytes, limit {max_bytes})")
    try:
        text = decode_text(data)
    except InputError as error:
        raise BadDocument("DOCUMENT_NO_UNICODE", f"the document is {error.cause}") from error
    _check_format(text)
    _check_limits(data, max_values)
    try:
        document = json.loads(
            text,
            object_pairs_hook=_build_unique_object,
            parse_constant=_reject_number,
            parse_int=lambda number: int(_check_digits(number)),
            parse_float=_parse_float,
        )
        # Escapes can encode half of a surrogate pair, which is not valid Unicode.
        if "\\u" in text:
            json.dumps(document, ensure_ascii=False).encode("utf-8")
    except BadDocument:
        raise
    except UnicodeError as error:
        raise BadDocument("DOCUMENT_NO_UNICODE", "the document is not valid UTF-8") from error
    except json.JSONDecodeError as error:
        position = f"line {error.lineno}, column {error.colno}"
        raise BadDocument("DOCUMENT_NO_JSON", f"invalid JSON at {position}") from error
    except (ValueError, RecursionError) as error:
        raise BadDocument("DOCUMENT_NO_JSON", "the document is not valid JSON") from error
    return document


def _check_format(text: str) -> None:
    """Detects empty and XML input, to report a more helpful error."""
    leading_text = text[:MAX_LEADING].lstrip()
    if not leading_text:
        raise BadDocument("DOCUMENT_NO_JSON", "the document is empty")
    if leading_text.startswith("<"):
        raise BadDocument("DOCUMENT_NO_JSON", "the document is XML; only JSON is supported")


def _check_limits(data: bytes, max_values: int) -> None:
    depth = value_count = 0
    for match in _TOKENS.finditer(data):
        token = match[0]
        if token in (b"{", b"["):
            depth += 1
            value_count += 1
            if depth > MAX_DEPTH:
                raise BadDocument("DOCUMENT_TOO_DEEP", f"the document is nested deeper than {MAX_DEPTH} levels")
        elif token in (b"}", b"]"):
            depth -= 1
        elif token == b",":
            value_count += 1
        if value_count > max_values:
            raise BadDocument("DOCUMENT_TOO_FULL", f"the document contains more than {max_values} values")


def _build_unique_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) < len(pairs):
        names = [name for name, _ in pairs]
        duplicate = next(name for name in names if names.count(name) > 1)
        raise BadDocument("DOCUMENT_AMBIGUOUS", f"duplicate key {quote_truncated(duplicate)} in a JSON object")
    return members


def _reject_number(text: str) -> NoReturn:
    raise BadDocument("DOCUMENT_NO_JSON", f"{text} is not a valid JSON number")


def _parse_float(text: str) -> float:
    number = float(_check_digits(text))
    if number in (float("inf"), float("-inf")):
        _reject_number(text)
    return number


def _check_digits(number: str) -> str:
    if len(number) > MAX_DIGITS:
        raise BadDocument("DOCUMENT_NO_JSON", f"a number is too long ({len(number)} characters, limit {MAX_DIGITS})")
    return number
