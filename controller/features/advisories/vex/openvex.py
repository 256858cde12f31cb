"""Reads OpenVEX 0.2, and 0.0.1, in which vulnerabilities and products are texts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from controller.features.advisories.vex.products import Identity, identity_of
from controller.features.advisories.vex.statements import (
    Json,
    Statement,
    first_time_ms,
    ids_of,
    items,
    meaning_of,
    member,
    reason_of,
)

_STATUSES: Final = {
    "not_affected": True,
    "fixed": True,
    "affected": False,
    "under_investigation": False,
}


def read_openvex(document: Json, subjects: Sequence[str]) -> Iterator[Statement]:
    """Yields the statements. One without products is about the digests `subjects`. Raises `BadDocument`."""
    for each in items(document, "statements", dict):
        named = _as_object(each.get("vulnerability"), "name")
        ids = ids_of(
            member(named, "name", str) or member(named, "@id", str), items(named, "aliases", str)
        )
        time_ms = first_time_ms(
            (each, "last_updated"), (each, "timestamp"), (document, "timestamp")
        )
        status = member(each, "status", str)
        suppresses = meaning_of(status, _STATUSES)
        reason = reason_of(
            status, member(each, "justification", str), member(each, "impact_statement", str)
        )
        for entry in member(each, "products", list) or subjects or [""]:
            product, own = _identity(entry), _as_object(entry, "@id")
            parts = member(own, "subcomponents", list) or member(each, "subcomponents", list)
            for package in map(_identity, parts) if parts else (None,):
                yield Statement(ids, time_ms, suppresses, reason, product, package)


def _as_object(value: Any, name: str) -> Json:
    return value if isinstance(value, dict) else {name: value}


def _identity(entry: Any) -> Identity:
    named = _as_object(entry, "@id")
    sha256 = member(member(named, "hashes", dict), "sha-256", str)
    texts = (member(member(named, "identifiers", dict), "purl", str), member(named, "@id", str))
    # The more exact of the two counts.
    return max(
        (identity_of(text, sha256) for text in texts),
        key=lambda each: (
            bool(each.digest),
            bool(each.purl and each.purl.version),
            bool(each.purl),
        ),
    )
