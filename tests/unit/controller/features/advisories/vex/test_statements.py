"""Tests which VEX statements apply to a finding, and which signers are trusted."""

import gzip
import json
from collections.abc import Iterator
from typing import Any

import pytest

from controller.features.advisories.vex.documents import MAX_CONTENT_BYTES, VexVerdict, verify_document
from controller.features.advisories.vex.products import HOST, Product, release_product
from controller.features.advisories.vex.suppressions import Suppressions, SuppressionSource
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.purls import Package
from controller.fleet.supply.trust import SupplyTrust, read_signer
from souverix.trust.evidence.envelopes import PAYLOAD_TYPE
from souverix.trust.evidence.release_statements import sign_envelope
from souverix.v1.vex_pb2 import VexDocumentSpec
from tests.support.builders.advisories import read_case
from tests.unit.controller.features.advisories.vex.signing import (
    CVE,
    DIGEST,
    LOGGER,
    OTHER_DIGEST,
    STRANGER,
    VENDOR,
    exemption_spec,
    gateway_artifact,
    openvex,
    signed_vex,
    vendor_signer,
)
from tests.unit.controller.features.supply.signers import DAY_MS, FactoryCa, der_chain, in_toto_statement

NOW_MS = 1_800_000_000_000
SOURCE = SuppressionSource("document", frozenset({"zone"}), "user:alice")
IMAGE = release_product(gateway_artifact(payload_uri=f"registry.example/team/gateway@{DIGEST}"))
NEXT_IMAGE = release_product(gateway_artifact(version="2", digest=OTHER_DIGEST))
JAR = SbomComponent(Package("maven", "org.example.logging", "logger-core"), "2.14.1")
DEB = SbomComponent(Package("deb", "ubuntu", "libcedar2"), "1:3.1-1", "cedar", "3.1-1", "22.04")
RPM = SbomComponent(Package("rpm", "redhat", "elm-libs"), "1:3.0.7-27.el9", "elm", "", "9.4")


def verdict_on(spec: bytes | VexDocumentSpec, now_ms: int = NOW_MS, **signer: Any) -> VexVerdict:
    trust = SupplyTrust("zone", (read_signer(vendor_signer(**signer)),), frozenset(), 0, "")
    return verify_document(signed_vex(spec) if isinstance(spec, bytes) else spec, trust, now_ms)


def suppresses(
    *documents: bytes | VexDocumentSpec, package: SbomComponent = JAR, product: Product = IMAGE, **signer: Any
) -> bool:
    verdicts = [(SOURCE, verdict_on(document, **signer)) for document in documents]
    assert all(verdict.status.signers for _, verdict in verdicts)
    ids = [CVE, "CVE-2099-0007", "GHSA-abcd"]
    return Suppressions(verdicts, (), NOW_MS).find("zone", ids, package, product) is not None


@pytest.mark.parametrize(
    ("package", "right", "wrong"),
    [
        (JAR, f"mirror.example/other@{DIGEST}", f"pkg:oci/gateway@{OTHER_DIGEST}"),
        (JAR, "pkg:oci/gateway?tag=1", "pkg:oci/gateway?tag=2"),
        (JAR, "pkg:oci/gateway?repository_url=registry.example/team", "pkg:oci/gateway?repository_url=a.example"),
        (JAR, "pkg:generic/gateway@1", "https://example.org/gateway"),
        (JAR, {"hashes": {"sha-256": "1A" * 32}}, {"@id": LOGGER, "hashes": {"sha-256": "2b" * 32}}),
        (JAR, {"identifiers": {"purl": LOGGER}}, {"@id": f"{LOGGER}@2.0", "identifiers": {"purl": LOGGER}}),
        (JAR, {"@id": DIGEST, "subcomponents": [LOGGER]}, {"@id": DIGEST, "subcomponents": ["logger"]}),
        (JAR, f"{LOGGER}@2.14.1", f"{LOGGER}@2.14.2"),
        (DEB, "pkg:deb/ubuntu/cedar@3.1-1?arch=source", "pkg:deb/ubuntu/cedar"),
        (DEB, "pkg:deb/ubuntu/libcedar2?distro=esm-apps/jammy", "pkg:deb/ubuntu/libcedar2?distro=noble"),
        (DEB, "pkg:deb/ubuntu/libcedar2", "pkg:deb/ubuntu/libcedar2?distro=unheard"),
        (RPM._replace(architecture="amd64"), f"{RPM.package.purl()}?arch=x86_64", f"{RPM.package.purl()}?arch=s390x"),
        (RPM, "pkg:rpm/redhat/elm-libs?arch=noarch", "pkg:rpm/redhat/elm-libs?arch=x86_64"),
        (RPM, "pkg:rpm/redhat/elm-libs@3.0.7-27.el9?epoch=1", "pkg:rpm/redhat/elm-libs?rpmmod=elm:4"),
    ],
)  # fmt: skip
def test_statement_applies_only_to_its_product_and_vulnerability(
    package: SbomComponent, right: Any, wrong: Any
) -> None:
    assert suppresses(openvex(right), package=package)
    assert not suppresses(openvex(wrong), package=package)


