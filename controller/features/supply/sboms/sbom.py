"""Validates and parses SBOMs in CycloneDX JSON (ECMA-424) and, using `spdx.py`, in SPDX.

CycloneDX documents are validated against the strict schema from the CycloneDX library, with three changes: string
formats are not checked, licences are not checked, and duplicate list items are detected in linear time. Formats and
licences are unused, and tools often write licences that violate the schema.

Tools identify a source package with the `upstream` purl qualifier (syft), with properties (trivy, Souverix agents), or
with a separate component (cdxgen, debsbom).

An SBOM covers a package type if it lists all installed packages of that type. Coverage is declared by the
`souverix:covers` property or by a document-level composition. By default, an SBOM covers the types that it contains.
"""

import functools
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, NamedTuple

# Imported lazily, because loading the validator and schemas would slow down startup.
lazy from cyclonedx.schema import SchemaVersion
lazy from cyclonedx.validation.json import JsonStrictValidator
lazy from jsonschema.exceptions import ValidationError
lazy from jsonschema.validators import Draft7Validator, extend

from controller.features.supply.sboms import spdx
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.dependencies import find_dependents
from controller.features.supply.sboms.distributions import matches_os_name, parse_package_release
from controller.features.supply.sboms.kernels import RUNNING_KERNEL, resolve_kernels
from controller.features.supply.sboms.purls import DISTRIBUTION_TYPES, Purl, read_purl, unidentified_package, with_epoch
from controller.fleet.supply import content_access
from souverix.formatting import quote_truncated
from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.documents import BadDocument, read_json
from souverix.trust.evidence.sbom_formats import reject_unsupported_format
from souverix.v1 import observation_pb2

MEDIA_TYPE: Final = "application/vnd.cyclonedx+json"
MEDIA_TYPES: Final = (MEDIA_TYPE, spdx.MEDIA_TYPE)

#: Maximum document size.
MAX_SBOM_BYTES: Final = content_access.MAX_SBOM_BYTES

#: Maximum number of JSON values per document: 50 per component at the component limit.
MAX_VALUES: Final = 1_000_000

#: Maximum number of components per document: about a quarter of a distribution's entire package archive.
MAX_COMPONENTS: Final = 20_000

#: Maximum length of any list in a document. The root may depend on every component.
MAX_INNER_ITEMS: Final = MAX_COMPONENTS

#: CycloneDX versions that are in use, and for which the validator has a strict JSON schema.
SPEC_VERSIONS: Final = ("1.4", "1.5", "1.6", "1.7")

#: Maximum length of an indexed name or version. Real components stay below it.
MAX_NAME_BYTES: Final = 256

#: The coverage wildcard, meaning all package types.
ALL_TYPES: Final = "*"

#: The property with which agents (`souverix/node/host/sbom.py`) declare that they list all packages of a type,
#: including their source packages.
COVERS: Final = "souverix:covers"
_AGENT_SOURCE_PROPERTIES: Final = ("souverix:debian:source", "souverix:debian:source-version")

#: Component types with which trivy groups packages by file or directory. A group has no package URL or version.
_GROUP_TYPES: Final = frozenset({"application", "container", "source"})

#: Component types that are not packages.
_NON_PACKAGE_TYPES: Final = frozenset(
    {"cryptographic-asset", "data", "device", "file", "machine-learning-model", "operating-system"}
)


#: Maps a library to the packages that directly depend on it. Libraries that may have other users are omitted.
Dependents = Mapping[SbomComponent, Set[SbomComponent]]


@dataclass(frozen=True, slots=True)
class Sbom:
    """A parsed, valid SBOM."""

    spec_version: str
    #: Sorted, without duplicates.
    components: tuple[SbomComponent, ...]
    #: The total number of components, including nested components.
    component_count: int
    #: Number of components without a package URL or a version. Queries by version range do not find them.
    unidentified_count: int
    #: The components that are missing a package URL or a version, sorted.
    incomplete: tuple[SbomComponent, ...] = ()
    #: The package types that the SBOM lists completely. May contain the `ALL_TYPES` wildcard.
    covers: frozenset[str] = frozenset()
    #: The package types for which the SBOM does not specify source packages.
    without_sources: frozenset[str] = frozenset()
    #: Excludes OS packages, which any program can use without declaring a dependency.
    dependents: Dependents = field(default_factory=dict)

    @property
    def media_type(self) -> str:
        """The media type of the document."""
        return spdx.MEDIA_TYPE if self.spec_version == spdx.SPEC_VERSION else MEDIA_TYPE


