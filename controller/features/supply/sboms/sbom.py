"""Validates and reads software bills of materials in CycloneDX JSON (ECMA-424), and with `spdx.py` those in SPDX.

A CycloneDX document is first validated against the strict schema of its version, from the CycloneDX project's own
library. There are three differences. The formats of texts and the licences are not checked, because nothing uses them,
and tools write licences that the schema forbids. Duplicate list items are found in linear instead of quadratic time.

Tools name a source package in different ways: by the purl qualifier `upstream` (syft), by properties (trivy, our
agents), or by a component of its own (cdxgen, debsbom). An SBOM states what it covers by our agents' property, or by a
composition about the whole. Without a statement, it covers the package types that it contains.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, NamedTuple

from controller.features.supply.sboms import spdx
from controller.features.supply.sboms.distributions import is_called, release_in
from controller.features.supply.sboms.purls import (
    DISTRIBUTION_TYPES,
    Package,
    Purl,
    read_purl,
    unidentified,
    with_epoch,
)
from controller.fleet.supply import content_rights
from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.documents import BadDocument, read_json
from souverix.v1 import observation_pb2

MEDIA_TYPE: Final = "application/vnd.cyclonedx+json"
MEDIA_TYPES: Final = (MEDIA_TYPE, spdx.MEDIA_TYPE)

#: Largest document.
MAX_SBOM_BYTES: Final = content_rights.MAX_SBOM_BYTES

#: Most values in one document: fifty for each component of the largest.
MAX_VALUES: Final = 1_000_000

#: Most components in one document. All packages in a distribution's archive are four times as many.
MAX_COMPONENTS: Final = 20_000

#: Most items of any list in a document. The root may depend on every component.
MAX_INNER_ITEMS: Final = MAX_COMPONENTS

#: CycloneDX versions that are in use, and for which the validator has a strict JSON schema.
SPEC_VERSIONS: Final = ("1.4", "1.5", "1.6", "1.7")

#: Longest name or version that is stored. Real components have no longer ones.
MAX_NAME_BYTES: Final = 256

#: Stands for all package types in the coverage of an SBOM.
EVERY_KIND: Final = "*"

#: Property in the SBOMs of our agents (`souverix/node/host/sbom.py`): a package type that is covered, with its source
#: packages.
COVERS: Final = "souverix:covers"
_OWN_SOURCE: Final = ("souverix:debian:source", "souverix:debian:source-version")

_TRIVY: Final = "aquasecurity:trivy:Src"

#: Component types that are not packages.
_NO_PACKAGES: Final = frozenset(
    {"cryptographic-asset", "data", "device", "file", "machine-learning-model", "operating-system"}
)


class Component(NamedTuple):
    """A component that queries can find: its package, and its version as text."""

    package: Package
    version: str
    #: Name and version of the source package. Empty: unknown.
    source: str = ""
    source_version: str = ""
    #: The release of the distribution whose package this is, such as "12". Empty: unknown, or it is of none.
    distro_release: str = ""


@dataclass(frozen=True, slots=True)
class Sbom:
    """The content of a valid document."""

    spec_version: str
    #: Sorted, without duplicates.
    components: tuple[Component, ...]
    #: Number of all components, including nested ones.
    component_count: int
    #: Number of components without a package URL or a version. Queries by version range do not find them.
    unidentified_count: int
    #: Components without a package URL (only a name) or without a version, sorted.
    doubtful: tuple[Component, ...] = ()
    #: Package types that the SBOM lists completely. `EVERY_KIND` stands for all.
    covers: frozenset[str] = frozenset()
    #: Package types for which the SBOM does not name source packages.
    without_sources: frozenset[str] = frozenset()

    @property
    def media_type(self) -> str:
        """The media type of the document."""
        return spdx.MEDIA_TYPE if self.spec_version == spdx.SPEC_VERSION else MEDIA_TYPE


def read_contents(document: Mapping[str, Any], items: Sequence[Mapping[str, Any]]) -> Sbom:
    """Reads a valid document. `items` are its components, including nested ones."""
    component_count = len(items)
    components: dict[Component, None] = {}
    doubtful: dict[Component, None] = {}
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
        # The component that the document describes is installed, too.
        items = [*items, root]
    for item in items:
        component = _component(item, system)
        if component is not None and component.version and component.package.type:
            components[component] = None
        else:
            unidentified_count += 1
            if component is not None:
                doubtful[component] = None
        if component is not None and component.source:
            with_sources.add(component.package.type)
    types = frozenset(each.package.type for each in (*components, *doubtful)) - {""}
    stated = _properties(document.get("metadata", {})).get(COVERS)
    if stated is not None:
        with_sources.update(stated)
    without_sources = (types & DISTRIBUTION_TYPES) - with_sources
    # If source packages are listed as components, a component without a named source may still have another one.
    purls = filter(None, (read_purl(item.get("purl", "")) for item in items))
    listed = {purl.package.type for purl in purls if purl.is_source}
    return Sbom(
        document.get("specVersion", ""),
        _sourced(components, with_sources - listed),
        component_count,
        unidentified_count,
        tuple(sorted(doubtful)),
        frozenset(stated) - {""} if stated is not None else _composed(document, types),
        without_sources,
    )


def _component(item: Mapping[str, Any], system: tuple[str, str]) -> Component | None:
    """Returns a component, or None if it names no package. `system` is name and version of the operating system."""
    purl = read_purl(item.get("purl", ""))
    if purl is None:
        if item.get("type") in _NO_PACKAGES:
            return None
        package = unidentified(item.get("group", ""), item.get("name", ""))
        component = Component(package, item.get("version", ""))
    else:
        component = Component(purl.package, purl.version or item.get("version", ""))
        if purl.package.type in DISTRIBUTION_TYPES:
            source = _source(item, purl, component.version)
            component = Component(*component[:2], *source, _distro_release(purl, *system))
    if not component.package.name or not _is_short(*component.package, component.source):
        return None
    return (
        component
        if _is_short(component.version, component.source_version)
        else component._replace(version="")
    )


def _distro_release(purl: Purl, system_name: str, system_version: str) -> str:
    """Returns the release that a package names, as with syft, or else that of its system, as with our agents."""
    distribution = purl.package.namespace
    if not purl.distro and distribution and is_called(distribution, system_name):
        return release_in(system_version, distribution)
    return purl.distro_release


def _is_short(*texts: str) -> bool:
    return all(len(text.encode()) <= MAX_NAME_BYTES for text in texts)


def _source(item: Mapping[str, Any], purl: Purl, version: str) -> tuple[str, str]:
    """Returns the name and version of a component's source package, as far as known."""
    name, declared_version = "", ""
    properties = _properties(item)

    def property_of(of: str) -> str:
        return next(iter(properties.get(of, ())), "")

    if purl.is_source or "source" in item.get("tags", ()):
        name = purl.package.name
    elif purl.upstream:
        name, declared_version = _upstream(purl, version)
    elif property_of(_OWN_SOURCE[0]):
        name, declared_version = map(property_of, _OWN_SOURCE)
    elif property_of(_TRIVY + "Name"):
        name = property_of(_TRIVY + "Name")
        parts = (property_of(_TRIVY + "Version"), property_of(_TRIVY + "Release"))
        declared_version = with_epoch("-".join(filter(None, parts)), property_of(_TRIVY + "Epoch"))
    return name.lower(), (declared_version or version) if name else ""


