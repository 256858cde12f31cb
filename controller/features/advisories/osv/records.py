"""Parses an advisory in OSV format (schema 1.9).

Only the fields needed for matching are kept, and a record is rejected if any of them has the wrong type. Versions are
not validated: an invalid bound later makes the result for that package unknown.
"""

import json
import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from controller.features.advisories.osv.ecosystems import PackageKey, ReleaseStream, normalized_key, parse_ecosystem
from controller.features.advisories.osv.severity import SeverityRating, rate_severity
from souverix.formatting import quote_truncated

#: Maximum record size. Distribution kernel advisories list every build of every flavour, and reach megabytes.
MAX_ADVISORY_BYTES: Final = 32 * 2**20

#: Maximum length of an ID, name or version. These values are displayed and used as database keys.
MAX_TEXT_CHARACTERS: Final = 512

#: Summaries are truncated to this length. The schema recommends 120 characters.
MAX_SUMMARY_CHARACTERS: Final = 200

#: Maximum number of range events per package in a record. Finding the fixed version is quadratic at worst.
MAX_EVENTS: Final = 2000

#: The newest 1.x schema whose meaning is implemented. A minor version can change it: 1.9 has made `*` a wildcard.
MAX_SCHEMA_MINOR: Final = 9

#: The package name that stands for all packages of an ecosystem. Feeds use it to announce a release's end of life.
ALL_PACKAGES: Final = "*"

_SCHEMA_PATTERN: Final = re.compile(r"1(?:\.(\d{1,4})(?:\.\d+)?)?")
ADVISORY_ID_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:+-]{0,127}")
_MODULE_STREAM_PATTERN: Final = re.compile(r"\w:(\d+(?:\.\d+)?) ")
_RANGE_EVENT_TYPES: Final = frozenset({"introduced", "fixed", "last_affected", "limit"})
_TYPE_NAMES: Final[dict[type, str]] = {dict: "an object", list: "a list", str: "a string"}


class InvalidAdvisory(ValueError):
    """An OSV record cannot be parsed."""


class OsvRange(NamedTuple):
    """An OSV range: the events at which affected versions start and end."""

    #: "ECOSYSTEM", "SEMVER", or a type from a newer schema. Git commit ranges are dropped.
    type: str
    #: Pairs such as ("fixed", "1.2"), as written.
    events: tuple[tuple[str, str], ...]


class AffectedEntry(NamedTuple):
    """An element of an advisory's `affected` list, which covers one package in one release stream."""

    stream: ReleaseStream
    ranges: tuple[OsvRange, ...]
    #: Versions that are affected regardless of the ranges.
    versions: tuple[str, ...]
    severity: SeverityRating
    #: Whether the actual bounds use a non-standard version numbering (Go's `custom_ranges`).
    has_custom_ranges: bool
    #: The RPM module stream, such as "20" for nodejs:20. Empty if the advisory does not name one.
    module_stream: str = ""


class Advisory(NamedTuple):
    """One OSV record."""

    id: str
    #: Unix time in milliseconds.
    modified_ms: int
    #: A withdrawn advisory keeps its entries, but never matches.
    is_withdrawn: bool
    #: One printable line. May be empty.
    summary: str
    #: Other IDs of the same vulnerability.
    aliases: tuple[str, ...]
    #: The IDs of the vulnerabilities that a distribution advisory covers. They are not aliases of each other.
    upstream: tuple[str, ...]
    entries: Mapping[PackageKey, tuple[AffectedEntry, ...]]
    #: When the record was first published, as Unix time in milliseconds. Never later than `modified_ms`.
    published_ms: int
    #: False if the record has a newer schema. It then still finds affected packages, but rules out none.
    is_understood: bool

    @property
    def ids(self) -> tuple[str, ...]:
        """The advisory's own ID, followed by its aliases and upstream IDs."""
        return tuple(dict.fromkeys((self.id, *self.aliases, *self.upstream)))

    @property
    def ecosystems(self) -> frozenset[str]:
        """The ecosystems of the affected packages, including unsupported ecosystems."""
        return frozenset(key.ecosystem for key in self.entries)


