"""Keeps secrets out of a support bundle.

Settings pass by an allow-list, which follows from their declarations: a new setting with free text is withheld until
somebody declares it public. Logs and messages are free text themselves. From them, all known secrets are removed, and
whatever has the form of one.
"""

from __future__ import annotations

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

#: Shorter values are not searched in free text, where they would match ordinary words.
MIN_SECRET_LENGTH = 6

#: The beginning of a secret file that is searched. Keys and passwords are much shorter.
MAX_SECRET_FILE_BYTES = 64 * 1024

_ADDRESS = r"(?:[\w.-]+|\[[0-9A-Fa-f:.]+\])(?::\d{1,5})?"

#: Scheme, login, host and the rest. The login ends at the last "@", because a password may not be percent-encoded.
_URL = re.compile(
    rf'\b(?!spiffe:)([a-z][a-z0-9+]{{0,15}}://)([^\s"]{{1,1024}}@)?({_ADDRESS})?([^\s"]*)'
)

#: A part of a URL's path or query that is long enough to be a key.
_URL_KEY = re.compile(r"[^/?&=]{12,}")

_SECRET_VARIABLE = re.compile("KEY|TOKEN|SECRET|PASS|CREDENTIAL|AUTH|HEADERS", re.IGNORECASE)

_SECRET_FORMS = re.compile(
    "|".join(
        (
            r"-----BEGIN [A-Z ]*PRIVATE KEY-----[\s\S]{0,16384}?-----END [A-Z ]*PRIVATE KEY-----",
            r"(?<=\.)[0-9a-f]{64}\b(?:\.[\w-]+)?",  # the secret of a join token
            r"\beyJ[\w-]+\.[\w-]+\.[\w-]*",  # a JSON Web Token
            r"\b(?:whsec_|AGE-SECRET-KEY-)[\w+/=]+",
            r"\b(?:Bearer|Basic) [\w+/=.-]{8,}",
            r"(?<= is )['\"\[{].{0,80}(?=, but must be )",  # an invalid setting, as its error quotes it
        )
    )
)


class Redaction:
    """The secrets of one program. Tell it all of them before `scrub`.

    `quotations` matches text that other programs have printed. Of each match, only the first group is kept.
    """

    def __init__(self, quotations: re.Pattern[str] | None = None) -> None:
        self._quotations = quotations
        self._secrets: set[str] = set()
        self._public: set[str] = set()

    def settings(self, kind: type, table: Mapping[str, Any]) -> dict[str, Any]:
        """Returns what may be shown of a table that is meant for the dataclass `kind`. It need not be valid."""
        hints = get_type_hints(kind, include_extras=True)
        return {
            name: self._setting(hints[name], value) if name in hints else self._withhold(value)
            for name, value in table.items()
        }

    def _setting(self, hint: Any, value: Any, is_entry: bool = False) -> Any:
        """`is_entry` is for the values of tables whose names the operator chooses, such as variables."""
        kind, items, rules = split_annotation(hint)
        if isinstance(value, dict) and is_dataclass(kind):
            return self.settings(kind, value)  # type: ignore[arg-type]
        if isinstance(value, dict) and kind is dict:
            return {name: self._setting(items[1], each, True) for name, each in value.items()}
        if isinstance(value, list) and kind is tuple:
            return [self._setting(items[0], each) for each in value]
        if isinstance(value, int | float) and kind in (bool, int, float):
            return value
        if not isinstance(value, str):
            return self._withhold(value)
        is_declared = (issubclass(kind, StrEnum) and value in tuple(kind)) or (
            kind is str and any(rule.is_public and rule.accepts(value) for rule in rules)
        )
        if not value or (is_declared and "@" not in value) or (not is_entry and _is_place(value)):
            self._public.add(value)
            return value
        self._withhold(value)
        if not is_entry and (url := _URL.match(value)):
            return _origin(url)
        return WITHHELD

    def _withhold(self, value: Any) -> str:
        if isinstance(value, dict | list):
            for each in value.values() if isinstance(value, dict) else value:
                self._withhold(each)
        else:
            self.add(str(value))
        return WITHHELD

    def add(self, secret: str) -> None:
        """Adds a secret. Each of its lines counts, and the password and the path of a URL in it."""
        for line in map(str.strip, secret.splitlines()):
            if url := _URL.match(line):
                password = (url[2] or "").removesuffix("@").rpartition(":")[2]
                self._secrets |= {password, unquote(password), url[4], *_URL_KEY.findall(url[4])}
            elif not line.startswith("-----"):
                self._secrets |= {line, line.partition("=")[2], line.removeprefix("whsec_")}

    def add_files(self, paths: Iterable[Path]) -> None:
        """Adds the content of files with keys, passwords or tokens. Those that cannot be read are left out."""
        for path in paths:
            with contextlib.suppress(OSError), path.open("rb") as file:
                text = file.read(MAX_SECRET_FILE_BYTES).decode(errors="replace")
                self.add(text.replace("\\n", "\n"))  # Keys may be in JSON.

    def add_environment(self, environment: Mapping[str, str]) -> None:
        """Adds the password of the proxy, and the variables that are named like secrets."""
        for name, value in environment.items():
            if name in PROXY_VARIABLES:
                self.add(value if "://" in value else f"http://{value}")
            elif _SECRET_VARIABLE.search(name):
                self.add(value)

    def scrub(self, text: str) -> str:
        """Returns free text without the known secrets, and without whatever has the form of one."""
        if self._quotations is not None:
            text = self._quotations.sub(rf"\1{WITHHELD}", text)
        text = _URL.sub(_origin, _SECRET_FORMS.sub(WITHHELD, text))
        for secret in sorted(self._secrets - self._public, key=len, reverse=True):
            if len(secret) >= MIN_SECRET_LENGTH:
                text = text.replace(secret, WITHHELD)
        return text


def _is_place(value: str) -> bool:
    """Tells whether text is HOST:PORT, or a path in a directory of this host."""
    if re.fullmatch(rf"(?=.*:\d+$){_ADDRESS}", value):
        return True
    directory = os.path.dirname(value)
    return os.path.exists(value) or (directory != "/" and os.path.isdir(directory))


def _origin(url: re.Match[str]) -> str:
    """Returns a URL without login, path and query, each of which can be a credential."""
    scheme, login, host, rest = url.groups("")
    if not (login or rest.strip("/.,;:)'")):
        return url[0]
    # An "@" after a "/" may be in the path or the query. Then the host is not known for certain.
    return f"{scheme}{'' if '/' in login else host}/{WITHHELD}"