def test_statement_about_one_platform_does_not_affect_another() -> None:
    platforms = [{"digest": OTHER_DIGEST, "image_id": "arm"}, {"digest": "x", "image_id": "amd"}]
    spec, document = gateway_artifact(platforms=platforms), openvex(OTHER_DIGEST)
    assert [
        architecture
        for architecture in ("arm", "amd", "")
        if suppresses(document, product=release_product(spec, architecture))
    ] == ["arm"]


def test_statement_about_an_image_architecture_does_not_affect_another() -> None:
    names = ("arm64", "amd64")
    spec = gateway_artifact(platforms=[{"platform": {"architecture": name}, "image_id": name} for name in names])
    document = openvex("pkg:oci/gateway?arch=arm64")
    assert [name for name in names if suppresses(document, product=release_product(spec, name))] == ["arm64"]


def test_aliases_match_unless_the_statement_is_about_another_cve() -> None:
    aliases = ["https://example.org/ghsa-ABCD"]
    assert suppresses(openvex(DIGEST, vulnerability={"name": "X-1", "aliases": aliases}))
    assert not suppresses(openvex(DIGEST, vulnerability={"name": "CVE-1-2", "aliases": aliases}))


@pytest.mark.parametrize("status", ["affected", "under_investigation"])
@pytest.mark.parametrize(("zone", "is_suppressed"), [("+01:00", True), ("Z", False), ("-01:00", False)])
def test_latest_statement_across_documents_takes_precedence(status: str, zone: str, is_suppressed: bool) -> None:
    both = openvex(DIGEST), openvex(LOGGER, status=status, timestamp=f"2020-01-01T00:00:00{zone}")
    assert suppresses(*both) == suppresses(*both[::-1]) == is_suppressed


def test_correction_applies_even_if_its_product_match_is_uncertain() -> None:
    correction = openvex("pkg:deb/ubuntu/libcedar2?distro=unheard", status="affected")
    assert not suppresses(openvex(DIGEST), correction, package=DEB)


def test_future_dated_statement_does_not_apply_yet() -> None:
    document = openvex(DIGEST, timestamp="2090-01-01T00:00:00.123456789Z")
    verdict = verdict_on(document)
    assert not suppresses(document)
    assert verdict.status.postdated_count == 1
    assert verdict_on(document, verdict.expire_ms or 0).statements


def cyclonedx(**affects: Any) -> bytes:
    document = json.loads(read_case("cyclonedx-vex"))
    document["components"] = [{"bom-ref": "jar", "purl": LOGGER}]
    document["vulnerabilities"][0]["affects"] = [{"ref": "jar", **affects}]
    return json.dumps(document).encode()


