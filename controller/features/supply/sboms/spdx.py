"""Reads the packages of an SPDX 2.3 document in JSON (spdx.github.io/spdx-spec/v2.3, clause 7).

Only what queries use is checked: the names, versions and package URLs of packages. SPDX 2.3 cannot say that a document
is complete, so it covers the package types that it contains.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from souverix.trust.evidence.documents import BadDocument

MEDIA_TYPE: Final = "application/spdx+json"

SPEC_VERSION: Final = "SPDX-2.3"

#: Values that stand for "no value".
_ABSENT: Final = frozenset({"NOASSERTION", "NONE"})


def components_in(document: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yields the packages as CycloneDX components: one for each package URL. Raises `BadDocument`."""
    if document["spdxVersion"] != SPEC_VERSION:
        version = str(document["spdxVersion"])[:20]
        raise BadDocument("SBOM_VERSION_UNKNOWN", f"spdxVersion {version!r} is not {SPEC_VERSION}")
    for place, package in _objects(document, "packages", ""):
        # The purposes have the names of CycloneDX's types. Writers differ in "-" and "_".
        purpose = _text(package, "primaryPackagePurpose", place, required=False)
        version = _text(package, "versionInfo", place, required=False)
        component = {
            "type": purpose.lower().replace("_", "-"),
            "name": _text(package, "name", place),
            "version": "" if version in _ABSENT else version,
        }
        purls = [
            _text(reference, "referenceLocator", at)
            for at, reference in _objects(package, "externalRefs", place)
            if _text(reference, "referenceType", at) == "purl"
        ]
        yield from (component | {"purl": purl} for purl in purls or [""])


def _objects(
    parent: Mapping[str, Any], name: str, place: str
) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yields the objects of a list that may be absent, each with its place."""
    items = parent.get(name, [])
    if not isinstance(items, list) or not all(isinstance(item, dict) for item in items):
        raise BadDocument("SBOM_INVALID", f"not valid at {place}{name}: it is no list of objects")
    return ((f"{place}{name}/{number}/", item) for number, item in enumerate(items))


def _text(parent: Mapping[str, Any], name: str, place: str, *, required: bool = True) -> str:
    text = parent.get(name, None if required else "")
    if not isinstance(text, str):
        raise BadDocument("SBOM_INVALID", f"not valid at {place}{name}: a text is expected")
    return text
