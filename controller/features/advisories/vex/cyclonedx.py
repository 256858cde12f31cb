"""Reads the analyses of vulnerabilities in CycloneDX (ECMA-424).

If the document describes a product, a statement about one of its components holds only in that product. A link to
another BOM identifies nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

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
from controller.features.supply.sboms.distributions import distribution_name, release_in
from controller.features.supply.sboms.purls import Package, Purl

_STATES: Final = {
    "not_affected": True,
    "false_positive": True,
    "resolved": True,
    "resolved_with_pedigree": True,
    "exploitable": False,
    "in_triage": False,
}


def read_cyclonedx(document: Json) -> Iterator[Statement]:
    """Yields the statements. A vulnerability without an analysis has none. Raises `BadDocument`."""
    metadata = member(document, "metadata", dict)
    root = member(metadata, "component", dict)
    product, root_ref = _identity(root), member(root, "bom-ref", str)
    components = (*_components(document), *_components(root), root)
    by_ref = {ref: _identity(each) for each in components if (ref := member(each, "bom-ref", str))}
    for each in items(document, "vulnerabilities", dict):
        analysis = member(each, "analysis", dict)
        if not (state := member(analysis, "state", str)):
            continue
        aliases = (member(other, "id", str) for other in items(each, "references", dict))
        ids, is_harmless = ids_of(member(each, "id", str), aliases), meaning_of(state, _STATES)
        time_ms = first_time_ms(
            (analysis, "lastUpdated"), (analysis, "firstIssued"), (metadata, "timestamp")
        )
        reason = reason_of(
            state, member(analysis, "justification", str), member(analysis, "detail", str)
        )
        for affected in items(each, "affects", dict) or [{}]:
            ref = member(affected, "ref", str)
            named = by_ref.get(ref) or identity_of(ref)
            for versions in items(affected, "versions", dict) or [{}]:
                status = member(versions, "status", str)
                if status == "unaffected" and not is_harmless:
                    continue  # The analysis is about the other versions.
                suppresses = is_harmless and status in ("", "unaffected")
                target = _narrowed(named, versions)
                about = (product, target) if root and ref != root_ref else (target, None)
                yield Statement(ids, time_ms, suppresses, reason, *about)


def _narrowed(named: Identity, versions: Json) -> Identity:
    """The listed versions take the place of the component's own."""
    version = member(versions, "version", str) or member(versions, "range", str)
    if not version or (named.purl and named.purl.version == version):
        return named
    if named.purl is None:
        return Identity()
    return named._replace(digest="", purl=named.purl._replace(version="")).at_version(version)


def _components(parent: Json) -> Iterator[Json]:
    for each in items(parent, "components", dict):
        yield each
        yield from _components(each)


def _identity(component: Json) -> Identity:
    name, version, purl = (member(component, each, str) for each in ("name", "version", "purl"))
    if component.get("type") == "operating-system" and not purl:
        distribution = distribution_name(name.lower())
        if release := release_in(version, distribution):
            return Identity(system=(distribution, release))
    hashes = (each for each in items(component, "hashes", dict) if each.get("alg") == "SHA-256")
    identity = identity_of(purl, member(next(hashes, {}), "content", str))
    if name and not purl:
        identity = identity._replace(purl=Purl(Package("generic", "", name), ""))
    return identity.at_version(version)
