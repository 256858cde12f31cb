"""The host's software bill of materials: its installed packages, as CycloneDX JSON (ECMA-424).

The document contains neither the node's name nor a time. So hosts with the same packages have the same document, and it
is sent and stored once.
"""

from __future__ import annotations

import rfc8785
from packageurl import PackageURL

from souverix.node.host.packages import (
    Blob,
    CondaPackage,
    DebianPackage,
    Packages,
    PythonPackage,
    split_into_chunks,
)
from souverix.trust.documents import Json
from souverix.v1 import observation_pb2

VALUE_NAME = "sbom"
MEDIA_TYPE = "application/vnd.cyclonedx+json"
SPEC_VERSION = "1.6"

MAX_SBOM_BYTES = 8 * 1024 * 1024
"""Largest document that a controller reads."""

SOURCE_PROPERTY = "souverix:debian:source"
"""Property with the source package of a Debian package, if its name or version differs."""

SOURCE_VERSION_PROPERTY = "souverix:debian:source-version"
"""Property with the version of the source package, if it differs from the package's own."""

COVERS_PROPERTY = "souverix:covers"
"""Property with the type of package URLs for which the document is complete.

It then lists all installed packages of this type, with their sources. Empty: it is complete for no type. Python
distributions and conda packages are never complete: only those of the agent's interpreter are read.
"""


def sbom_value(packages: Packages, os: observation_pb2.OperatingSystem) -> Blob | None:
    """The SBOM as a blob. None if it exceeds MAX_SBOM_BYTES."""
    components: dict[str, Json] = {}
    for component in (
        *(_debian(each, os) for each in packages.debian),
        *map(_python, packages.python),
        *map(_conda, packages.conda),
    ):
        components.setdefault(str(component["bom-ref"]), component)
    document: Json = {
        "bomFormat": "CycloneDX",
        "specVersion": SPEC_VERSION,
        "version": 1,
        "metadata": {
            "component": _host(os),
            "properties": [{"name": COVERS_PROPERTY, "value": "deb" if packages.debian else ""}],
        },
        "components": list(components.values()),
    }
    content = rfc8785.dumps(document)
    return (
        split_into_chunks(content, VALUE_NAME, MEDIA_TYPE)
        if len(content) <= MAX_SBOM_BYTES
        else None
    )


def _host(os: observation_pb2.OperatingSystem) -> Json:
    version: dict[str, Json] = {"version": os.version} if os.version else {}
    name = os.name or os.id or "unknown"
    return {"type": "operating-system", "bom-ref": "host", "name": name, **version}


def _debian(package: DebianPackage, os: observation_pb2.OperatingSystem) -> dict[str, Json]:
    qualifiers = {"arch": package.architecture} if package.architecture else {}
    purl = PackageURL("deb", os.id or None, package.name, package.version, qualifiers)
    component = _component(package, purl)
    if package.source:
        properties: list[Json] = [{"name": SOURCE_PROPERTY, "value": package.source}]
        if package.source_version:
            properties.append({"name": SOURCE_VERSION_PROPERTY, "value": package.source_version})
        component["properties"] = properties
    return component


def _python(distribution: PythonPackage) -> dict[str, Json]:
    purl = PackageURL("pypi", None, distribution.name, distribution.version)
    return _component(distribution, purl)


def _conda(package: CondaPackage) -> dict[str, Json]:
    qualifiers = {"build": package.build, "channel": "conda-forge", "subdir": package.platform}
    return _component(package, PackageURL("conda", None, package.name, package.version, qualifiers))


def _component(
    package: DebianPackage | PythonPackage | CondaPackage, purl: PackageURL
) -> dict[str, Json]:
    url, name, version = purl.to_string(), package.name, package.version
    return {"type": "library", "bom-ref": url, "name": name, "version": version, "purl": url}
