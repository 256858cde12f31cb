"""Checks chart values against a release's `allowed-values`, and keeps them out of messages."""

import base64
import contextlib
import json
import re
import warnings
from collections.abc import Iterator

from souverix.node.helm.errors import Rejected
from souverix.node.helm.objects import Object, dig

DEFAULT_PATTERN = "[A-Za-z0-9._/@=+-]*"
"""None of these characters can terminate a YAML or shell string, or start a template."""

MIN_MASKED_CHARS = 4
"""Shorter strings would match parts of ordinary words."""

_Path = tuple[str | int, ...]
_ANY_INDEX = 0


def check_values(values: Object, allowed_values: str) -> None:
    """Raises Rejected unless the text of `allowed-values` permits all values. The error reveals only their names."""
    rules = [_parse_rule(line) for line in re.findall(r"(?m)^\s*([^#\s].*)", allowed_values)]
    problems = []
    for path, value in _iter_leaves(values) if values else ():
        name = json.dumps(".".join(map(str, path)))
        rule_path = tuple(key if isinstance(key, str) else _ANY_INDEX for key in path)
        if value in ([], {}):
            parent = (*rule_path, _ANY_INDEX) if value == [] else rule_path
            if any(allowed[: len(parent)] == parent for allowed, _ in rules):
                continue
        patterns = [pattern for allowed, pattern in rules if allowed == rule_path]
        text = value if isinstance(value, str) else json.dumps(value)
        if not patterns:
            problems.append(f"the release does not list the value {name} in allowed-values")
        # Null would make Helm delete the chart's default value.
        elif value is None or not any(pattern.fullmatch(text) for pattern in patterns):
            problems.append(f"the value {name} does not match its pattern in the release's allowed-values")
    if problems:
        raise Rejected("\n".join(problems))


def _parse_rule(line: str) -> tuple[_Path, re.Pattern[str]]:
    name, *pattern = line.strip().split(maxsplit=1)
    path = tuple(_ANY_INDEX if key == "*" else key for key in name.split("."))
    try:
        # Python only warns about `[[:alpha:]]`, which it does not treat as a character class.
        with warnings.catch_warnings(action="error"):
            return path, re.compile(pattern[0] if pattern else DEFAULT_PATTERN)
    except (re.error, Warning) as error:
        raise Rejected(f"allowed-values contains an invalid pattern for {name}: {error}") from error


def _iter_leaves(value: object, path: _Path = ()) -> Iterator[tuple[_Path, object]]:
    if isinstance(value, dict) and value:
        for key, child in value.items():
            yield from _iter_leaves(child, (*path, key))
    elif isinstance(value, list) and value:
        for index, child in enumerate(value):
            yield from _iter_leaves(child, (*path, index))
    else:
        yield path, value


class Masker:
    """Redacts values from the errors of Helm and the API server, which quote their input."""

    def __init__(self) -> None:
        self._strings: set[str] = set()

    def add_values(self, values: object) -> None:
        """Registers every string in a JSON value, in plaintext, in base64 and with escapes.

        Each line is also registered by itself, because templates trim and indent values such as PEM keys.
        """
        strings = [leaf for _, leaf in _iter_leaves(values) if isinstance(leaf, str)]
        lines = [line.strip() for string in strings for line in string.splitlines()]
        for value in {*strings, *lines}:
            if len(value) >= MIN_MASKED_CHARS:
                quoted = json.dumps(value, ensure_ascii=False)[1:-1]
                go_json = re.sub("[<>&]", lambda match: f"\\u{ord(match[0]):04x}", quoted)
                encoded = base64.b64encode(value.encode(errors="replace")).decode()
                self._strings |= {value, quoted, go_json, encoded}

    def add_secret(self, secret: Object) -> None:
        """Registers the content of a Secret, which a chart may have generated or looked up."""
        self.add_values([secret.get("stringData"), secret.get("data")])
        for _, encoded in _iter_leaves(dig(secret, "data")):
            with contextlib.suppress(ValueError):
                self.add_values(base64.b64decode(str(encoded)).decode())

    def mask(self, message: str) -> str:
        """Replaces the registered strings with asterisks."""
        for string in sorted(self._strings, key=len, reverse=True):
            message = message.replace(string, "***")
        return message
