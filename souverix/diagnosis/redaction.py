"""Redacts secrets from a support bundle.

Settings are filtered by an allowlist derived from their declarations, so a new free-form setting is redacted until it
is declared public. Logs and messages are scrubbed of all known secrets and of anything that looks like a secret.
"""

import contextlib
import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import is_dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, get_type_hints
from urllib.parse import unquote

from souverix.dial.proxies import PROXY_VARIABLES
from souverix.settings.declaration import split_annotation

WITHHELD = "(withheld)"

#: Shorter secrets are not scrubbed from free-form text, where they would match ordinary words.
MIN_SECRET_LENGTH = 6

#: Maximum number of bytes to read from a secret file. Keys and passwords are much shorter.
MAX_SECRET_FILE_BYTES = 64 * 1024

_ADDRESS = r"(?:[\w.-]+|\[[0-9A-Fa-f:.]+\])(?::\d{1,5})?"

#: Captures scheme, userinfo, host and the rest. The userinfo ends at the last "@", in case a password is not encoded.
_URL_PATTERN = re.compile(rf'\b(?!spiffe:)([a-z][a-z0-9+]{{0,15}}://)([^\s"]{{1,1024}}@)?({_ADDRESS})?([^\s"]*)')

#: A part of a URL's path or query that is long enough to be a key.
_URL_KEY = re.compile(r"[^/?&=]{12,}")

_SECRET_VARIABLE = re.compile("KEY|TOKEN|SECRET|PASS|CREDENTIAL|AUTH|HEADERS", re.IGNORECASE)

_SECRET_PATTERNS = re.compile(
    "|".join(
        (
            r"-----BEGIN [A-Z ]*PRIVATE KEY-----[\s\S]{0,16384}?-----END [A-Z ]*PRIVATE KEY-----",
            r"(?<=\.)[0-9a-f]{64}\b(?:\.[\w-]+)?",  # the secret of a join token
            r"\beyJ[\w-]+\.[\w-]+\.[\w-]*",  # a JSON Web Token
            r"\b(?:whsec_|AGE-SECRET-KEY-)[\w+/=]+",
            r"\b(?:Bearer|Basic) [\w+/=.-]{8,}",
            r"(?<= is )['\"\[{].{0,1024}(?=, but must be )",  # a value in a settings error
        )
    )
)


class Redaction:
    """Collects secrets and removes them from text. Register all secrets before calling `scrub`.

    `quotations` matches output that is quoted from other processes. Only the first group of each match is kept.
    """

    def __init__(self, quotations: re.Pattern[str] | None = None) -> None:
        self._quotations = quotations
        self._secrets: set[str] = set()
        self._public_values: set[str] = set()

    def redact_settings(self, kind: type, table: Mapping[str, Any]) -> dict[str, Any]:
        """Returns a redacted copy of a configuration table for the dataclass `kind`. The table may be invalid."""
        hints = get_type_hints(kind, include_extras=True)
        return {
            name: self._redact_setting(hints[name], value) if name in hints else self._withhold(value)
            for name, value in table.items()
        }

    def _redact_setting(self, type_hint: Any, value: Any, is_map_entry: bool = False) -> Any:
        """Redacts one value. `is_map_entry` is true in tables with user-defined keys, such as environment variables."""
        kind, item_types, rules = split_annotation(type_hint)
        if isinstance(value, dict) and is_dataclass(kind):
            return self.redact_settings(kind, value)  # type: ignore[arg-type]
        if isinstance(value, dict) and kind is dict:
            return {name: self._redact_setting(item_types[1], item, True) for name, item in value.items()}
        if isinstance(value, list) and kind is tuple:
            return [self._redact_setting(item_types[0], item) for item in value]
        if isinstance(value, int | float) and kind in (bool, int, float):
            return value
        if not isinstance(value, str):
            return self._withhold(value)
        is_declared_public = (issubclass(kind, StrEnum) and value in tuple(kind)) or (
            kind is str and any(rule.is_public and rule.accepts(value) for rule in rules)
        )
        if not value or (is_declared_public and "@" not in value) or (not is_map_entry and _is_address_or_path(value)):
            self._public_values.add(value)
            return value
        self._withhold(value)
        if not is_map_entry and (url_match := _URL_PATTERN.match(value)):
            return _redact_url(url_match)
        return WITHHELD

    def _withhold(self, value: Any) -> str:
        """Registers a value, or each item of a container, as a secret and returns the redaction placeholder."""
        if isinstance(value, dict | list):
            for item in value.values() if isinstance(value, dict) else value:
                self._withhold(item)
        else:
            self.add(str(value))
        return WITHHELD

    def add(self, secret: str) -> None:
        """Registers each line of a secret separately. For a URL, registers its password and path."""
        for line in map(str.strip, secret.splitlines()):
            if url_match := _URL_PATTERN.match(line):
                password = (url_match[2] or "").removesuffix("@").rpartition(":")[2]
                self._secrets |= {password, unquote(password), url_match[4], *_URL_KEY.findall(url_match[4])}
            elif not line.startswith("-----"):
                self._secrets |= {line, line.partition("=")[2], line.removeprefix("whsec_")}

    def add_files(self, paths: Iterable[Path]) -> None:
        """Registers the contents of key, password and token files. Unreadable files are skipped."""
        for path in paths:
            with contextlib.suppress(OSError), path.open("rb") as file:
                text = file.read(MAX_SECRET_FILE_BYTES).decode("utf-8-sig", "replace")
                self.add(text.replace("\\n", "\n"))  # Keys embedded in JSON have escaped newlines.

    def add_environment(self, environment: Mapping[str, str]) -> None:
        """Registers proxy passwords and the values of variables whose names suggest a secret."""
        for name, value in environment.items():
            if name in PROXY_VARIABLES:
                self.add(value if "://" in value else f"http://{value}")
            elif _SECRET_VARIABLE.search(name):
                self.add(value)

    def scrub(self, text: str) -> str:
        """Removes all registered secrets, and anything that looks like a secret, from `text`."""
        if self._quotations is not None:
            text = self._quotations.sub(rf"\1{WITHHELD}", text)
        text = _URL_PATTERN.sub(_redact_url, _SECRET_PATTERNS.sub(WITHHELD, text))
        for secret in sorted(self._secrets - self._public_values, key=len, reverse=True):
            if len(secret) >= MIN_SECRET_LENGTH:
                text = text.replace(secret, WITHHELD)
        return text


def _is_address_or_path(value: str) -> bool:
    """Returns whether a value is HOST:PORT or a path in an existing local directory."""
    if re.fullmatch(rf"(?=.*:\d+$){_ADDRESS}", value):
        return True
    directory = os.path.dirname(value)
    return os.path.exists(value) or (directory != "/" and os.path.isdir(directory))


def _redact_url(url_match: re.Match[str]) -> str:
    """Strips the userinfo, path and query from a URL, because any of them can contain a credential."""
    scheme, userinfo, host, rest = url_match.groups("")
    if not (userinfo or rest.strip("/.,;:)'")):
        return url_match[0]
    # An "@" after a "/" may be part of the path or query, so the apparent host could be secret.
    return f"{scheme}{'' if '/' in userinfo else host}/{WITHHELD}"
