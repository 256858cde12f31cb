import json
from pathlib import Path
from typing import Any

import pytest
from cyclonedx.model.bom import Bom
from cyclonedx.model.component import Component as BomComponent
from cyclonedx.output.json import JsonV1Dot5, JsonV1Dot6
from packageurl import PackageURL

from controller.features.supply.sboms import sbom
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.dependencies import find_dependents
from controller.features.supply.sboms.purls import Package
from controller.features.supply.sboms.sbom import read_sbom
from souverix.cli.commands.supply.artifacts import MAX_FILE_BYTES, read_sbom_file
from souverix.client.errors import BadInput
from souverix.trust.evidence.documents import BadDocument
from tests.support.builders.advisories import read_case


def component(name: str, version: str = "1.0", **more: Any) -> dict[str, Any]:
    purl = f"pkg:deb/debian/{name}@{version}"
    return {"type": "library", "name": name, "version": version, "purl": purl, **more}


def document(*components: dict[str, Any], **more: Any) -> bytes:
    return json.dumps({"bomFormat": "CycloneDX", "specVersion": "1.6", "components": components, **more}).encode()


def reason(data: bytes) -> str:
    with pytest.raises(BadDocument) as exc_info:
        read_sbom(data)
    return exc_info.value.reason


@pytest.mark.parametrize(("writer", "version"), [(JsonV1Dot5, "1.5"), (JsonV1Dot6, "1.6")])
def test_documents_of_the_cyclonedx_library_are_read(writer: Any, version: str) -> None:
    bom = Bom()
    for name in ("requests", "urllib3"):
        purl = PackageURL("pypi", None, name, "2.0")
        bom.components.add(BomComponent(name=name, version="2.0", purl=purl, bom_ref=name))

    found = read_sbom(writer(bom).output_as_string().encode())

    assert found.spec_version == version
    assert found.components == (
        SbomComponent(Package("pypi", "", "requests"), "2.0"),
        SbomComponent(Package("pypi", "", "urllib3"), "2.0"),
    )


def test_nested_components_are_included_and_unidentified_ones_are_reported() -> None:
    inner = component("b")
    unnamed = {"type": "file", "name": "a.conf"}
    unversioned = {"type": "library", "name": "c", "purl": "pkg:deb/debian/c"}

    found = read_sbom(document(component("a", components=[inner]), unnamed, unversioned))

    assert [component.package.name for component in found.components] == ["a", "b"]
    assert (found.component_count, found.unidentified_count) == (4, 2)


def test_version_field_is_used_if_the_purl_has_no_version() -> None:
    found = read_sbom(document(component("a") | {"purl": "pkg:deb/debian/a", "version": "7"}))
    assert found.components[0].version == "7"


@pytest.mark.parametrize(
    "changes",
    [
        {"components": "many"},
        {"components": [7]},
        {"components": [{"name": "a"}]},
        {"components": [component("a") | {"type": "planet"}]},
        {"components": [component("a") | {"name": 5}]},
        {"components": [component("a") | {"unheard-of": 1}]},
        {"components": [component("a"), component("a")]},
        {"unheard-of": 1},
        {"version": "one"},
        {"metadata": []},
        {"dependencies": [{"dependsOn": []}]},
    ],
    ids=str,
)
def test_strict_schema_violations_are_rejected(changes: dict[str, Any]) -> None:
    assert reason(json.dumps(json.loads(document()) | changes).encode()) == "SBOM_INVALID"


def test_error_far_down_a_long_list_is_found() -> None:
    components = [component(f"c{number}") for number in range(100)]
    components[-1]["unheard-of"] = 1
    assert reason(document(*components)) == "SBOM_INVALID"


def test_unsupported_formats_and_versions_are_rejected() -> None:
    assert reason(b'{"spdxVersion": "SPDX-2.2"}') == "SBOM_VERSION_UNKNOWN"
    assert reason(b'{"@context": "https://spdx.org/rdf/3.0.1"}') == "SBOM_FORMAT_UNKNOWN"
    assert reason(b"[]") == "SBOM_FORMAT_UNKNOWN"
    assert reason(b'{"bomFormat": "CycloneDX", "specVersion": "9.9"}') == "SBOM_VERSION_UNKNOWN"
    assert reason(b'{"bomFormat": "CycloneDX", "specVersion": [1]}') == "SBOM_VERSION_UNKNOWN"