def read_advisory(content: bytes) -> Advisory:
    """Parses an OSV record from JSON. Raises `InvalidAdvisory`."""
    record = _parse_json(content)
    id_ = _get_field(record, "id", str)
    if not ADVISORY_ID_PATTERN.fullmatch(id_):
        raise InvalidAdvisory(
            f"id: {quote_truncated(id_)} is not a valid advisory ID; expected an ID such as 'GHSA-jfh8-c2jp-5v3q'"
        )
    schema = _get_field(record, "schema_version", str)
    if schema.partition(".")[0] not in ("", "1"):
        raise InvalidAdvisory(f"schema_version: {quote_truncated(schema)} is not supported; expected 1.x")
    entries = _parse_entries(record)
    if id_.startswith(("ALSA-", "ALBA-", "ALEA-")):
        is_security_fix = id_.startswith("ALSA-") or b"CVE-" in content
        entries = _apply_almalinux_summary(entries, _parse_summary(record), is_security_fix=is_security_fix)
    upstream_ids = _parse_upstream_ids(record)
    if not upstream_ids and any(key.ecosystem == "AlmaLinux" for key in entries):
        # AlmaLinux lists fixed CVEs under `related_id`. Other databases use that field for distinct vulnerabilities.
        upstream_ids = tuple(
            related_id for related_id in _parse_ids(record, "related") if related_id.startswith("CVE-")
        )
    published_ms = modified_ms = _parse_time_ms(record, "modified")
    with suppress(InvalidAdvisory):  # The field is optional.
        published_ms = min(modified_ms, _parse_time_ms(record, "published"))
    return Advisory(
        id_,
        modified_ms,
        bool(record.get("withdrawn")) and _parse_time_ms(record, "withdrawn") > 0,
        _parse_summary(record),
        _parse_ids(record, "aliases"),
        upstream_ids,
        entries,
        published_ms,
        _is_known_schema(schema),
    )


def _is_known_schema(schema: str) -> bool:
    version = _SCHEMA_PATTERN.fullmatch(schema or "1")
    return version is not None and int(version[1] or 0) <= MAX_SCHEMA_MINOR


def _parse_json(content: bytes) -> dict[str, Any]:
    if len(content) > MAX_ADVISORY_BYTES:
        raise InvalidAdvisory(f"the record is larger than {MAX_ADVISORY_BYTES // 2**20} MiB")
    try:
        record = json.loads(content)
    except (ValueError, RecursionError) as error:
        raise InvalidAdvisory(f"the record is not valid JSON: {error}") from error
    if not isinstance(record, dict):
        raise InvalidAdvisory("the record is not a JSON object")
    return record


def _parse_entries(record: dict[str, Any]) -> dict[PackageKey, tuple[AffectedEntry, ...]]:
    entries: dict[PackageKey, list[AffectedEntry]] = {}
    scores, label = _parse_scores(record), _get_custom_string(record, "database_specific", "severity")
    default_severity = rate_severity(scores, "", label)
    for affected_entry in _get_list(record, "affected", dict):
        package = _get_field(affected_entry, "package", dict)
        if not package:
            continue  # The entry describes Git commits, not a package.
        ecosystem, stream = parse_ecosystem(_require_string(package.get("ecosystem"), "package.ecosystem"))
        key = normalized_key(sys.intern(ecosystem), _require_string(package.get("name"), "package.name"))
        entries.setdefault(key, []).append(_parse_entry(affected_entry, stream, default_severity))
    for key, package_entries in entries.items():
        if sum(len(range_.events) for entry in package_entries for range_ in entry.ranges) > MAX_EVENTS:
            raise InvalidAdvisory(f"events: package {key.name} has more than {MAX_EVENTS} range events")
    return {key: tuple(package_entries) for key, package_entries in entries.items()}


def _apply_almalinux_summary(
    entries: Mapping[PackageKey, tuple[AffectedEntry, ...]], summary: str, *, is_security_fix: bool
) -> dict[PackageKey, tuple[AffectedEntry, ...]]:
    """Adds the severity and module stream from a summary such as "Important: nodejs:20 security update".

    AlmaLinux's feed also contains bug fix and enhancement notices. Those without a rating or a CVE affect no version.
    """
    severity = rate_severity((), summary.partition(":")[0], "")
    if not (severity.level or is_security_fix):
        return dict.fromkeys(entries, ())
    stream = match[1] if (match := _MODULE_STREAM_PATTERN.search(summary)) else ""
    return {
        key: tuple(
            entry._replace(severity=max(severity, entry.severity), module_stream=stream) for entry in package_entries
        )
        for key, package_entries in entries.items()
    }


