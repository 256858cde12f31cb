import json
from typing import Any

import pytest
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

from souverix.node.host import sbom
from souverix.node.host.linux_host import LinuxHost
from souverix.node.host.packages import Blob, DebianPackage, Packages, PythonPackage
from souverix.node.host.sbom import build_sbom_blob
from souverix.v1 import observation_pb2

DEBIAN = observation_pb2.OperatingSystem(id="debian", name="Debian GNU/Linux", version="12 (bookworm)")


def content_of(value: Blob | None) -> str:
    assert value is not None
    chunks = [chunk.digest for chunk in value.reference.chunks] or [value.reference.digest]
    return b"".join(value.chunks[digest] for digest in chunks).decode()


def document_of(value: Blob | None) -> Any:
    return json.loads(content_of(value))


def test_packages_are_components_with_package_urls() -> None:
    packages = Packages(
        (DebianPackage("libssl3", "amd64", "3.0.11-1~deb12u2", "openssl"),), (PythonPackage("Foo_Bar", "1.0"),)
    )

    document = document_of(build_sbom_blob(packages, DEBIAN))

    libssl, foo = document["components"]
    assert libssl["purl"] == "pkg:deb/debian/libssl3@3.0.11-1~deb12u2?arch=amd64"
    assert libssl["properties"] == [{"name": "souverix:debian:source", "value": "openssl"}]
    assert foo["purl"] == "pkg:pypi/foo-bar@1.0"
    assert document["metadata"]["component"]["name"] == "Debian GNU/Linux"


def test_sbom_declares_the_package_types_that_it_covers() -> None:
    def covers(*packages: DebianPackage) -> Any:
        found = Packages(packages, (PythonPackage("x", "1"),))
        return document_of(build_sbom_blob(found, DEBIAN))["metadata"]["properties"]

    assert covers(DebianPackage("bash", "amd64", "5")) == [{"name": "souverix:covers", "value": "deb"}]
    assert covers() == [{"name": "souverix:covers", "value": ""}]


def test_unknown_distribution_is_omitted() -> None:
    packages = Packages((DebianPackage("bash", "amd64", "5"),))
    document = document_of(build_sbom_blob(packages, observation_pb2.OperatingSystem()))
    assert document["components"][0]["purl"] == "pkg:deb/bash@5?arch=amd64"


def test_source_package_version_is_included_if_different() -> None:
    rebuilt = DebianPackage("libssl3", "amd64", "3.0.11-1+b1", "openssl", "3.0.11-1")
    (component,) = document_of(build_sbom_blob(Packages((rebuilt,)), DEBIAN))["components"]
    assert component["properties"] == [
        {"name": "souverix:debian:source", "value": "openssl"},
        {"name": "souverix:debian:source-version", "value": "3.0.11-1"},
    ]


def test_sbom_of_this_host_is_strictly_valid() -> None:
    host = LinuxHost()
    value = build_sbom_blob(host.packages(), host.inventory().os)
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(content_of(value)) is None
    assert value is not None
    assert (value.reference.name, value.reference.media_type) == ("sbom", "application/vnd.cyclonedx+json")


def test_hosts_with_the_same_packages_have_the_same_document() -> None:
    packages = Packages((DebianPackage("bash", "amd64", "5.2"),))
    one, other = build_sbom_blob(packages, DEBIAN), build_sbom_blob(packages, DEBIAN)
    assert one == other


def test_python_packages_with_equivalent_names_are_deduplicated() -> None:
    packages = Packages((), (PythonPackage("Foo.Bar", "1"), PythonPackage("foo-bar", "1")))
    refs = [c["bom-ref"] for c in document_of(build_sbom_blob(packages, DEBIAN))["components"]]
    assert len(refs) == len(set(refs))


def test_oversized_sbom_is_omitted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sbom, "MAX_SBOM_BYTES", 10)
    assert build_sbom_blob(Packages((DebianPackage("bash", "amd64", "5"),)), DEBIAN) is None