def read_contents(document: Mapping[str, Any], items: Sequence[Mapping[str, Any]]) -> Sbom:
    """Extracts the packages and coverage from a validated document. `items` is its flattened component list."""
    component_count = len(items)
    components: dict[SbomComponent, None] = {}
    incomplete_components: dict[SbomComponent, None] = {}
    with_sources: set[str] = set()
    unidentified_count = 0
    root = document.get("metadata", {}).get("component", {})
    systems = {
        (item.get("name", ""), item.get("version", ""))
        for item in (root, *items)
        if item.get("type") == "operating-system"
    }
    system = systems.pop() if len(systems) == 1 else ("", "")
    if root.get("purl"):
        # The document's root component is also installed.
        items = [*items, root]
    edges = [
        (entry["ref"], child) for entry in document.get("dependencies", ()) for child in entry.get("dependsOn", ())
    ]
    parent_references, instances = {parent for parent, _ in edges}, []
    for item in items:
        component = None if _is_group(item, parent_references) else _parse_component(item, system)
        if component is not None and component.package.type not in ("", *DISTRIBUTION_TYPES):
            instances.append((item.get("bom-ref", ""), component))
        if component is not None and component.version and component.package.type:
            components[component] = None
        else:
            unidentified_count += 1
            if component is not None:
                incomplete_components[component] = None
        if component is not None and component.source:
            with_sources.add(component.package.type)
    types = frozenset(entry.package.type for entry in (*components, *incomplete_components)) - {""}
    properties = _properties(document.get("metadata", {}))
    declared_coverage = properties.get(COVERS)
    if declared_coverage is not None:
        with_sources.update(declared_coverage)
    without_sources = (types & DISTRIBUTION_TYPES) - with_sources
    # If source packages are listed as separate components, a missing source cannot default to the package name.
    purls = filter(None, (read_purl(item.get("purl", "")) for item in items))
    separate_sources = {purl.package.type for purl in purls if purl.is_source}
    return Sbom(
        document.get("specVersion", ""),
        resolve_kernels(
            _with_default_sources(components, with_sources - separate_sources), properties.get(RUNNING_KERNEL, [""])[0]
        ),
        component_count,
        unidentified_count,
        tuple(sorted(incomplete_components)),
        frozenset(declared_coverage) - {""}
        if declared_coverage is not None
        else _composition_coverage(document, types),
        without_sources,
        find_dependents(instances, edges) if edges else {},
    )


def _is_group(item: Mapping[str, Any], parent_references: Set[str]) -> bool:
    """Returns whether a component only groups other components, as "usr/bin/proxy" groups a program's modules."""
    return (
        item.get("type") in _GROUP_TYPES
        and item.get("bom-ref") in parent_references
        and not any(map(item.get, ("purl", "cpe", "version")))
    )


def _parse_component(item: Mapping[str, Any], system: tuple[str, str]) -> SbomComponent | None:
    """Parses a component, or returns None if it is not a package. `system` is the OS name and version."""
    purl = read_purl(item.get("purl", ""))
    if purl is None:
        # OpenWrt lists its kernel as an operating system.
        is_kernel = ":linux:linux_kernel" in item.get("cpe", "")
        if item.get("type") in _NON_PACKAGE_TYPES and not is_kernel:
            return None
        package = unidentified_package(item.get("group", ""), item.get("name", ""))
        component = SbomComponent(package, item.get("version", ""))
    else:
        component = SbomComponent(purl.package, purl.version or item.get("version", ""), architecture=purl.architecture)
        if purl.package.type in DISTRIBUTION_TYPES:
            source = _parse_source(item, purl, component.version)
            component = SbomComponent(
                *component[:2], *source, _distro_release(purl, *system), architecture=purl.architecture
            )
    if not component.package.name or not _is_within_name_limit(*component.package, component.source):
        return None
    return (
        component
        if _is_within_name_limit(component.version, component.source_version)
        else component._replace(version="")
    )