def test_cyclonedx_statement_applies_to_component_versions_within_its_product() -> None:
    assert suppresses(cyclonedx())
    assert suppresses(cyclonedx(versions=[{"range": "vers:maven/>=2.14|<3"}]))
    assert not suppresses(cyclonedx(), product=NEXT_IMAGE)
    assert not suppresses(cyclonedx(), package=DEB)
    for versions in ({"range": "vers:maven/<2"}, {"range": "vers:"}, {"version": "2.14.1", "status": "affected"}):
        assert not suppresses(cyclonedx(versions=[versions]))
    assert verdict_on(cyclonedx(ref="urn:cdx:1/1#jar")).status.unidentified_count == 1


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("linux:9", "linux:8"),
        ("enterprise_linux", "openshift"),
        ("known_not_affected", "known_affected"),
        ('"product_version", "name": "elm-libs"', '"product_version", "name": "4.0"'),
        ('"product_version", "name": "elm-libs"', '"product_version_range", "name": "after 4"'),
    ],
)
def test_unrelated_csaf_document_suppresses_nothing(old: str, new: str) -> None:
    text = json.dumps(json.loads(read_case("csaf-vex")))
    assert suppresses(text.encode(), package=RPM, product=HOST)
    assert not suppresses(text.replace(old, new).encode(), package=RPM, product=HOST)


@pytest.mark.parametrize("document", [openvex(), openvex(LOGGER)], ids=["no product", "a package"])
def test_attestation_applies_to_its_subject(document: bytes) -> None:
    payload = in_toto_statement("https://openvex.dev/ns", json.loads(document), "1a" * 32)
    ours, theirs = (VexDocumentSpec(content=sign_envelope(PAYLOAD_TYPE, payload, key)) for key in (VENDOR, STRANGER))
    assert suppresses(ours)
    assert not suppresses(ours, product=NEXT_IMAGE)
    assert not verdict_on(theirs).statements


def test_signer_is_trusted_only_for_its_components() -> None:
    assert suppresses(openvex(LOGGER), components=["gate*"])
    assert not suppresses(openvex(LOGGER), components=["modem"])
    assert not suppresses(openvex(LOGGER), components=["gate*"], product=HOST)


def test_signer_is_trusted_until_its_certificate_expires() -> None:
    authority, end_ms = FactoryCa(now_ms=NOW_MS), NOW_MS + DAY_MS
    ours, theirs = signed_vex(openvex(DIGEST)), signed_vex(openvex(DIGEST), STRANGER)
    for spec in (ours, theirs):
        spec.certificates.extend(der_chain(authority.issue("v", VENDOR.public_key(), until_ms=end_ms)))
    root: Any = {"root_certificate_pem": authority.pem}
    assert suppresses(ours, **root)
    assert verdict_on(ours, **root).expire_ms == end_ms
    assert not verdict_on(ours, end_ms, **root).statements
    assert not verdict_on(theirs, **root).statements


UNUSABLE: dict[str, bytes | VexDocumentSpec] = {
    "not signed by any signer": VexDocumentSpec(
        content=openvex(LOGGER), signature=signed_vex(openvex(DIGEST)).signature
    ),
    "not signed; provide": VexDocumentSpec(content=openvex(DIGEST)),
    "is not one of": openvex(DIGEST, status="fine"),
    "is not a valid timestamp": openvex(DIGEST, timestamp="yesterday"),
    "no vulnerability statements": read_case("sbom-image"),
    "not OpenVEX": read_case("osv-withdrawn"),
    "draft": read_case("csaf-vex").replace(b"final", b"draft"),
    "corrupt": gzip.compress(openvex(DIGEST))[:-5],
    "bytes when decompressed; split": gzip.compress(b" " * (MAX_CONTENT_BYTES + 1)),
    "statements; split": openvex(*["a"] * 201, subcomponents=["b"] * 100),
}


@pytest.mark.parametrize("problem", UNUSABLE)
def test_unusable_document_reports_a_reason(problem: str) -> None:
    verdict = verdict_on(UNUSABLE[problem])
    assert problem in verdict.status.problem
    assert not verdict.statements


def mutations(value: Any) -> Iterator[Any]:
    yield from (None, 1, "", [[]], {})
    if isinstance(value, dict):
        yield from ({**value, key: mutation} for key in value for mutation in mutations(value[key]))
    elif isinstance(value, list):
        for at, item in enumerate(value):
            yield from ([*value[:at], mutation, *value[at + 1 :]] for mutation in mutations(item))