def _upstream(purl: Purl, version: str) -> tuple[str, str]:
    """Reads the qualifier `upstream`: "gcc-12@12.2.0-14", "openssl", or "dbus-1.12.20-8.el9.src.rpm"."""
    if purl.package.type != "rpm":
        name, _, source_version = purl.upstream.partition("@")
        return name, source_version
    parts = purl.upstream.removesuffix(".rpm").rpartition(".")[0].rsplit("-", 2)
    if len(parts) < 3:
        return purl.upstream, ""
    # The file name has no epoch. Packages from one source have the same epoch.
    epoch = version.partition(":")[0] if ":" in version else ""
    return parts[0], with_epoch(f"{parts[1]}-{parts[2]}", epoch)


def _sourced(components: Iterable[Component], with_sources: set[str]) -> tuple[Component, ...]:
    """Adds missing source packages. Tools name a source only if its name differs, so all others have their own name."""
    return tuple(
        sorted(
            {
                each._replace(source=each.package.name, source_version=each.version)
                if not each.source and each.package.type in with_sources & DISTRIBUTION_TYPES
                else each
                for each in components
            }
        )
    )


def _composed(document: Mapping[str, Any], types: frozenset[str]) -> frozenset[str]:
    """Returns the package types covered by the compositions about the whole document. Without any, `types`."""
    root = document.get("metadata", {}).get("component", {}).get("bom-ref")
    covers = types
    for composition in document.get("compositions", ()):
        parts = [composition.get(name, ()) for name in ("assemblies", "dependencies")]
        is_about_all = not any(parts) and not composition.get("vulnerabilities")
        if composition["aggregate"] == "complete":
            if is_about_all or root in parts[0]:
                covers = frozenset({EVERY_KIND})
        elif composition["aggregate"] != "not_specified" and (
            is_about_all or any(root in part for part in parts)
        ):
            return frozenset()
    return covers


def _properties(item: Mapping[str, Any]) -> dict[str, list[str]]:
    """Returns the property values by name. A name may occur several times."""
    values: dict[str, list[str]] = {}
    for each in item.get("properties", ()):
        values.setdefault(each.get("name", ""), []).append(each.get("value", ""))
    return values