def _parse_entry(
    affected_entry: dict[str, Any], stream: ReleaseStream, default_severity: SeverityRating
) -> AffectedEntry:
    ranges = _get_list(affected_entry, "ranges", dict)
    label = _get_custom_string(affected_entry, "ecosystem_specific", "urgency")
    label = label or _get_custom_string(affected_entry, "ecosystem_specific", "ubuntu_priority")
    severity = (
        rate_severity(_parse_scores(affected_entry), label, "")
        if label or "severity" in affected_entry
        else default_severity
    )
    return AffectedEntry(
        stream,
        tuple(_parse_range(range_) for range_ in ranges if range_.get("type") != "GIT"),
        tuple(map(sys.intern, _get_list(affected_entry, "versions", str))),
        severity
        if severity.score or (severity.level and severity.level != default_severity.level)
        else default_severity,
        bool(_get_field(affected_entry, "ecosystem_specific", dict).get("custom_ranges")),
    )


def _parse_range(range_: dict[str, Any]) -> OsvRange:
    events = []
    for event in _get_list(range_, "events", dict):
        for kind, version in event.items():
            if kind not in _RANGE_EVENT_TYPES:
                raise InvalidAdvisory(
                    f"events: {quote_truncated(kind)} is not one of {', '.join(sorted(_RANGE_EVENT_TYPES))}"
                )
            events.append((sys.intern(kind), _require_string(version, f"events.{kind}")))
    return OsvRange(_require_string(range_.get("type"), "ranges.type"), tuple(events))


def _parse_scores(parent: dict[str, Any]) -> list[tuple[str, str]]:
    return [
        (_get_field(rating, "type", str), _get_field(rating, "score", str))
        for rating in _get_list(parent, "severity", dict)
    ]


def _get_custom_string(parent: dict[str, Any], section: str, name: str) -> str:
    """Returns a string from a free-form section, or an empty string if the field is absent or has another type."""
    value = _get_field(parent, section, dict).get(name)
    return value if isinstance(value, str) else ""


def _parse_summary(record: dict[str, Any]) -> str:
    text = _get_field(record, "summary", str) or _get_field(record, "details", str)
    line = " ".join(text[:MAX_SUMMARY_CHARACTERS].split())
    return line if line.isprintable() else "".join(filter(str.isprintable, line))


def _parse_ids(record: dict[str, Any], name: str) -> tuple[str, ...]:
    return tuple(filter(ADVISORY_ID_PATTERN.fullmatch, map(str.strip, _get_list(record, name, str))))


def _parse_upstream_ids(record: dict[str, Any]) -> tuple[str, ...]:
    """Returns the upstream IDs. Ubuntu's own archive refers to CVE-2025-0927 as UBUNTU-CVE-2025-0927."""
    ids = _parse_ids(record, "upstream")
    return tuple(dict.fromkeys(id_.replace("UBUNTU-CVE-", "CVE-") for id_ in ids))


def _parse_time_ms(record: dict[str, Any], name: str) -> int:
    text = _get_field(record, name, str)
    try:
        time = datetime.fromisoformat(text)
        time = time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)
    except (ValueError, OverflowError) as error:
        raise InvalidAdvisory(
            f"{name}: {quote_truncated(text)} is not a valid timestamp; expected a value such as '2026-01-01T00:00:00Z'"
        ) from error
    # The Go database uses year 1 for unset timestamps.
    return max(0, int(time.timestamp()) * 1000 + time.microsecond // 1000)


def _require_string(value: object, name: str) -> str:
    if isinstance(value, str) and 0 < len(value) <= MAX_TEXT_CHARACTERS and value.isprintable():
        return sys.intern(value)
    raise InvalidAdvisory(f"{name}: expected 1 to {MAX_TEXT_CHARACTERS} printable characters")


def _get_field[T](parent: dict[str, Any], name: str, expected_type: type[T]) -> T:
    """Returns a type-checked field, or the type's empty value if the field is absent or null."""
    value = parent.get(name)
    if value is None:
        return expected_type()
    if not isinstance(value, expected_type):
        raise InvalidAdvisory(f"{name}: expected {_TYPE_NAMES[expected_type]}")
    return value


def _get_list[T](parent: dict[str, Any], name: str, item_type: type[T]) -> list[T]:
    items: list[T] = _get_field(parent, name, list)
    for item in items:
        if not isinstance(item, item_type):
            raise InvalidAdvisory(f"{name}: expected {_TYPE_NAMES[item_type]} for each item")
    return items