def test_component_and_item_counts_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    properties = [{"name": str(n), "value": "v"} for n in range(sbom.MAX_INNER_ITEMS + 1)]
    assert reason(document(component("a", properties=properties))) == "SBOM_TOO_LARGE"
    monkeypatch.setattr(sbom, "MAX_COMPONENTS", 10)
    assert reason(document(*(component(f"c{n}") for n in range(11)))) == "SBOM_TOO_LARGE"
    nested = component("a", components=[component(f"n{n}") for n in range(10)])
    assert reason(document(nested)) == "SBOM_TOO_LARGE"
    assert reason(spdx(*[{"name": "a"}] * 11)) == "SBOM_TOO_LARGE"


def test_root_that_depends_on_every_package_is_read() -> None:
    """distro2sbom describes an operating system this way."""
    packages = [component(f"c{n}", **{"bom-ref": f"c{n}"}) for n in range(712)]
    depends = [{"ref": "root", "dependsOn": [f"c{n}" for n in range(712)]}]
    assert read_sbom(document(*packages, dependencies=depends)).component_count == 712
    assert read_sbom(document(component("os", components=packages))).component_count == 713


def test_duplicate_item_is_reported_with_its_list() -> None:
    depends = [{"ref": "a", "dependsOn": ["b", "c", "b"]}]
    with pytest.raises(BadDocument, match="dependencies/0/dependsOn: the list contains duplicate items"):
        read_sbom(document(component("a"), dependencies=depends))


def test_string_formats_are_not_validated() -> None:
    """debsbom writes a maintainer's address this way."""
    supplier = {"name": "Example", "contact": [{"email": "https://example.org/team"}]}
    assert read_sbom(document(component("a", supplier=supplier), metadata={"timestamp": "today"}))


def test_byte_order_mark_is_skipped_and_xml_is_reported() -> None:
    assert read_sbom(b"\xef\xbb\xbf" + document(component("a"))).component_count == 1
    with pytest.raises(BadDocument, match="the document is XML"):
        read_sbom(b'<?xml version="1.0"?>\n<bom xmlns="http://cyclonedx.org/schema/bom/1.6"/>')


def test_overlong_names_count_as_unidentified() -> None:
    found = read_sbom(document(component("n" * 300)))
    assert (found.components, found.unidentified_count) == ((), 1)


@pytest.mark.parametrize("version", sbom.SPEC_VERSIONS)
def test_licences_are_not_checked(version: str) -> None:
    licences = [
        {"license": {"id": "MIT"}},
        {"expression": "Apache-2.0 OR ISC"},
        {"license": {"id": "Newer-Than-Our-List-1.0"}},
    ]
    assert read_sbom(document(component("a", licenses=licences), specVersion=version)).components


def spdx(*packages: Any) -> bytes:
    return json.dumps({"spdxVersion": "SPDX-2.3", "packages": packages}).encode()


def purls(*texts: Any) -> list[dict[str, Any]]:
    return [{"referenceType": "purl", "referenceLocator": text} for text in texts]


def test_spdx_packages_are_read_by_their_package_urls() -> None:
    cpe = {"referenceType": "cpe23Type", "referenceLocator": "cpe:2.3:a:x:a:1:*:*:*:*:*:*:*"}
    found = read_sbom(
        spdx(
            {"name": "a", "versionInfo": "1", "externalRefs": [cpe, *purls("pkg:npm/a", "pkg:gem/a@2")]},
            {"name": "b", "versionInfo": "NOASSERTION"},
            {"name": "c", "externalRefs": purls("pkg:deb/debian/c@3")},
            {"name": "debian", "versionInfo": "12.5", "primaryPackagePurpose": "OPERATING_SYSTEM"},
        )
    )
    assert found.components == (
        SbomComponent(Package("deb", "debian", "c"), "3", distro_release="12"),
        SbomComponent(Package("gem", "", "a"), "2"),
        SbomComponent(Package("npm", "", "a"), "1"),
    )
    assert found.incomplete == (SbomComponent(Package("", "", "b"), ""),)
    assert found.media_type == "application/spdx+json"
    assert found.covers == {"deb", "gem", "npm"}


