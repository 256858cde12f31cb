"""Reads the status of products in CSAF 2.0 (OASIS), sections 3.2.2 and 3.2.3."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from controller.features.advisories.vex.products import Identity, identity_of
from controller.features.advisories.vex.statements import (
    Json,
    Statement,
    first_time_ms,
    ids_of,
    items,
    malformed,
    member,
    reason_of,
)
from controller.features.supply.sboms.distributions import release_in

#: The status "recommended" says nothing about being affected.
_STATUSES: Final = {
    "known_not_affected": True,
    "fixed": True,
    "first_fixed": True,
    "known_affected": False,
    "first_affected": False,
    "last_affected": False,
    "under_investigation": False,
}

#: Distributions by vendor and product of their CPE. Other products of these vendors build their own packages.
_SYSTEMS: Final = {
    "almalinux:almalinux": "almalinux",
    "canonical:ubuntu_linux": "ubuntu",
    "debian:debian_linux": "debian",
    "redhat:enterprise_linux": "redhat",
    "rocky:rocky": "rocky",
}

_CPE: Final = re.compile(r"cpe:(?:/|2\.3:)[oa]:([^:]+:[^:]+):([^:]+)")


def read_csaf(document: Json) -> Iterator[Statement]:
    """Yields the statements. All have the time of the document's release. Raises `BadDocument`."""
    tracking = member(member(document, "document", dict), "tracking", dict)
    if tracking.get("status") == "draft":
        raise malformed("it is a draft; use the released document")
    time_ms = first_time_ms((tracking, "current_release_date"))
    products = _products(member(document, "product_tree", dict))
    for each in items(document, "vulnerabilities", dict):
        aliases = (member(other, "text", str) for other in items(each, "ids", dict))
        ids = ids_of(member(each, "cve", str), aliases)
        labels = {
            product: member(flag, "label", str)
            for flag in items(each, "flags", dict)
            for product in items(flag, "product_ids", str)
        }
        for status, suppresses in _STATUSES.items():
            for product in items(member(each, "product_status", dict), status, str):
                reason = reason_of(status.removeprefix("known_"), labels.get(product, ""), "")
                about = products.get(product, (Identity(), None))
                yield Statement(ids, time_ms, suppresses, reason, *about)


def _products(tree: Json) -> dict[str, tuple[Identity, Identity | None]]:
    """Returns the product, and the package in it, for each product id."""
    plain = dict(
        [
            *_branches(tree, ""),
            *(_named(each, "") for each in items(tree, "full_product_names", dict)),
        ]
    )
    products: dict[str, tuple[Identity, Identity | None]] = {
        name: (each, None) for name, each in plain.items()
    }
    for each in items(tree, "relationships", dict):
        whole, part = (
            plain.get(member(each, name, str), Identity())
            for name in ("relates_to_product_reference", "product_reference")
        )
        name = member(member(each, "full_product_name", dict), "product_id", str)
        # An image with a digest is the same in whichever product it is shipped.
        is_image = part.digest and part.purl and part.purl.package.type == "oci"
        products[name] = (part, None) if is_image else (whole, part)
    return products


def _branches(parent: Json, version_above: str) -> Iterator[tuple[str, Identity]]:
    for branch in items(parent, "branches", dict):
        is_version = branch.get("category") in ("product_version", "product_version_range")
        version = member(branch, "name", str) if is_version else version_above
        if product := member(branch, "product", dict):
            yield _named(product, version)
        yield from _branches(branch, version)


def _named(product: Json, version: str) -> tuple[str, Identity]:
    helper = member(product, "product_identification_helper", dict)
    identity = identity_of(member(helper, "purl", str))
    if identity.purl is not None:
        # For all versions of a package, Red Hat writes its name in place of the version.
        if version.removesuffix(".src") != identity.purl.package.name:
            identity = identity.at_version(version)
    elif (cpe := _CPE.match(member(helper, "cpe", str))) and cpe[1] in _SYSTEMS:
        distribution = _SYSTEMS[cpe[1]]
        if release := release_in(cpe[2], distribution):
            identity = Identity(system=(distribution, release))
    return member(product, "product_id", str), identity
