"""Parses vulnerability analyses from CycloneDX documents (ECMA-424).

If the document describes a product, statements about its components apply only within that product. Links to other BOMs
are not resolved.
"""

from collections.abc import Iterator
from typing import Final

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
from controller.features.supply.sboms.distributions import distribution_name, is_coreos, parse_distro_release
from controller.features.supply.sboms.purls import Package, Purl

_SUPPRESSES_BY_STATE: Final = {
    "not_affected": True,
    "false_positive": True,
    "resolved": True,
    "resolved_with_pedigree": True,
    "exploitable": False,
    "in_triage": False,
}


def read_cyclonedx(document: Json) -> Iterator[VexStatement]:
    """Yields a document's statements, skipping vulnerabilities without an analysis. Raises `BadDocument`."""
    metadata = get_field(document, "metadata", dict)
    root = get_field(metadata, "component", dict)
    product, root_ref = _parse_identity(root), get_field(root, "bom-ref", str)
    components = (*_walk_components(document), *_walk_components(root), root)
    by_ref = {
        ref: _parse_identity(component) for component in components if (ref := get_field(component, "bom-ref", str))
    }
    for vulnerability in get_list(document, "vulnerabilities", dict):
        analysis = get_field(vulnerability, "analysis", dict)
        if not (state := get_field(analysis, "state", str)):
            continue
        aliases = (get_field(reference, "id", str) for reference in get_list(vulnerability, "references", dict))
        ids, is_harmless = (
            normalize_ids(get_field(vulnerability, "id", str), aliases),
            is_suppressing(state, _SUPPRESSES_BY_STATE),
        )
        time_ms = get_first_time_ms((analysis, "lastUpdated"), (analysis, "firstIssued"), (metadata, "timestamp"))
        reason = format_reason(state, get_field(analysis, "justification", str), get_field(analysis, "detail", str))
        for affected_entry in get_list(vulnerability, "affects", dict) or [{}]:
            ref = get_field(affected_entry, "ref", str)
            identity = by_ref.get(ref) or parse_identity(ref)
            for versions in get_list(affected_entry, "versions", dict) or [{}]:
                status = get_field(versions, "status", str)
                if status == "unaffected" and not is_harmless:
                    continue  # The analysis applies to the other versions.
                suppresses = is_harmless and status in ("", "unaffected")
                target = _with_versions(identity, versions)
                scope = (product, target) if root and ref != root_ref else (target, None)
                yield VexStatement(ids, time_ms, suppresses, reason, *scope)


def _with_versions(identity: ProductIdentity, versions: Json) -> ProductIdentity:
    """Returns `identity` with its version replaced by the version or range in `versions`."""
    version = get_field(versions, "version", str) or get_field(versions, "range", str)
    if not version or (identity.purl and identity.purl.version == version):
        return identity
    if identity.purl is None:
        return ProductIdentity()
    return identity._replace(digest="", purl=identity.purl._replace(version="")).at_version(version)


def _walk_components(parent: Json) -> Iterator[Json]:
    for component in get_list(parent, "components", dict):
        yield component
        yield from _walk_components(component)


def _parse_identity(component: Json) -> ProductIdentity:
    name, version, purl = (get_field(component, field, str) for field in ("name", "version", "purl"))
    if component.get("type") == "operating-system" and not purl:
        distribution = distribution_name(name.lower())
        # RHCOS shares RHEL's packages, but a statement about RHCOS must not apply to every RHEL host.
        if not is_coreos(name) and (release := parse_distro_release(version, distribution)):
            return ProductIdentity(system=(distribution, release))
    hashes = (hash_ for hash_ in get_list(component, "hashes", dict) if hash_.get("alg") == "SHA-256")
    identity = parse_identity(purl, get_field(next(hashes, {}), "content", str))
    if name and not purl:
        identity = identity._replace(purl=Purl(Package("generic", "", name), ""))
    return identity.at_version(version)
