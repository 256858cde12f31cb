"""Tests the effect of VEX documents and exemptions on vulnerability queries."""

import base64
import gzip
import json
import shlex
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.features import audit
from controller.features.advisories.feeds.live import LiveFeeds
from controller.features.advisories.vex import api
from controller.features.advisories.vex.live import DOCUMENT, EXEMPTION
from federation.events.aspects import INVENTORY
from federation.events.identifiers import Key
from souverix.console.resources.actions import build_resource_action
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, domain_pb2, node_pb2, observation_pb2, vex_pb2, vulnerability_pb2
from tests.support.builders import advisories
from tests.support.builders.advisories import CASES, read_case
from tests.support.builders.feeds import build_zip, import_feed
from tests.unit.cli.scripted import ctl
from tests.unit.controller.features.advisories.vex.signing import (
    CVE,
    DIGEST,
    LOGGER,
    OTHER_DIGEST,
    STRANGER,
    exemption_spec,
    gateway_artifact,
    openvex,
    signed_vex,
    vendor_signer,
)
from tests.unit.controller.features.supply.artifact_steps import create_artifact, verify_controller
from tests.unit.controller.features.supply.sboms.sbom_steps import (
    add_node,
    report_components,
    start_disconnected,
    transfer_bundle,
    upload_sbom,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import run_controller_tree
from tests.unit.controller.rpc.neighbours import ADMIN, ALICE, OURS, THEIRS, serve_sibling_domains, write_record
from tests.unit.controller.single_controllers import FEATURES, expect_rpc_error, serve_root
from tools.lab.waiting import until

pytestmark = pytest.mark.federation


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_root(tmp_path / "root", (*FEATURES, audit.install)) as controller:
        yield controller


async def add_host(controller: Controller, node: str, sbom: str = "image", domain: str = "") -> None:
    document, domain = read_case(f"sbom-{sbom}"), domain or controller.domain
    await controller.stub.CreateNode(node_pb2.CreateNodeRequest(domain=domain, node_id=node))
    await controller.host.blobs.put(digest := sha256_digest(document), document, domain)
    blob = observation_pb2.BlobRef(name="sbom", digest=digest, size_bytes=len(document))
    await write_record(controller, Key(domain, f"nodes/{node}", INVENTORY), observation_pb2.Inventory(blobs=[blob]))


async def learn(controller: Controller, advisory: str = "maven-three-entries") -> None:
    await controller.host.get(LiveFeeds).import_file(CASES / f"osv-{advisory}.json")


async def declare(controller: Controller, id_: str, spec: Any, domain: str = "global") -> Any:
    request = vex_pb2.CreateVexDocumentRequest(domain=domain, document_id=id_, spec=spec)
    return (await controller.stub.CreateVexDocument(request)).document


async def exempt(controller: Controller, spec: Any, domain: str = "global", **call: Any) -> None:
    request = vex_pb2.CreateExemptionRequest(domain=domain, exemption_id="e", spec=spec)
    await controller.stub.CreateExemption(request, **call)


async def wait_for_suppressed_nodes(controller: Controller, of: int = 1, cve: str = CVE) -> set[str]:
    """Waits until `of` nodes have the vulnerability, and returns those in which it is suppressed."""
    nodes = (await controller.stub.ListNodes(node_pb2.ListNodesRequest())).nodes

    async def exposures() -> Any:
        found: dict[str, int] = {}
        for node in nodes:
            request = vulnerability_pb2.ListNodeVulnerabilitiesRequest(node=node.id, include_suppressed=True)
            reply = await controller.stub.ListNodeVulnerabilities(request)
            found.update((node.id, e.exposure) for e in reply.vulnerabilities if e.id == cve)
        return len(found) == of and found

    found = await until(exposures, f"{of} nodes with {cve}")
    hidden = {node for node in found if found[node] == artifact_pb2.EXPOSURE_SUPPRESSED}
    affected = await controller.stub.FindVulnerableNodes(
        vulnerability_pb2.FindVulnerableNodesRequest(vulnerability=cve)
    )
    assert {node.node for node in affected.nodes} == found.keys() - hidden
    return hidden


async def check_case(root: Controller, name: str, expected: set[str], of: int, cve: str) -> None:
    await verify_controller(root, vendor_signer())
    assert "not signed by any signer" in (await declare(root, "other", signed_vex(read_case(name), STRANGER))).problem
    assert not await wait_for_suppressed_nodes(root, of, cve)

    document = await declare(root, "trusted", signed_vex(read_case(name)))
    assert await wait_for_suppressed_nodes(root, of, cve) == expected
    request = vulnerability_pb2.ListNodeVulnerabilitiesRequest(node=min(expected))
    assert not (await root.stub.ListNodeVulnerabilities(request)).vulnerabilities
    request.include_suppressed = True
    (listed,) = (await root.stub.ListNodeVulnerabilities(request)).vulnerabilities
    why = listed.findings[0].suppression
    assert (why.source, why.author) == (document.name, "vendor")
    assert why.reason.startswith("not affected: ")

    await root.stub.DeleteVexDocument(vex_pb2.DeleteVexDocumentRequest(name=document.name))
    assert not await wait_for_suppressed_nodes(root, of, cve)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("openvex-subcomponent", {"named"}),
        ("openvex-every-version", {"named", "newer"}),
        ("openvex-latest-counts", {"named"}),
        ("cyclonedx-vex", {"named"}),
    ],
)
async def test_image_cases_have_the_expected_outcomes(root: Controller, name: str, expected: set[str]) -> None:
    """Three releases and a host have the very same SBOM."""
    sbom = await upload_sbom(root, read_case("sbom-image"))
    for node, spec in {
        "named": gateway_artifact(sbom=sbom),
        "newer": gateway_artifact(sbom=sbom, version="2", digest=OTHER_DIGEST),
        "other": gateway_artifact(sbom=sbom, component="proxy", digest=sha256_digest(b"proxy")),
    }.items():
        await create_artifact(root, spec, node)
        await add_node(root, node)
        await report_components(
            root, node, node_pb2.ComponentState(name=spec.component, version=spec.version, digest=spec.digest)
        )
    await add_host(root, "host")
    await learn(root)
    await check_case(root, name, expected, 4, CVE)


