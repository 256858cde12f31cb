"""Parses the packages of an SPDX 2.3 JSON document (spdx.github.io/spdx-spec/v2.3, clause 7).

Only the fields that queries use are validated. SPDX 2.3 cannot declare a document complete, so a document is assumed to
cover the package types that it contains.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from souverix.trust.evidence.documents import BadDocument

MEDIA_TYPE: Final = "application/spdx+json"

SPEC_VERSION: Final = "SPDX-2.3"

#: SPDX placeholders for a missing value.
_ABSENT_VALUES: Final = frozenset({"NOASSERTION", "NONE"})

#: The prefix of the CycloneDX properties in which trivy describes a source package.
TRIVY_SOURCE: Final = "aquasecurity:trivy:Src"

#: The `sourceInfo` text that replaces those properties in trivy's SPDX output.
_TRIVY_SOURCE_INFO: Final = re.compile(r"built package from: (?P<Name>\S+) (?P<Version>\S+)")

#: Relationship types in which the first element uses the second, and types in which the second uses the first.
_USES: Final = frozenset({"CONTAINS", "DEPENDS_ON", "DYNAMIC_LINK", "HAS_PREREQUISITE", "STATIC_LINK"})
_USED_BY: Final = frozenset({
    "CONTAINED_BY", "DEPENDENCY_OF", "OPTIONAL_DEPENDENCY_OF", "PREREQUISITE_FOR", "PROVIDED_DEPENDENCY_OF",
    "RUNTIME_DEPENDENCY_OF",
})  # fmt: skip


def parse_components(document: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yields the packages as CycloneDX components: one for each package URL. Raises `BadDocument`."""
    if document["spdxVersion"] != SPEC_VERSION:
        version = str(document["spdxVersion"])[:20]
        raise BadDocument("SBOM_VERSION_UNKNOWN", f"spdxVersion {version!r} is not supported; expected {SPEC_VERSION}")
    for path, package in _iter_objects(document, "packages", ""):
        # SPDX purposes match CycloneDX type names. Tools use both "-" and "_" as separators.
        purpose = _get_string(package, "primaryPackagePurpose", path, required=False)
        version = _get_string(package, "versionInfo", path, required=False)
        component: dict[str, Any] = {
            "bom-ref": _get_string(package, "SPDXID", path, required=False),
            "type": purpose.lower().replace("_", "-"),
            "name": _get_string(package, "name", path),
            "version": "" if version in _ABSENT_VALUES else version,
        }
        source_info = _get_string(package, "sourceInfo", path, required=False)
        if source := _TRIVY_SOURCE_INFO.fullmatch(source_info):
            component["properties"] = [
                {"name": TRIVY_SOURCE + name, "value": value} for name, value in source.groupdict().items()
            ]
        purls = [
            _get_string(reference, "referenceLocator", reference_path)
            for reference_path, reference in _iter_objects(package, "externalRefs", path)
            if _get_string(reference, "referenceType", reference_path) == "purl"
        ]
        yield from (component | {"purl": purl} for purl in purls or [""])


def parse_dependencies(document: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Returns the relationships as CycloneDX dependencies. Raises `BadDocument`."""
    fields = ("spdxElementId", "relationshipType", "relatedSpdxElement")
    relationships = [
        [_get_string(relationship, name, path, required=False) for name in fields]
        for path, relationship in _iter_objects(document, "relationships", "")
    ]
    roots = {second for _, kind, second in relationships if kind == "DESCRIBES"}
    edges, root_edges = [], []
    for first, kind, second in relationships:
        if kind == "CONTAINS" and first in roots:
            root_edges.append((first, second))
        elif kind in _USES:
            edges.append((first, second))
        elif kind in _USED_BY:
            edges.append((second, first))
    # In syft's output, the root contains every package, including those that are only part of another package.
    children = {child for _, child in edges}
    edges += [(root, child) for root, child in root_edges if child not in children]
    return [{"ref": parent, "dependsOn": [child]} for parent, child in edges]


def _iter_objects(parent: Mapping[str, Any], name: str, path: str) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yields (path, object) for each item of an optional list field."""
    items = parent.get(name, [])
    if not isinstance(items, list) or not all(isinstance(item, dict) for item in items):
        raise BadDocument("SBOM_INVALID", f"schema violation at {path}{name}: expected a list of objects")
    return ((f"{path}{name}/{number}/", item) for number, item in enumerate(items))


def _get_string(parent: Mapping[str, Any], name: str, path: str, *, required: bool = True) -> str:
    text = parent.get(name, None if required else "")
    if not isinstance(text, str):
        raise BadDocument("SBOM_INVALID", f"schema violation at {path}{name}: expected a string")
    return text
