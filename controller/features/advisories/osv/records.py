"""Reads one advisory: a record in the OSV format (schema 1.7).

Only what matching needs is kept. A record is refused if such a part has the wrong shape. Versions are not checked here:
a bound that is no version makes the answer for that package unknown.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple, TypeVar

from controller.features.advisories.osv.ecosystems import (
    PackageKey,
    Stream,
    named_key,
    read_ecosystem,
)
from controller.features.advisories.osv.severity import Severity, rate

#: Largest record. Those about a distribution's kernels list each build of each flavour, and have megabytes.
MAX_ADVISORY_BYTES: Final = 32 * 2**20

#: Longest id, name or version. Ids and versions are shown to people, and stored as keys.
MAX_TEXT_CHARACTERS: Final = 512

#: A summary is cut to this length. The schema recommends 120.
MAX_SUMMARY_CHARACTERS: Final = 200

#: Most events for one package in one record. The search for a fix takes quadratic time in the worst case.
MAX_EVENTS: Final = 2000

_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:+-]{0,127}")
_EVENTS: Final = frozenset({"introduced", "fixed", "last_affected", "limit"})
_SHAPES: Final[dict[type, str]] = {dict: "an object", list: "a list", str: "a text"}

_T = TypeVar("_T")


class BadAdvisory(ValueError):
    """A record cannot be read. The message says why."""


class Range(NamedTuple):
    """Affected versions, as the events at which they begin and end."""

    #: "ECOSYSTEM", "SEMVER", or a type of a later schema. Ranges of commits are not kept.
    type: str
    #: Pairs such as ("fixed", "1.2"), as written.
    events: tuple[tuple[str, str], ...]


class Entry(NamedTuple):
    """What an advisory says about one package in one stream."""

    stream: Stream
    ranges: tuple[Range, ...]
    #: Versions that are affected, whatever the ranges say.
    versions: tuple[str, ...]
    severity: Severity
    #: Whether the real bounds are in a numbering that is not the ecosystem's (Go's `custom_ranges`).
    has_custom_ranges: bool


class Advisory(NamedTuple):
    """One OSV record."""

    id: str
    #: Milliseconds since 1970.
    modified_ms: int
    #: A withdrawn advisory affects nothing. It keeps its entries.
    is_withdrawn: bool
    #: One printable line. May be empty.
    summary: str
    #: Other ids of the same vulnerability.
    aliases: tuple[str, ...]
    #: Ids of the vulnerabilities that a distribution's advisory is about. They may differ from each other.
    upstream: tuple[str, ...]
    entries: Mapping[PackageKey, tuple[Entry, ...]]

    @property
    def ids(self) -> tuple[str, ...]:
        """All ids by which it is found, its own first."""
        return tuple(dict.fromkeys((self.id, *self.aliases, *self.upstream)))

    @property
    def ecosystems(self) -> frozenset[str]:
        """The ecosystems of its packages, including those that cannot be matched."""
        return frozenset(key.ecosystem for key in self.entries)


def read_advisory(content: bytes) -> Advisory:
    """Reads a record in JSON. Raises `BadAdvisory`."""
    record = _record(content)
    id_ = _field(record, "id", str)
    if not _ID.fullmatch(id_):
        raise BadAdvisory(
            f"id: {id_[:40]!r} is no id of an advisory, such as 'GHSA-jfh8-c2jp-5v3q'"
        )
    schema = _field(record, "schema_version", str)
    if schema.partition(".")[0] not in ("", "1"):
        raise BadAdvisory(f"schema_version: {schema[:40]!r} is not supported, only 1.x")
    entries = _entries(record)
    upstream = _ids(record, "upstream")
    if not upstream and any(key.ecosystem == "AlmaLinux" for key in entries):
        # AlmaLinux lists the CVEs that it fixes as related. Elsewhere, those are other vulnerabilities.
        upstream = tuple(each for each in _ids(record, "related") if each.startswith("CVE-"))
    return Advisory(
        id_,
        _time_ms(record, "modified"),
        bool(record.get("withdrawn")) and _time_ms(record, "withdrawn") > 0,
        _summary(record),
        _ids(record, "aliases"),
        upstream,
        entries,
    )


def _record(content: bytes) -> dict[str, Any]:
    if len(content) > MAX_ADVISORY_BYTES:
        raise BadAdvisory(f"it is larger than {MAX_ADVISORY_BYTES // 2**20} MiB")
    try:
        record = json.loads(content)
    except (ValueError, RecursionError) as error:
        raise BadAdvisory(f"it is not JSON: {error}") from error
    if not isinstance(record, dict):
        raise BadAdvisory("it is not a JSON object")
    return record


def _entries(record: dict[str, Any]) -> dict[PackageKey, tuple[Entry, ...]]:
    entries: dict[PackageKey, list[Entry]] = {}
    scores, word = _scores(record), _word(record, "database_specific", "severity")
    general = rate(scores, "", word)
    for affected in _items(record, "affected", dict):
        package = _field(affected, "package", dict)
        if not package:
            continue  # It is about the commits of a repository.
        ecosystem, stream = read_ecosystem(_text(package.get("ecosystem"), "package.ecosystem"))
        key = named_key(sys.intern(ecosystem), _text(package.get("name"), "package.name"))
        entries.setdefault(key, []).append(_entry(affected, stream, general))
    for key, some in entries.items():
        if sum(len(each.events) for entry in some for each in entry.ranges) > MAX_EVENTS:
            raise BadAdvisory(f"events: {key.name} has more than {MAX_EVENTS}")
    return {key: tuple(some) for key, some in entries.items()}


def _entry(affected: dict[str, Any], stream: Stream, general: Severity) -> Entry:
    ranges = _items(affected, "ranges", dict)
    word = _word(affected, "ecosystem_specific", "urgency")
    word = word or _word(affected, "ecosystem_specific", "ubuntu_priority")
    own = rate(_scores(affected), word, "") if word or "severity" in affected else general
    return Entry(
        stream,
        tuple(_range(each) for each in ranges if each.get("type") != "GIT"),
        tuple(map(sys.intern, _items(affected, "versions", str))),
        own if own.score or (own.level and own.level != general.level) else general,
        bool(_field(affected, "ecosystem_specific", dict).get("custom_ranges")),
    )


def _range(range_: dict[str, Any]) -> Range:
    events = []
    for event in _items(range_, "events", dict):
        for kind, version in event.items():
            if kind not in _EVENTS:
                raise BadAdvisory(f"events: {kind[:40]!r} is none of {', '.join(sorted(_EVENTS))}")
            events.append((sys.intern(kind), _text(version, f"events.{kind}")))
    return Range(_text(range_.get("type"), "ranges.type"), tuple(events))


def _scores(parent: dict[str, Any]) -> list[tuple[str, str]]:
    return [
        (_field(each, "type", str), _field(each, "score", str))
        for each in _items(parent, "severity", dict)
    ]


def _word(parent: dict[str, Any], section: str, name: str) -> str:
    """Returns a text of a section in which each database may write what it likes."""
    word = _field(parent, section, dict).get(name)
    return word if isinstance(word, str) else ""


def _summary(record: dict[str, Any]) -> str:
    text = _field(record, "summary", str) or _field(record, "details", str)
    line = " ".join(text[:MAX_SUMMARY_CHARACTERS].split())
    return line if line.isprintable() else "".join(filter(str.isprintable, line))


def _ids(record: dict[str, Any], name: str) -> tuple[str, ...]:
    return tuple(filter(_ID.fullmatch, map(str.strip, _items(record, name, str))))


def _time_ms(record: dict[str, Any], name: str) -> int:
    text = _field(record, name, str)
    try:
        time = datetime.fromisoformat(text)
        time = time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)
    except (ValueError, OverflowError) as error:
        raise BadAdvisory(
            f"{name}: {text[:40]!r} is no time, such as '2026-01-01T00:00:00Z'"
        ) from error
    # Go's database writes the year 1 for a time that is not set.
    return max(0, int(time.timestamp()) * 1000 + time.microsecond // 1000)


def _text(value: object, name: str) -> str:
    if isinstance(value, str) and 0 < len(value) <= MAX_TEXT_CHARACTERS and value.isprintable():
        return sys.intern(value)
    raise BadAdvisory(f"{name}: expected 1 to {MAX_TEXT_CHARACTERS} printable characters")


def _field(parent: dict[str, Any], name: str, shape: type[_T]) -> _T:
    """Returns a field, or the empty value of its shape if it is absent or null."""
    value = parent.get(name)
    if value is None:
        return shape()
    if not isinstance(value, shape):
        raise BadAdvisory(f"{name}: expected {_SHAPES[shape]}")
    return value


def _items(parent: dict[str, Any], name: str, shape: type[_T]) -> list[_T]:
    items: list[_T] = _field(parent, name, list)
    for item in items:
        if not isinstance(item, shape):
            raise BadAdvisory(f"{name}: expected {_SHAPES[shape]} for each item")
    return items