@pytest.mark.parametrize(
    ("name", "advisory", "sbom", "cve"),
    [
        ("openvex-ubuntu-products", "ubuntu-purl-names-the-fix", "ubuntu-22.04", "CVE-2099-0006"),
        ("csaf-vex", "redhat-streams", "rhel-9", "CVE-2099-0007"),
    ],
)
async def test_host_cases_have_the_expected_outcomes(
    root: Controller, name: str, advisory: str, sbom: str, cve: str
) -> None:
    await add_host(root, "host", sbom)
    await learn(root, advisory)
    await check_case(root, name, {"host"}, 1, cve)


async def test_exemption_does_not_cover_other_cves_in_the_advisory(root: Controller) -> None:
    first, second = json.loads(read_case("osv-alma-related"))["related"]
    await add_host(root, "host", "almalinux-9")
    await learn(root, "alma-related")
    await exempt(root, exemption_spec(vulnerability=first))
    assert await wait_for_suppressed_nodes(root, cve=first)
    assert not await wait_for_suppressed_nodes(root, cve=second)


async def test_document_applies_while_its_signer_is_trusted_for_vex(root: Controller) -> None:
    await add_host(root, "host")
    await learn(root)
    await verify_controller(root, vendor_signer(uses=["SIGNER_USE_PAYLOAD", "SIGNER_USE_SBOM"]))
    assert "does not grant SIGNER_USE_VEX" in (await declare(root, "d", signed_vex(openvex(LOGGER)))).problem
    assert not await wait_for_suppressed_nodes(root)
    await verify_controller(root, vendor_signer())
    assert await wait_for_suppressed_nodes(root)
    await verify_controller(root)
    assert not await wait_for_suppressed_nodes(root)
    await verify_controller(root, vendor_signer(expire_time=exemption_spec(3600).expire_time))
    assert await wait_for_suppressed_nodes(root)
    root.clock.set_wall_clock(ahead_s=3600)
    assert not await wait_for_suppressed_nodes(root)
    (listed,) = (await root.stub.ListVexDocuments(vex_pb2.ListVexDocumentsRequest())).documents
    assert "has expired" in listed.problem
    root.clock.set_wall_clock(ahead_s=0)
    assert await wait_for_suppressed_nodes(root)


async def test_suppression_does_not_affect_ancestor_or_sibling_domains(root: Controller) -> None:
    for domain, parent in {"a": "global", "b": "global", "c": "global", "below": "a"}.items():
        await root.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id=domain, spec={"parent": parent}))
        await add_host(root, domain, domain=domain)
    await add_host(root, "top")
    await learn(root)
    policy = artifact_pb2.SupplyPolicy(name="domains/a/supply-policy", spec={"signers": [vendor_signer()]})
    await root.stub.UpdateSupplyPolicy(artifact_pb2.UpdateSupplyPolicyRequest(policy=policy))
    for domain in ("a", "c"):
        await declare(root, "d", signed_vex(openvex(LOGGER)), domain)
    await exempt(root, exemption_spec(), "b")
    assert await wait_for_suppressed_nodes(root, 5) == {"a", "below", "b"}
    await verify_controller(root, closed=True)
    assert await wait_for_suppressed_nodes(root, 5) == {"b"}