@pytest.mark.parametrize("name", ["openvex-subcomponent", "cyclonedx-vex", "csaf-vex"])
def test_invalid_value_never_widens_a_statement_to_other_software(name: str) -> None:
    for mutated in mutations(json.loads(read_case(name))):
        found = Suppressions([(SOURCE, verdict_on(json.dumps(mutated).encode()))])
        for package in (JAR, RPM._replace(distro_release="8")):
            assert found.find("zone", [CVE, "CVE-2099-0007"], package, HOST) is None, mutated


@pytest.mark.parametrize(
    ("fields", "covered"),
    [
        ({"vulnerability": CVE.lower()}, [JAR, DEB]),
        ({"vulnerability": "CVE-1-2"}, []),
        ({"component": "gateway"}, [JAR]),
        ({"hosts_only": True}, [DEB]),
        ({"purl": LOGGER}, [JAR]),
        ({"purl": f"{LOGGER}@2.0"}, []),
    ],
)
def test_exemption_applies_regardless_of_vex_statements(fields: Any, covered: Any) -> None:
    affected = verdict_on(openvex(DIGEST, status="affected"))
    found = Suppressions([(SOURCE, affected)], [(SOURCE, exemption_spec(**fields))])
    findings = ((JAR, IMAGE), (DEB, HOST))
    assert [finding[0] for finding in findings if found.find("zone", [CVE], *finding)] == covered


@pytest.mark.parametrize(
    ("statements", "is_suppressed"),
    [
        ("proxy", False),
        ("proxy shell", True),
        ("client shell", True),
        ("proxy@2 shell", False),
        ("proxy shell !shell", False),
        ("!shell proxy shell", True),
        ("!proxy client shell", False),
        ("proxy !logger-core shell", False),
        ("logger-core !shell", False),
    ],
)
def test_every_program_that_uses_a_library_must_be_unaffected(statements: str, is_suppressed: bool) -> None:
    """`statements` lists products from the oldest statement to the latest, and "!" marks an affected product."""
    proxy, shell, client = (
        SbomComponent(JAR.package._replace(name=name), "1") for name in ("proxy", "shell", "client")
    )
    dependents = {JAR: {client, shell}, client: {proxy, JAR}}
    documents = [
        openvex(
            LOGGER.replace("logger-core", name.lstrip("!")),
            subcomponents=[LOGGER],
            status="affected" if name.startswith("!") else "not_affected",
            timestamp=f"{year}-01-01T00:00:00Z",
        )
        for year, name in enumerate(statements.split(), 2020)
    ]
    suppressions = Suppressions([(SOURCE, verdict_on(document)) for document in documents], (), NOW_MS)
    assert (suppressions.find("zone", [CVE], JAR, IMAGE, dependents) is not None) == is_suppressed


def test_go_build_metadata_distinguishes_products() -> None:
    """github.com/rancher/vexhub at 04b98e7 has separate statements for v1.30.14+k3s1 and v1.30.14+k3s2."""
    document = openvex("pkg:golang/github.com/k3s-io/k3s@v1.30.14+k3s2")
    k3s = Package("golang", "github.com/k3s-io", "k3s")
    assert suppresses(document, package=SbomComponent(k3s, "v1.30.14+k3s2"))
    assert not suppresses(document, package=SbomComponent(k3s, "v1.30.14+k3s1"))


@pytest.mark.parametrize(
    ("version", "product"),
    [
        ("1", "pkg:oci/gateway?tag=1&repository_url=other.example/gateway"),
        (OTHER_DIGEST, f"pkg:oci/gateway@{OTHER_DIGEST}"),
    ],
)
def test_statement_about_another_image_does_not_apply_through_the_sbom_root(version: str, product: str) -> None:
    root = SbomComponent(Package("oci", "", "gateway"), version)
    suppressions = Suppressions([(SOURCE, verdict_on(openvex(product)))], (), NOW_MS)
    assert suppressions.find("zone", [CVE], JAR, IMAGE, {JAR: {root}}) is None
