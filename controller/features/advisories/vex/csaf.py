"""Parses product statuses from CSAF 2.0 documents (OASIS, sections 3.2.2 and 3.2.3)."""

import re
from collections.abc import Iterator
from typing import Final

from controller.features.advisories.vex.products import ProductIdentity, parse_identity
from controller.features.advisories.vex.statements import (
    Json,
    VexStatement,
    build_malformed_error,
    format_reason,
    get_field,
    get_first_time_ms,
    get_list,
    normalize_ids,
)
from controller.features.supply.sboms.distributions import parse_distro_release

#: Whether each status suppresses findings. "recommended" is omitted, because it does not imply either.
_SUPPRESSES_BY_STATUS: Final = {
    "known_not_affected": True,
    "fixed": True,
    "first_fixed": True,
    "known_affected": False,
    "first_affected": False,
    "last_affected": False,
    "under_investigation": False,
}

#: Maps a CPE "vendor:product" to a distribution. These vendors' other products ship their own package builds.
_DISTRIBUTIONS_BY_CPE: Final = {
    "almalinux:almalinux": "almalinux",
    "canonical:ubuntu_linux": "ubuntu",
    "debian:debian_linux": "debian",
    "redhat:enterprise_linux": "redhat",
    "rocky:rocky": "rocky",
}

_CPE_PATTERN: Final = re.compile(r"cpe:(?:/|2\.3:)[oa]:([^:]+:[^:]+):([^:]+)")


def read_csaf(document: Json) -> Iterator[VexStatement]:
    """Yields a CSAF document's statements, all dated with its current release date. Raises `BadDocument`."""
    tracking = get_field(get_field(document, "document", dict), "tracking", dict)
    if tracking.get("status") == "draft":
        raise build_malformed_error("the document is a draft; use the released version")
    time_ms = get_first_time_ms((tracking, "current_release_date"))
    products = _parse_product_tree(get_field(document, "product_tree", dict))
    for vulnerability in get_list(document, "vulnerabilities", dict):
        aliases = (get_field(id_entry, "text", str) for id_entry in get_list(vulnerability, "ids", dict))
        ids = normalize_ids(get_field(vulnerability, "cve", str), aliases)
        labels = {
            product: get_field(flag, "label", str)
            for flag in get_list(vulnerability, "flags", dict)
            for product in get_list(flag, "product_ids", str)
        }
        for status, suppresses in _SUPPRESSES_BY_STATUS.items():
            for product in get_list(get_field(vulnerability, "product_status", dict), status, str):
                reason = format_reason(status.removeprefix("known_"), labels.get(product, ""), "")
                target = products.get(product, (ProductIdentity(), None))
                yield VexStatement(ids, time_ms, suppresses, reason, *target)


def _parse_product_tree(tree: Json) -> dict[str, tuple[ProductIdentity, ProductIdentity | None]]:
    """Maps each product ID to a product identity and, optionally, a package within that product."""
    identities = dict(
        [
            *_walk_branches(tree, ""),
            *(_parse_product(product, "") for product in get_list(tree, "full_product_names", dict)),
        ]
    )
    products: dict[str, tuple[ProductIdentity, ProductIdentity | None]] = {
        name: (identity, None) for name, identity in identities.items()
    }
    for relationship in get_list(tree, "relationships", dict):
        container, part = (
            identities.get(get_field(relationship, name, str), ProductIdentity())
            for name in ("relates_to_product_reference", "product_reference")
        )
        name = get_field(get_field(relationship, "full_product_name", dict), "product_id", str)
        # A digest identifies an image regardless of the product that ships it.
        is_image = part.digest and part.purl and part.purl.package.type == "oci"
        products[name] = (part, None) if is_image else (container, part)
    return products


def _walk_branches(parent: Json, inherited_version: str) -> Iterator[tuple[str, ProductIdentity]]:
    for branch in get_list(parent, "branches", dict):
        is_version = branch.get("category") in ("product_version", "product_version_range")
        version = get_field(branch, "name", str) if is_version else inherited_version
        if product := get_field(branch, "product", dict):
            yield _parse_product(product, version)
        yield from _walk_branches(branch, version)


def _parse_product(product: Json, version: str) -> tuple[str, ProductIdentity]:
    helper = get_field(product, "product_identification_helper", dict)
    identity = parse_identity(get_field(helper, "purl", str))
    if identity.purl is not None:
        # Red Hat uses the package name as the version to mean "all versions".
        if version.removesuffix(".src") != identity.purl.package.name:
            identity = identity.at_version(version)
    elif (cpe_match := _CPE_PATTERN.match(get_field(helper, "cpe", str))) and cpe_match[1] in _DISTRIBUTIONS_BY_CPE:
        distribution = _DISTRIBUTIONS_BY_CPE[cpe_match[1]]
        if release := parse_distro_release(cpe_match[2], distribution):
            identity = ProductIdentity(system=(distribution, release))
    return get_field(product, "product_id", str), identity
