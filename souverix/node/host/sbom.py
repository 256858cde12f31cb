"""Builds the host's software bill of materials (SBOM) from its installed packages, as CycloneDX JSON (ECMA-424).

The document contains no node name or timestamp, so hosts with the same packages and kernel produce the same document,
which is sent and stored only once.
"""

import rfc8785
from packageurl import PackageURL

from souverix.node.host.packages import (
    Blob,
    CondaPackage,
    DebianPackage,
    Packages,
    PythonPackage,
    RpmPackage,
    split_into_chunks,
)
from souverix.trust.documents import Json
from souverix.v1 import observation_pb2

BLOB_NAME = "sbom"
MEDIA_TYPE = "application/vnd.cyclonedx+json"
SPEC_VERSION = "1.6"

MAX_SBOM_BYTES = 8 * 1024 * 1024
"""Maximum SBOM size that a controller accepts."""

SOURCE_PROPERTY = "souverix:debian:source"
"""Property for a Debian package's source package, set if the source name or version differs."""

SOURCE_VERSION_PROPERTY = "souverix:debian:source-version"
"""Property for the source package's version, set if it differs from the binary package's version."""

RUNNING_KERNEL_PROPERTY = "souverix:running-kernel"
"""Property for the output of `uname -rv`, which identifies the running kernel among the installed kernels."""

COVERS_PROPERTY = "souverix:covers"
"""Property for each package URL type that the document covers completely, or empty if there is none.

The document lists every installed package of that type, with its source. Coverage of Python and conda packages is never
complete, because only the agent's interpreter is scanned.
"""


def build_sbom_blob(packages: Packages, os: observation_pb2.OperatingSystem) -> Blob | None:
    """Encodes the SBOM as a blob. Returns None if it exceeds MAX_SBOM_BYTES."""
    components: dict[str, Json] = {}
    for component in (
        *(_debian_component(package, os) for package in packages.debian),
        *(_rpm_component(package, os) for package in packages.rpm),
        *map(_python_component, packages.python),
        *map(_conda_component, packages.conda),
    ):
        components.setdefault(str(component["bom-ref"]), component)
    properties: list[Json] = [
        {"name": COVERS_PROPERTY, "value": type_} for type_ in _list_covered_types(packages) or [""]
    ]
    if packages.running_kernel:
        properties.append({"name": RUNNING_KERNEL_PROPERTY, "value": packages.running_kernel})
    document: Json = {
        "bomFormat": "CycloneDX",
        "specVersion": SPEC_VERSION,
        "version": 1,
        "metadata": {"component": _host_component(os), "properties": properties},
        "components": list(components.values()),
    }
    content = rfc8785.dumps(document)
    return split_into_chunks(content, BLOB_NAME, MEDIA_TYPE) if len(content) <= MAX_SBOM_BYTES else None


def _list_covered_types(packages: Packages) -> list[str]:
    if packages.error:
        # A controller takes one complete list to rule out the packages of all other distributions.
        return []
    by_type = {"deb": packages.debian, "rpm": packages.rpm}
    return [type_ for type_, installed in by_type.items() if installed]


def _host_component(os: observation_pb2.OperatingSystem) -> Json:
    version: dict[str, Json] = {"version": os.version} if os.version else {}
    name = os.name or os.id or "unknown"
    return {"type": "operating-system", "bom-ref": "host", "name": name, **version}


def _debian_component(package: DebianPackage, os: observation_pb2.OperatingSystem) -> dict[str, Json]:
    qualifiers = {"arch": package.architecture} if package.architecture else {}
    purl = PackageURL("deb", os.id or None, package.name, package.version, qualifiers)
    component = _library_component(package, purl)
    if package.source:
        properties: list[Json] = [{"name": SOURCE_PROPERTY, "value": package.source}]
        if package.source_version:
            properties.append({"name": SOURCE_VERSION_PROPERTY, "value": package.source_version})
        component["properties"] = properties
    return component


def _rpm_component(package: RpmPackage, os: observation_pb2.OperatingSystem) -> dict[str, Json]:
    # PackageURL omits empty qualifiers.
    qualifiers = {"arch": package.architecture, "epoch": str(package.epoch or ""), "upstream": package.source_rpm}
    vendor = "redhat" if os.id in ("rhel", "rhcos") else os.id
    purl = PackageURL("rpm", vendor or None, package.name, package.version, qualifiers)
    return {**_library_component(package, purl), "version": package.full_version}


def _python_component(distribution: PythonPackage) -> dict[str, Json]:
    purl = PackageURL("pypi", None, distribution.name, distribution.version)
    return _library_component(distribution, purl)


def _conda_component(package: CondaPackage) -> dict[str, Json]:
    qualifiers = {"build": package.build, "channel": "conda-forge", "subdir": package.platform}
    return _library_component(package, PackageURL("conda", None, package.name, package.version, qualifiers))


def _library_component(
    package: DebianPackage | RpmPackage | PythonPackage | CondaPackage, purl: PackageURL
) -> dict[str, Json]:
    url, name, version = purl.to_string(), package.name, package.version
    return {"type": "library", "bom-ref": url, "name": name, "version": version, "purl": url}
