"""Parses the packages of an SPDX 2.3 JSON document (spdx.github.io/spdx-spec/v2.3, clause 7).

Only the fields that queries use are validated: package names, versions and package URLs. SPDX 2.3 cannot declare a
document complete, so a document is assumed to cover the package types that it contains.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from souverix.trust.evidence.documents import BadDocument

MEDIA_TYPE: Final = "application/spdx+json"

SPEC_VERSION: Final = "SPDX-2.3"

#: SPDX placeholders for a missing value.
_ABSENT_VALUES: Final = frozenset({"NOASSERTION", "NONE"})


def parse_components(document: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yields the packages as CycloneDX components: one for each package URL. Raises `BadDocument`."""
    if document["spdxVersion"] != SPEC_VERSION:
        version = str(document["spdxVersion"])[:20]
        raise BadDocument(
            "SBOM_VERSION_UNKNOWN",
            f"spdxVersion {version!r} is not supported; expected {SPEC_VERSION}",
        )
    for path, package in _iter_objects(document, "packages", ""):
        # SPDX purposes match CycloneDX type names. Tools use both "-" and "_" as separators.
        purpose = _get_string(package, "primaryPackagePurpose", path, required=False)
        version = _get_string(package, "versionInfo", path, required=False)
        component = {
            "type": purpose.lower().replace("_", "-"),
            "name": _get_string(package, "name", path),
            "version": "" if version in _ABSENT_VALUES else version,
        }
        purls = [
            _get_string(reference, "referenceLocator", reference_path)
            for reference_path, reference in _iter_objects(package, "externalRefs", path)
            if _get_string(reference, "referenceType", reference_path) == "purl"
        ]
        yield from (component | {"purl": purl} for purl in purls or [""])


def _iter_objects(
    parent: Mapping[str, Any], name: str, path: str
) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yields (path, object) for each item of an optional list field."""
    items = parent.get(name, [])
    if not isinstance(items, list) or not all(isinstance(item, dict) for item in items):
        raise BadDocument(
            "SBOM_INVALID", f"schema violation at {path}{name}: expected a list of objects"
        )
    return ((f"{path}{name}/{number}/", item) for number, item in enumerate(items))


def _get_string(parent: Mapping[str, Any], name: str, path: str, *, required: bool = True) -> str:
    text = parent.get(name, None if required else "")
    if not isinstance(text, str):
        raise BadDocument("SBOM_INVALID", f"schema violation at {path}{name}: expected a string")
    return text
