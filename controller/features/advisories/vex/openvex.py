"""Parses OpenVEX 0.2, and OpenVEX 0.0.1, in which vulnerabilities and products are plain strings."""

from collections.abc import Iterator, Sequence
from typing import Any, Final

from controller.features.advisories.vex.products import ProductIdentity, parse_identity
from controller.features.advisories.vex.statements import (
    Json,
    VexStatement,
    format_reason,
    get_field,
    get_first_time_ms,
    get_list,
    is_suppressing,
    normalize_ids,
)

_SUPPRESSES_BY_STATUS: Final = {"not_affected": True, "fixed": True, "affected": False, "under_investigation": False}


def read_openvex(document: Json, subjects: Sequence[str]) -> Iterator[VexStatement]:
    """Yields a document's statements. Products default to the digests in `subjects`. Raises `BadDocument`."""
    for statement in get_list(document, "statements", dict):
        vulnerability = _as_object(statement.get("vulnerability"), "name")
        ids = normalize_ids(
            get_field(vulnerability, "name", str) or get_field(vulnerability, "@id", str),
            get_list(vulnerability, "aliases", str),
        )
        time_ms = get_first_time_ms((statement, "last_updated"), (statement, "timestamp"), (document, "timestamp"))
        status = get_field(statement, "status", str)
        suppresses = is_suppressing(status, _SUPPRESSES_BY_STATUS)
        reason = format_reason(
            status, get_field(statement, "justification", str), get_field(statement, "impact_statement", str)
        )
        for entry in get_field(statement, "products", list) or subjects or [""]:
            product, fields = _parse_identity(entry), _as_object(entry, "@id")
            subcomponents = get_field(fields, "subcomponents", list) or get_field(statement, "subcomponents", list)
            for package in map(_parse_identity, subcomponents) if subcomponents else (None,):
                yield VexStatement(ids, time_ms, suppresses, reason, product, package)


def _as_object(value: Any, name: str) -> Json:
    return value if isinstance(value, dict) else {name: value}


def _parse_identity(entry: Any) -> ProductIdentity:
    fields = _as_object(entry, "@id")
    sha256 = get_field(get_field(fields, "hashes", dict), "sha-256", str)
    identifiers = (get_field(get_field(fields, "identifiers", dict), "purl", str), get_field(fields, "@id", str))
    # Use the more specific of the two identifiers.
    return max(
        (parse_identity(text, sha256) for text in identifiers),
        key=lambda identity: (
            bool(identity.digest),
            bool(identity.purl and identity.purl.version),
            bool(identity.purl),
        ),
    )