async def test_vex_and_exemptions_sync_by_bundle_and_exemptions_expire_offline(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, zone = await start_disconnected(tree)
        await add_host(zone, "host")
        await learn(zone)
        await verify_controller(root, vendor_signer())
        await declare(root, "first", signed_vex(openvex(LOGGER)))
        await transfer_bundle(root, zone)
        assert await wait_for_suppressed_nodes(zone)
        correction = openvex(LOGGER, status="affected", timestamp="2021-01-01T00:00:00Z")
        await declare(root, "correction", signed_vex(correction))
        await transfer_bundle(root, zone)
        assert not await wait_for_suppressed_nodes(zone)
        await exempt(root, exemption_spec(3600))
        await transfer_bundle(root, zone)
        await root.stop()
        await zone.stop()
        await zone.start()
        assert await wait_for_suppressed_nodes(zone)
        zone.clock.set_wall_clock(ahead_s=3600)
        assert not await wait_for_suppressed_nodes(zone)


async def test_zone_user_can_create_and_view_exemptions_only_in_that_zone(tmp_path: Path) -> None:
    async with serve_sibling_domains(tmp_path) as root:
        for domain in ("global", THEIRS):
            error = await expect_rpc_error(exempt(root, exemption_spec(), domain, **ALICE))
            assert error.code == grpc.StatusCode.PERMISSION_DENIED
        await exempt(root, exemption_spec(), THEIRS, **ADMIN)
        await exempt(root, exemption_spec(), OURS, **ALICE)
        reply = await root.stub.ListExemptions(vex_pb2.ListExemptionsRequest(), **ALICE)
        assert [exemption.domain for exemption in reply.exemptions] == [OURS]


async def test_invalid_declarations_are_rejected(root: Controller) -> None:
    for field, spec in (
        ("reason", exemption_spec(reason=" ")),
        ("expire_time", exemption_spec(0)),
        ("expire_time", exemption_spec(367 * 86_400)),
        ("vulnerability", exemption_spec(vulnerability="CVE-*")),
        ("purl", exemption_spec(purl="pkg:maven/logger-core")),
        ("hosts_only", exemption_spec(hosts_only=True, component="gateway")),
    ):
        assert f"spec.{field}" in (await expect_rpc_error(exempt(root, spec))).message
    for problem, content in (("not OpenVEX", b"{}"), ("split", openvex(DIGEST) + b" " * api.MAX_SPEC_BYTES)):
        assert problem in (await expect_rpc_error(declare(root, "d", signed_vex(content)))).message


async def test_documents_per_domain_are_limited(root: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api, "MAX_DOCUMENTS", 1)
    spec = signed_vex(openvex(DIGEST))
    first = await declare(root, "first", spec)
    assert "delete" in (await expect_rpc_error(declare(root, "second", spec))).message
    await root.stub.DeleteVexDocument(vex_pb2.DeleteVexDocumentRequest(name=first.name))
    await declare(root, "second", spec)


async def test_cli_manages_vex_documents_and_exemptions(root: Controller, tmp_path: Path) -> None:
    async def run(line: str) -> str:
        result = await ctl(*shlex.split(line), "--server", root.address)
        assert not result.exit_code, result.err
        return result.out + result.err

    spec = signed_vex(openvex(DIGEST, "a name") + b" " * api.MAX_SPEC_BYTES)
    (tmp_path / "vex").write_bytes(spec.content)
    (tmp_path / "sig").write_bytes(b'{"base64Signature":"%b"}' % base64.b64encode(spec.signature))
    assert "has no effect" in await run(f"create vex-document global/d {tmp_path}/vex --signature {tmp_path}/sig")
    await verify_controller(root, vendor_signer())
    assert "ignored 1 statement" in await run("get vex-documents")
    assert "vendor" in await run("describe vex-document global/d")
    await run(f"create exemption global/e --vulnerability {CVE} --reason off --duration 1d --hosts-only")
    await run("set exemption global/e --duration 30d")
    assert "hosts" in await run("get exemptions")
    await run("delete exemption global/e")
    assert CVE in await run("get audit --resource exemption/global/e")


def test_the_console_has_no_form_that_needs_a_file() -> None:
    assert build_resource_action("create-vex-document") is None
    assert build_resource_action("create-exemption") is not None


@pytest.mark.parametrize("sbom", ["trivy-cyclonedx", "trivy-spdx"])
async def test_statement_about_a_program_suppresses_only_its_libraries(root: Controller, sbom: str) -> None:
    """The statement has the form of .vex/trivy.openvex.json in github.com/aquasecurity/trivy at 1f2798d.

    The image contains terraform, built with Go 1.23.3, and gofmt, built with Go 1.26.8.
    """
    await verify_controller(root, vendor_signer())
    artifact = await create_artifact(root, gateway_artifact(sbom=await upload_sbom(root, read_case(sbom))), "image")
    entries = [
        advisories.osv_affected("Go", name, "introduced=0") for name in ("stdlib", "github.com/cloudflare/circl")
    ]
    await import_feed(root.stub, build_zip([advisories.osv_record(CVE, *entries)]))
    product = {"@id": "pkg:golang/github.com/hashicorp/terraform", "subcomponents": [{"@id": "pkg:golang/stdlib"}]}

    document = await declare(root, "terraform", signed_vex(openvex(product)))

    request = vulnerability_pb2.ListArtifactVulnerabilitiesRequest(name=artifact.name, include_suppressed=True)
    (listed,) = (await root.stub.ListArtifactVulnerabilities(request)).vulnerabilities
    assert {finding.purl: finding.HasField("suppression") for finding in listed.findings} == {
        "pkg:golang/stdlib@v1.23.3": True,
        "pkg:golang/stdlib@v1.26.8": False,
        "pkg:golang/github.com/cloudflare/circl@v1.4.0": False,
    }
    assert document.matches_findings


async def test_document_that_matches_no_finding_is_reported(root: Controller) -> None:
    async def list_documents_with(problem: str) -> set[str]:
        table = (await ctl("get", "vex-documents", "--server", root.address)).out
        return {row.split()[0] for row in table.splitlines() if problem in row}

    await root.declare("empty")
    await verify_controller(root, vendor_signer())
    await add_host(root, "host")
    await declare(root, "superseded", signed_vex(openvex(LOGGER)))
    await declare(root, "correction", signed_vex(openvex(LOGGER, status="affected")))
    await declare(root, "unrelated", signed_vex(openvex("pkg:golang/example.org/proxy")))
    await declare(root, "unused", signed_vex(openvex(LOGGER)), "empty")
    assert len(await list_documents_with("no matching finding so far")) == 4

    await learn(root)
    assert not await wait_for_suppressed_nodes(root)
    assert await list_documents_with("no statement matches") == {"global/unrelated", "empty/unused"}
    assert not await list_documents_with("so far")


async def test_large_vendor_document_is_accepted_and_replicated(tmp_path: Path) -> None:
    """The k3s document in github.com/rancher/vexhub at 04b98e7 has 2.3 MB, with one statement per CVE and release."""
    content = json.loads(openvex(LOGGER))
    content["statements"] += [
        {
            "vulnerability": {"name": f"CVE-2098-{number // 80}"},
            "products": [
                {
                    "@id": f"pkg:golang/github.com/k3s-io/k3s@v1.30.{number % 80}+k3s1",
                    "subcomponents": [{"@id": "pkg:golang/golang.org/x/net@v0.17.0"}],
                }
            ],
            "status": "not_affected",
            "impact_statement": sha256_digest(b"%d" % number)[:50],  # Limits the compression ratio.
        }
        for number in range(4000)
    ]
    spec = signed_vex(json.dumps(content, indent=6).encode())
    assert len(spec.content) > 2_500_000
    spec.content = gzip.compress(spec.content)
    assert len(spec.content) > api.MAX_SPEC_BYTES // 2
    async with run_controller_tree(tmp_path) as tree:
        root, zone = await start_disconnected(tree)
        await add_host(zone, "host")
        await learn(zone)
        await verify_controller(root, vendor_signer())
        assert (await declare(root, "k3s", spec)).statement_count == 4001
        await transfer_bundle(root, zone)
        assert await wait_for_suppressed_nodes(zone)


async def test_records_with_unknown_fields_suppress_nothing_but_still_end_suppressions(root: Controller) -> None:
    async def add_unknown_field(kind: Any, id_: str) -> None:
        key = Key("global", f"{kind.collection}/{id_}", kind.aspect)
        spec = key.require(root.state)
        spec.MergeFromString(b"\xf8\x7c\x01")  # Field 1999.
        await write_record(root, key, spec)

    await add_host(root, "host")
    await learn(root)
    await verify_controller(root, vendor_signer())
    await exempt(root, exemption_spec())
    assert await wait_for_suppressed_nodes(root)
    await add_unknown_field(EXEMPTION, "e")
    assert not await wait_for_suppressed_nodes(root)

    await declare(root, "newer", signed_vex(openvex(LOGGER)))
    await add_unknown_field(DOCUMENT, "newer")
    assert not await wait_for_suppressed_nodes(root)

    await declare(root, "known", signed_vex(openvex(LOGGER)))
    assert await wait_for_suppressed_nodes(root)
    await declare(root, "correction", signed_vex(openvex(LOGGER, status="affected")))
    await add_unknown_field(DOCUMENT, "correction")
    assert not await wait_for_suppressed_nodes(root)
