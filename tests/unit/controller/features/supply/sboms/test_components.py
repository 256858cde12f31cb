"""Tests parsing of packages, source packages and coverage from SBOMs of different tools."""

from typing import Any

import pytest

from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.purls import Package
from controller.features.supply.sboms.sbom import ALL_TYPES, Sbom, read_contents

LIBSSL = Package("deb", "debian", "libssl3")


def item(purl: str, **more: Any) -> dict[str, Any]:
    return {"type": "library", "name": "x", "purl": purl, **more}


def contents(*items: dict[str, Any], **document: Any) -> Sbom:
    return read_contents({"components": list(items), **document}, items)


def properties(**values: str) -> list[dict[str, str]]:
    return [{"name": f"aquasecurity:trivy:{name}", "value": value} for name, value in values.items()]


@pytest.mark.parametrize(
    ("component", "source", "source_version"),
    [
        (item("pkg:deb/debian/libssl3@3.0-1?upstream=openssl"), "openssl", "3.0-1"),
        (item("pkg:deb/debian/libssl3@3.0-1%2Bb1?upstream=openssl%403.0-1"), "openssl", "3.0-1"),
        (
            item(
                "pkg:deb/debian/libssl3@3.0-1?epoch=1",
                properties=properties(SrcName="openssl", SrcVersion="3.0", SrcRelease="1", SrcEpoch="1"),
            ),
            "openssl",
            "1:3.0-1",
        ),
        (item("pkg:deb/debian/openssl@3.0-1?arch=source"), "openssl", "3.0-1"),
        (item("pkg:deb/debian/openssl@3.0-1?arch=amd64", tags=["source"]), "openssl", "3.0-1"),
        (
            item("pkg:rpm/redhat/dbus-libs@1.12.20-8.el9?epoch=1&upstream=dbus-1.12.20-8.el9.src.rpm"),
            "dbus",
            "1:1.12.20-8.el9",
        ),
        (item("pkg:apk/alpine/libcrypto3@3.1.4-r5?upstream=openssl"), "openssl", "3.1.4-r5"),
    ],
    ids=["syft", "syft, rebuilt", "trivy", "debsbom", "cdxgen", "syft, rpm", "syft, apk"],
)
def test_source_packages_are_parsed_from_each_tools_format(
    component: dict[str, Any], source: str, source_version: str
) -> None:
    found = contents(component)
    assert [component[2:4] for component in found.components] == [(source, source_version)]
    assert found.without_sources == frozenset()


def test_package_is_its_own_source_if_others_of_its_type_declare_one() -> None:
    package = item("pkg:deb/debian/libssl3@3?upstream=openssl")
    bash = item("pkg:deb/debian/bash@5")
    musl = item("pkg:apk/alpine/musl@1.2")
    found = contents(package, bash, musl)
    assert SbomComponent(Package("deb", "debian", "bash"), "5", "bash", "5") in found.components
    assert found.without_sources == {"apk"}


def test_listed_source_packages_do_not_make_binary_packages_their_own_source() -> None:
    found = contents(item("pkg:deb/debian/openssl@3?arch=source"), item("pkg:deb/debian/libssl3@3?arch=amd64"))
    assert SbomComponent(LIBSSL, "3", architecture="amd64") in found.components
    assert found.without_sources == frozenset()


def test_sbom_covers_its_listed_package_types_by_default() -> None:
    assert contents(item("pkg:npm/a@1"), item("pkg:pypi/b")).covers == {"npm", "pypi"}
    assert contents().covers == frozenset()


@pytest.mark.parametrize(
    ("composition", "covers"),
    [
        ({"aggregate": "complete"}, {ALL_TYPES}),
        ({"aggregate": "complete", "assemblies": ["root"]}, {ALL_TYPES}),
        ({"aggregate": "incomplete_third_party_only", "assemblies": ["root"]}, set()),
        ({"aggregate": "incomplete", "dependencies": ["root"]}, set()),
        ({"aggregate": "complete", "dependencies": ["root"]}, {"npm"}),
        ({"aggregate": "unknown"}, set()),
        ({"aggregate": "not_specified"}, {"npm"}),
        ({"aggregate": "complete", "assemblies": ["a"]}, {"npm"}),
    ],
    ids=str,
)
def test_document_level_compositions_determine_coverage(composition: dict[str, Any], covers: set[str]) -> None:
    metadata = {"component": {"type": "device", "name": "host", "bom-ref": "root"}}
    found = contents(item("pkg:npm/a@1"), metadata=metadata, compositions=[composition])
    assert found.covers == covers


def test_the_package_that_a_document_describes_is_one_of_its_components() -> None:
    root = {"type": "application", "name": "app", "purl": "pkg:npm/app@2"}
    found = contents(item("pkg:npm/a@1"), metadata={"component": root})
    assert [component.package.name for component in found.components] == ["a", "app"]


def test_missing_package_url_or_version_is_flagged_as_uncertain() -> None:
    nameless = {"type": "library", "group": "Org", "name": "Core", "version": "1"}
    file = {"type": "file", "name": "core.jar"}
    found = contents(nameless, file, item("pkg:npm/a"))
    assert found.incomplete == (
        SbomComponent(Package("", "org", "core"), "1"),
        SbomComponent(Package("npm", "", "a"), ""),
    )
    assert (found.components, found.unidentified_count) == ((), 3)