@pytest.mark.parametrize(
    ("package", "place"),
    [
        (7, "packages:"),
        ({}, "packages/0/name"),
        ({"name": "a", "versionInfo": 1}, "packages/0/versionInfo"),
        ({"name": "a", "externalRefs": {}}, "packages/0/externalRefs"),
        ({"name": "a", "externalRefs": purls([])}, "packages/0/externalRefs/0/referenceLocator"),
    ],
    ids=str,
)
def test_malformed_spdx_is_rejected_with_the_error_location(package: Any, place: str) -> None:
    with pytest.raises(BadDocument, match=place):
        read_sbom(spdx(package))


def test_trivy_spdx_and_cyclonedx_have_the_same_contents() -> None:
    """In SPDX, trivy 0.67.2 and 0.70.0 name the source package only in `sourceInfo`."""
    from_spdx, from_cyclonedx = read_sbom(read_case("trivy-spdx")), read_sbom(read_case("trivy-cyclonedx"))
    for field in ("components", "incomplete", "covers", "without_sources", "dependents"):
        assert getattr(from_spdx, field) == getattr(from_cyclonedx, field), field
    sources = {entry.package.name: (entry.source, entry.source_version) for entry in from_spdx.components}
    assert sources["bsdutils"] == ("util-linux", "2.38.1-5+deb12u3")
    assert sources["zlib1g"] == ("zlib", "1:1.2.13.dfsg-1")
    assert [entry.package.name for entry in from_spdx.incomplete] == ["terraform"]


@pytest.mark.parametrize(
    ("header", "name"),
    [
        (b'{"@context":"https://spdx.org/rdf/3.0.1/spdx-context.jsonld","@graph":[', "SPDX 3 .*Yocto"),
        (b"\x28\xb5\x2f\xfd", "Yocto's SPDX 2.2"),
        (b"index.json".ljust(257, b"\0") + b"ustar\0", "tar archive"),
        (b"\x1f\x8b", "gzip"),
        (b"SPDXVersion: SPDX-2.3\n", "tag-value"),
    ],
    ids=["spdx3", "zstd", "tar", "gzip", "tag-value"],
)
def test_unsupported_format_is_named_regardless_of_size(header: bytes, name: str, tmp_path: Path) -> None:
    """The first header is from Yocto's core-image-minimal in github.com/savoirfairelinux/vulnscout at e6e85e3."""
    with pytest.raises(BadDocument, match=name):
        read_sbom(header + b"[" * 40)
    with (path := tmp_path / "sbom").open("wb") as file:
        file.write(header)
        file.truncate(MAX_FILE_BYTES + 1)
    with pytest.raises(BadInput, match=name):
        read_sbom_file(str(path))


@pytest.mark.parametrize(
    ("references", "edges", "expected"),
    [
        pytest.param("a b l", "a>l b>l", {"l": {"a", "b"}}, id="shared"),
        pytest.param("a b l1 l2", "a>l1 b>l2", {"l": {"a", "b"}}, id="one copy per program"),
        pytest.param("a l1 l2", "a>l1", {}, id="copy without a user"),
        pytest.param("a l", "a>l x>l", {}, id="unidentified user"),
        pytest.param("a l l", "a>l", {}, id="ambiguous reference"),
        pytest.param("a b c l", "a>l b>l b>c c>b", {"l": {"a", "b"}}, id="cycle without a user"),
    ],
)
def test_dependents_are_recorded_only_if_all_are_known(
    references: str, edges: str, expected: dict[str, set[str]]
) -> None:
    instances = [(reference, reference[0]) for reference in references.split()]
    assert find_dependents(instances, [(edge[0], edge[2:]) for edge in edges.split()]) == expected


@pytest.mark.parametrize(("kind", "count"), [("CONTAINS", 1), ("DEPENDS_ON", 0)])
def test_spdx_root_does_not_use_a_library_merely_by_containing_it(kind: str, count: int) -> None:
    """The root of a syft 1.44.0 document contains every package."""
    packages = [{"name": name, "SPDXID": name, "externalRefs": purls(f"pkg:npm/{name}@1")} for name in ("app", "lib")]
    relationships = [
        {"spdxElementId": first, "relationshipType": type_, "relatedSpdxElement": second}
        for first, type_, second in (
            ("document", "DESCRIBES", "root"),
            ("root", kind, "lib"),
            ("lib", "DEPENDENCY_OF", "app"),
        )
    ]
    content = json.loads(spdx(*packages)) | {"relationships": relationships}
    assert len(read_sbom(json.dumps(content).encode()).dependents) == count