def _distro_release(purl: Purl, system_name: str, system_version: str) -> str:
    """Returns the distribution release from the package URL (syft), or else from the OS component (agents)."""
    distribution = purl.package.namespace
    if not purl.distro and distribution and matches_os_name(distribution, system_name):
        return parse_package_release(system_name, system_version, distribution)
    return purl.distro_release


def _is_within_name_limit(*texts: str) -> bool:
    return all(len(text.encode()) <= MAX_NAME_BYTES for text in texts)


def _parse_source(item: Mapping[str, Any], purl: Purl, version: str) -> tuple[str, str]:
    """Returns the name and version of a component's source package, or empty strings if unknown."""
    name, declared_version = "", ""
    properties = _properties(item)

    def get_property(key: str) -> str:
        return next(iter(properties.get(key, ())), "")

    if purl.is_source or "source" in item.get("tags", ()):
        name = purl.package.name
    elif purl.upstream:
        name, declared_version = _parse_upstream(purl, version)
    elif get_property(_AGENT_SOURCE_PROPERTIES[0]):
        name, declared_version = map(get_property, _AGENT_SOURCE_PROPERTIES)
    elif get_property(spdx.TRIVY_SOURCE + "Name"):
        name = get_property(spdx.TRIVY_SOURCE + "Name")
        parts = (get_property(spdx.TRIVY_SOURCE + "Version"), get_property(spdx.TRIVY_SOURCE + "Release"))
        declared_version = with_epoch("-".join(filter(None, parts)), get_property(spdx.TRIVY_SOURCE + "Epoch"))
    return name.lower(), (declared_version or version) if name else ""


def _parse_upstream(purl: Purl, version: str) -> tuple[str, str]:
    """Parses an `upstream` qualifier, such as "gcc-12@12.2.0-14", "openssl" or "dbus-1.12.20-8.el9.src.rpm"."""
    if purl.package.type != "rpm":
        name, _, source_version = purl.upstream.partition("@")
        return name, source_version
    parts = purl.upstream.removesuffix(".rpm").rpartition(".")[0].rsplit("-", 2)
    if len(parts) < 3:
        return purl.upstream, ""
    # The file name has no epoch, so use the binary package's epoch.
    epoch = version.partition(":")[0] if ":" in version else ""
    return parts[0], with_epoch(f"{parts[1]}-{parts[2]}", epoch)


def _with_default_sources(components: Iterable[SbomComponent], with_sources: set[str]) -> tuple[SbomComponent, ...]:
    """Defaults each missing source package to the package itself, because tools omit the source if it is the same."""
    return tuple(
        sorted(
            {
                component._replace(source=component.package.name, source_version=component.version)
                if not component.source and component.package.type in with_sources & DISTRIBUTION_TYPES
                else component
                for component in components
            }
        )
    )


def _composition_coverage(document: Mapping[str, Any], types: frozenset[str]) -> frozenset[str]:
    """Returns the package types covered according to document-level compositions, defaulting to `types`."""
    root = document.get("metadata", {}).get("component", {}).get("bom-ref")
    covered_types = types
    for composition in document.get("compositions", ()):
        parts = [composition.get(name, ()) for name in ("assemblies", "dependencies")]
        is_document_level = not any(parts) and not composition.get("vulnerabilities")
        if composition["aggregate"] == "complete":
            if is_document_level or root in parts[0]:
                covered_types = frozenset({ALL_TYPES})
        elif composition["aggregate"] != "not_specified" and (is_document_level or any(root in part for part in parts)):
            return frozenset()
    return covered_types


def _properties(item: Mapping[str, Any]) -> dict[str, list[str]]:
    """Returns the property values by name. A name may occur several times."""
    values: dict[str, list[str]] = {}
    for property_ in item.get("properties", ()):
        values.setdefault(property_.get("name", ""), []).append(property_.get("value", ""))
    return values


