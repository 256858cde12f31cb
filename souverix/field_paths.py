"""Names and compares the fields of JSON documents. The CLI and the controller must agree on these field paths.

A path joins keys with dots, and quotes any ambiguous key as a JSON string. For example, `log.level` is the key `level`
in the object `log`, and `"log.level"` is a single key.
"""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

_PLAIN_NAME = re.compile(r'[^."\\\x00-\x20]+')
_SEGMENT = re.compile(r'"(?:[^"\\]|\\.)*"|[^."]+')
_QUOTED_SEGMENT = re.compile(r'(?<![^.])"(?:[^"\\\x00-\x1f]|\\["\\bfnrt]|\\u[0-9a-f]{4})*"(?![^.])')


def quote_segment(name: str) -> str:
    """Returns a key as a segment of a path. An ambiguous key, such as "a.b", is quoted as a JSON string."""
    return name if _PLAIN_NAME.fullmatch(name) else json.dumps(name, ensure_ascii=False)


def parse_path(text: str) -> tuple[str, ...]:
    """Returns the keys in a path. Raises `ValueError` if the path is malformed."""
    names = _SEGMENT.findall(text)
    if ".".join(names) != text:
        raise ValueError(f"invalid field path {text[:80]!r}: keys that contain a dot or a quote must be quoted")
    return tuple(json.loads(name) if name.startswith('"') else name for name in names)


def unquote_path(path: str) -> str:
    """Returns a path without its quoting, which is how events and the API have named manual changes since 0.1.0."""
    return _QUOTED_SEGMENT.sub(lambda segment: json.loads(segment[0]), path)


def leaf_values(document: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yields the dotted path and value of each leaf in a nested document. Lists and empty objects are leaves."""
    if isinstance(document, dict) and document:
        for name, child in document.items():
            yield from leaf_values(child, f"{path}.{quote_segment(name)}" if path else quote_segment(name))
    elif path:
        yield path, document


def encode_fields(document: Any, path: str = "") -> dict[str, str]:
    """Maps the path of each leaf to its value as JSON, which unlike Python distinguishes `true` from `1`."""
    return {leaf: json.dumps(value, sort_keys=True) for leaf, value in leaf_values(document, path)}


def changed_fields(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    """Returns the sorted paths that differ between two results of `encode_fields`.

    An empty object is not reported if it only gained its first field or lost its last one, because that field is.
    """
    paths = sorted(path for path in old.keys() | new.keys() if old.get(path) != new.get(path))
    parents = {path[:end] for path in paths for end, char in enumerate(path) if char == "."}
    return [path for path in paths if not (path in parents and "{}" in (old.get(path), new.get(path)))]
