"""Reads JSON from untrusted sources, within strict limits.

Size, nesting and number of values are checked before decoding, so a small document can exhaust neither stack nor
memory. Documents that two parsers could read differently are refused (RFC 8259 sections 4 and 8): duplicate names in an
object, numbers without a value, and text that is not Unicode.
"""

from __future__ import annotations

import codecs
import json
import re
from typing import Any, Final, NoReturn

#: An SBOM of a whole operating system has seven levels, a provenance statement some more.
MAX_DEPTH: Final = 32

#: Most characters of a number. Longer ones take time to convert and have no use.
MAX_DIGITS: Final = 32

#: How much leading whitespace is skipped to detect the document's type.
MAX_LEADING: Final = 1024

#: Matches strings as a whole, so that their content is ignored, and the structural characters.
_TOKENS: Final = re.compile(rb'"(?:[^"\\]|\\.)*+"|[\[{]|[\]}]|,', re.DOTALL)


class BadDocument(ValueError):
    """The document's author must correct it. `reason` is short, stable and in UPPER_SNAKE case."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


def read_json(data: bytes, *, max_bytes: int, max_values: int) -> Any:
    """Parses a document. Raises `BadDocument` if it is too large, too deep, too full, or not strict JSON."""
    if len(data) > max_bytes:
        raise BadDocument(
            "DOCUMENT_TOO_LARGE", f"{len(data)} bytes; at most {max_bytes} are allowed"
        )
    # Editors on Windows write this mark. It has no meaning (RFC 8259 section 8.1).
    data = data.removeprefix(codecs.BOM_UTF8)
    _check_kind(data)
    _measure(data, max_values)
    try:
        text = data.decode("utf-8")
        document = json.loads(
            text,
            object_pairs_hook=_object,
            parse_constant=_no_number,
            parse_int=lambda number: int(_check_digits(number)),
            parse_float=_real,
        )
        # Escapes can encode half of a surrogate pair, which is not valid Unicode.
        if "\\u" in text:
            json.dumps(document, ensure_ascii=False).encode("utf-8")
    except BadDocument:
        raise
    except UnicodeError as error:
        raise BadDocument("DOCUMENT_NO_UNICODE", "the text is no Unicode in UTF-8") from error
    except json.JSONDecodeError as error:
        position = f"line {error.lineno}, column {error.colno}"
        raise BadDocument(
            "DOCUMENT_NO_JSON", f"no JSON: it cannot be read on at {position}"
        ) from error
    except (ValueError, RecursionError) as error:
        raise BadDocument("DOCUMENT_NO_JSON", "no JSON that can be read") from error
    return document


def _check_kind(data: bytes) -> None:
    """Recognises common mistakes, for a clear message."""
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise BadDocument("DOCUMENT_NO_UNICODE", "the text is in UTF-16; write it in UTF-8")
    start = data[:MAX_LEADING].lstrip()
    if not start:
        raise BadDocument("DOCUMENT_NO_JSON", "the document is empty")
    if start.startswith(b"<"):
        raise BadDocument("DOCUMENT_NO_JSON", "the document is XML; only its form in JSON is read")


def _measure(data: bytes, max_values: int) -> None:
    depth = values = 0
    for match in _TOKENS.finditer(data):
        token = match[0]
        if token in (b"{", b"["):
            depth += 1
            values += 1
            if depth > MAX_DEPTH:
                raise BadDocument("DOCUMENT_TOO_DEEP", f"nests deeper than {MAX_DEPTH}")
        elif token in (b"}", b"]"):
            depth -= 1
        elif token == b",":
            values += 1
        if values > max_values:
            raise BadDocument("DOCUMENT_TOO_FULL", f"holds more than {max_values} values")


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) < len(pairs):
        names = [name for name, _ in pairs]
        twice = next(name for name in names if names.count(name) > 1)
        raise BadDocument("DOCUMENT_AMBIGUOUS", f"{twice[:80]!r} stands twice in one object")
    return members


def _no_number(text: str) -> NoReturn:
    raise BadDocument("DOCUMENT_NO_JSON", f"{text} is no JSON number")


def _real(text: str) -> float:
    number = float(_check_digits(text))
    if number in (float("inf"), float("-inf")):
        _no_number(text)
    return number


def _check_digits(number: str) -> str:
    if len(number) > MAX_DIGITS:
        raise BadDocument("DOCUMENT_NO_JSON", f"a number of {len(number)} characters")
    return number