def read_sbom(data: bytes) -> Sbom:
    """Validates and parses an SBOM, which takes about 0.1 ms per component. Raises `BadDocument`."""
    reject_unsupported_format(data)
    document = read_json(data, max_bytes=MAX_SBOM_BYTES, max_values=MAX_VALUES)
    if isinstance(document, dict) and "spdxVersion" in document:
        items = _collect_components(spdx.parse_components(document))
        dependencies = spdx.parse_dependencies(document)
        return read_contents({"specVersion": spdx.SPEC_VERSION, "dependencies": dependencies}, items)
    if not isinstance(document, dict) or document.get("bomFormat") != "CycloneDX":
        raise BadDocument(
            "SBOM_FORMAT_UNKNOWN",
            'the document is neither CycloneDX nor SPDX 2.3: expected bomFormat "CycloneDX" or an spdxVersion field',
        )
    spec_version = document.get("specVersion")
    if not isinstance(spec_version, str) or spec_version not in SPEC_VERSIONS:
        raise BadDocument(
            "SBOM_VERSION_UNKNOWN",
            f"specVersion {quote_truncated(str(spec_version))} is not one of {', '.join(SPEC_VERSIONS)}",
        )
    _check_list_lengths(document)
    _validate(document, spec_version)
    return read_contents(document, _collect_components(_walk_components(document)))


def _walk_components(document: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    stack = list(document.get("components", ()))
    while stack:
        yield (item := stack.pop())
        stack.extend(item.get("components", ()))


def _collect_components(components: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    items = list(islice(components, MAX_COMPONENTS + 1))
    if len(items) > MAX_COMPONENTS:
        raise BadDocument("SBOM_TOO_LARGE", f"the document has more than {MAX_COMPONENTS} components")
    return items


def _check_list_lengths(document: dict[str, Any]) -> None:
    stack: list[Any] = [document]
    while stack:
        value = stack.pop()
        if len(value) > MAX_INNER_ITEMS:
            raise BadDocument("SBOM_TOO_LARGE", f"a list has more than {MAX_INNER_ITEMS} items")
        items = value.values() if isinstance(value, dict) else value
        stack.extend(item for item in items if isinstance(item, dict | list))


def _validate(document: dict[str, Any], spec_version: str) -> None:
    error = next(_validator(spec_version).iter_errors(document), None)
    if error is not None:
        path = "/".join(str(part) for part in error.absolute_path)
        message = str(error.message)[:200]
        raise BadDocument("SBOM_INVALID", f"schema violation at {path[:120] or 'the document root'}: {message}")


@functools.cache
def _validator(spec_version: str) -> Any:
    def unique_items(validator: Any, is_required: bool, items: Any, schema: Any) -> Iterator[Any]:
        if is_required and validator.is_type(items, "array"):
            seen = {json.dumps(item, sort_keys=True) for item in items}
            if len(seen) < len(items):
                yield ValidationError("the list contains duplicate items")

    strict = JsonStrictValidator(SchemaVersion.from_version(spec_version))._validator
    validator_class = extend(Draft7Validator, {"uniqueItems": unique_items})
    definitions = strict.schema["definitions"]
    any_licences = {"licenseChoice": {"type": definitions["licenseChoice"]["type"]}}
    return validator_class(strict.schema | {"definitions": definitions | any_licences}, registry=strict._registry)


#: The name of the SBOM blob in a node's inventory.
BLOB_NAME: Final = "sbom"


class SbomReference(NamedTuple):
    """A document's digest and an unverified list of its chunks."""

    digest: str
    chunks: tuple[str, ...]


class SbomClaim(NamedTuple):
    """The host SBOM that a node's inventory references."""

    reference: SbomReference
    observed_ms: int

    @property
    def digest(self) -> str:
        """The document's digest."""
        return self.reference.digest


def find_sbom_claim(inventory: observation_pb2.Inventory) -> SbomClaim | None:
    """Returns the SBOM that an inventory references, or None."""
    observed_ms = inventory.observe_time.ToMilliseconds() if inventory.HasField("observe_time") else 0
    for blob in inventory.blobs:
        if blob.name == BLOB_NAME:
            chunks = tuple(chunk.digest for chunk in blob.chunks) or (blob.digest,)
            return SbomClaim(SbomReference(blob.digest, chunks), observed_ms)
    return None


def verify_and_parse(content: bytes, digest: str) -> Sbom | str | None:
    """Returns the parsed SBOM, an error reason if it is invalid, or None if `content` does not match `digest`."""
    if sha256_digest(content) != digest:
        return None
    try:
        return read_sbom(content)
    except BadDocument as error:
        return error.reason