def read_sbom(data: bytes) -> Sbom:
    """Validates and reads a document, in about 0.1 ms per component. Raises `BadDocument`."""
    document = read_json(data, max_bytes=MAX_SBOM_BYTES, max_values=MAX_VALUES)
    if isinstance(document, dict) and "spdxVersion" in document:
        items = spdx.components_in(document)
        return read_contents({"specVersion": spdx.SPEC_VERSION}, _limited(items))
    if not isinstance(document, dict) or document.get("bomFormat") != "CycloneDX":
        raise BadDocument(
            "SBOM_NO_CYCLONEDX",
            'neither CycloneDX nor SPDX 2.3: it has no bomFormat "CycloneDX", and no spdxVersion',
        )
    spec_version = document.get("specVersion")
    if not isinstance(spec_version, str) or spec_version not in SPEC_VERSIONS:
        raise BadDocument(
            "SBOM_VERSION_UNKNOWN",
            f"specVersion {str(spec_version)[:20]!r} is none of {', '.join(SPEC_VERSIONS)}",
        )
    _check_lists(document)
    _validate(document, spec_version)
    return read_contents(document, _limited(_components_in(document)))


def _components_in(document: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    rest = list(document.get("components", ()))
    while rest:
        yield (item := rest.pop())
        rest.extend(item.get("components", ()))


def _limited(components: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    items = list(islice(components, MAX_COMPONENTS + 1))
    if len(items) > MAX_COMPONENTS:
        raise BadDocument("SBOM_TOO_LARGE", f"more than {MAX_COMPONENTS} components")
    return items


def _check_lists(document: dict[str, Any]) -> None:
    rest: list[Any] = [document]
    while rest:
        value = rest.pop()
        if len(value) > MAX_INNER_ITEMS:
            raise BadDocument("SBOM_TOO_LARGE", f"a list holds more than {MAX_INNER_ITEMS} items")
        items = value.values() if isinstance(value, dict) else value
        rest.extend(item for item in items if isinstance(item, dict | list))


def _validate(document: dict[str, Any], spec_version: str) -> None:
    error = next(_validator(spec_version).iter_errors(document), None)
    if error is not None:
        path = "/".join(str(part) for part in error.absolute_path)
        message = str(error.message)[:200]
        raise BadDocument("SBOM_INVALID", f"not valid at {path[:120] or 'the top'}: {message}")


@functools.cache
def _validator(spec_version: str) -> Any:
    # Imported on first use, because validator and schemas would slow down every start.
    from cyclonedx.schema import SchemaVersion
    from cyclonedx.validation.json import JsonStrictValidator
    from jsonschema.exceptions import ValidationError
    from jsonschema.validators import Draft7Validator, extend

    def unique_items(validator: Any, is_required: bool, items: Any, schema: Any) -> Iterator[Any]:
        if is_required and validator.is_type(items, "array"):
            seen = {json.dumps(item, sort_keys=True) for item in items}
            if len(seen) < len(items):
                yield ValidationError("an item stands twice in the list")

    strict = JsonStrictValidator(SchemaVersion.from_version(spec_version))._validator
    kind = extend(Draft7Validator, {"uniqueItems": unique_items})
    definitions = strict.schema["definitions"]
    any_licences = {"licenseChoice": {"type": definitions["licenseChoice"]["type"]}}
    return kind(
        strict.schema | {"definitions": definitions | any_licences}, registry=strict._registry
    )


#: The name that agents give to the value.
VALUE_NAME: Final = "sbom"


class Reference(NamedTuple):
    """A document's digest, and the chunks that are claimed to form it. The claim may be wrong."""

    digest: str
    chunks: tuple[str, ...]


class SbomClaim(NamedTuple):
    """The SBOM that an inventory names."""

    reference: Reference
    observed_ms: int

    @property
    def digest(self) -> str:
        """The document's digest."""
        return self.reference.digest


def sbom_claim_in(inventory: observation_pb2.Inventory) -> SbomClaim | None:
    """Returns the SBOM that an inventory names, or None."""
    observed = inventory.observe_time.ToMilliseconds() if inventory.HasField("observe_time") else 0
    for value in inventory.blobs:
        if value.name == VALUE_NAME:
            chunks = tuple(chunk.digest for chunk in value.chunks) or (value.digest,)
            return SbomClaim(Reference(value.digest, chunks), observed)
    return None


def read_named(content: bytes, digest: str) -> Sbom | str | None:
    """Returns a document's contents, or the reason why it is invalid. Returns None if its digest differs."""
    if sha256_digest(content) != digest:
        return None
    try:
        return read_sbom(content)
    except BadDocument as error:
        return error.reason
