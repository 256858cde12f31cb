"""Tests that vulnerability queries over gRPC return either a correct result or unknown with a reason."""

import json
import sqlite3
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.features.advisories.matching.matcher import Matcher
from controller.scheduling.steady_clock import utc_now
from controller.telemetry import catalogue
from federation.events.aspects import INVENTORY
from federation.events.identifiers import Key
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, domain_pb2, observation_pb2, vex_pb2
from souverix.v1 import vulnerability_pb2 as pb
from tests.support.builders.advisories import CASES, osv_affected, osv_record, read_case
from tests.support.builders.feeds import import_feed
from tests.unit.controller.features.advisories.queries import (
    CVE,
    gaps_in,
    get_exposures,
    import_advisories,
    list_vulnerabilities,
    wait_for_complete_reply,
)
from tests.unit.controller.features.supply.artifact_steps import report_sbom
from tests.unit.controller.features.supply.sboms.sbom_steps import (
    FIXED,
    LOG4J,
    VULNERABLE,
    add_node,
    complete_sbom,
    declare_release,
    report_components,
    upload_sbom,
    web_state,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import run_controller_tree
from tests.unit.controller.rpc.neighbours import ADMIN, ALICE, OURS, serve_sibling_domains
from tests.unit.controller.rpc.neighbours import write_record as write
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

LOG4SHELL = osv_record(
    "GHSA-aaaa",
    osv_affected("Maven", "org.apache.logging.log4j:log4j-core", "introduced=2.0 fixed=2.15.0"),
    aliases=[CVE],
    database_specific={"severity": "CRITICAL"},
)
OLD_JAVA = complete_sbom(f"{LOG4J}@2.14.1")


async def test_each_case_has_the_expected_outcome(root: Controller) -> None:
    for host in ("debian-12", "ubuntu-22.04", "rhel-9", "almalinux-9"):
        await report_sbom(root, host.partition("-")[0], read_case(f"sbom-{host}"))
    await declare_release(root, "global", "1", sbom=await upload_sbom(root, read_case("sbom-image")))
    await report_sbom(root, "image", None)
    await report_components(root, "image", web_state("1"))
    await import_advisories(root, *(path.read_bytes() for path in CASES.glob("osv-*")))
    whole = await list_vulnerabilities(root)

    async def fixes(node: str) -> dict[str, set[str]]:
        request = pb.ListNodeVulnerabilitiesRequest(node=node)
        listed = (await root.stub.ListNodeVulnerabilities(request)).vulnerabilities
        return {v.id: {"?" if f.reason else f.fixed_version for f in v.findings} for v in listed}

    el9 = {"1:3.0.7-28.el9_4"}
    assert await fixes("debian") == {"CVE-2099-0002": {"5.0-2+deb12u1"}, "CVE-2099-0004": {""}}
    assert await fixes("ubuntu") == {"CVE-2099-0006": {"3.1-1ubuntu0.3"}}
    assert await fixes("rhel") == {"CVE-2099-0007": el9}
    assert await fixes("almalinux") == {"CVE-2099-0007": el9, "CVE-2099-0008": el9, "CVE-2099-0009": {"?"}}
    assert await fixes("image") == {
        "CVE-2099-0011": {"2.15.0"},
        "x_TEST-13": {"0.17.0"},
        "x_TEST-16": {"2.15.9"},
        "x_TEST-15": {"?"},
        "x_TEST-18": {"?"},
    }
    assert (whole.vulnerabilities[0].id, whole.vulnerabilities[0].score) == ("CVE-2099-0011", 10)
    assert whole.counts.undecided == 3
    assert set(await get_exposures(root, "cve-2099-0007")) == {"rhel", "almalinux"}
    assert set(await get_exposures(root, "CVE-2099-0008")) == {"almalinux"}
    assert set(await get_exposures(root, "X_test-11")) == {"image"}
    assert not await get_exposures(root, "CVE-2099-0001")

    paged, token = list[pb.Vulnerability](), ""
    while token or not paged:
        page = await list_vulnerabilities(root, page_size=4, page_token=token)
        paged, token = [*paged, *page.vulnerabilities], page.next_page_token
    assert paged == list(whole.vulnerabilities)
    unimportant = await list_vulnerabilities(root, severity="VULNERABILITY_SEVERITY_UNIMPORTANT")
    assert "CVE-2099-0004" in [vulnerability.id for vulnerability in unimportant.vulnerabilities]
    assert len(unimportant.vulnerabilities) == unimportant.counts.unimportant


async def test_inconclusive_match_is_reported_as_unknown(root: Controller) -> None:
    nameless = json.loads(FIXED)
    nameless["components"] = [{"type": "library", "name": "Log4j-core", "version": "2.14.1"}]
    debian = "pkg:deb/debian/bash@5?upstream=bash&distro=debian-"
    hosts = {
        "fixed": FIXED,
        "bookworm": complete_sbom(f"{debian}12"),
        "stretch": complete_sbom(f"{debian}9"),
        "arch": complete_sbom("pkg:alpm/arch/bash@5"),
        "python": complete_sbom("pkg:pypi/flask@1"),
        "partial": FIXED.replace(b'"complete"', b'"incomplete"'),
        "nameless": json.dumps(nameless).encode(),
        "invalid": b"{}",
        "silent": None,
    }
    for node, document in hosts.items():
        await report_sbom(root, node, document)
    nothing_known = dict.fromkeys(hosts, "UNKNOWN_NO_FEED")
    assert gaps_in(await list_vulnerabilities(root)) == {"this controller has no advisory feeds": 9}
    assert await get_exposures(root, include_unknown=True) == nothing_known

    await import_advisories(root, LOG4SHELL, osv_record("DSA-1", osv_affected("Debian:12", "zsh", "introduced=0")))
    await import_feed(root.stub, osv_record("PYSEC-1", osv_affected("PyPI", "django", "introduced=0")))
    assert await get_exposures(root, "CVE-2099-1", include_unknown=True) == nothing_known
    assert await get_exposures(root, include_unknown=True) == {
        **dict.fromkeys(("stretch", "arch", "python"), "UNKNOWN_NO_FEED"),
        "partial": "UNKNOWN_NOT_COVERED",
        "nameless": "UNKNOWN_VERSION",
        "invalid": "UNKNOWN_INVALID_SBOM",
        "silent": "UNKNOWN_NO_SBOM",
    }
    reply = await list_vulnerabilities(root)
    assert (reply.coverage.nodes, reply.coverage.unknown_nodes, len(gaps_in(reply))) == (9, 7, 7)
    assert {"no current advisories for Debian 9", "no complete feed for PyPI"} < gaps_in(reply).keys()
    assert [feed.HasField("content_time") for feed in reply.coverage.feeds] == [True, True, False]


async def test_results_reflect_changes_to_releases_reports_and_exemptions(root: Controller) -> None:
    await import_advisories(root, LOG4SHELL)
    for version, document in (("1", VULNERABLE), ("2", FIXED)):
        await declare_release(root, "global", version, sbom=await upload_sbom(root, document))
    for node, host in (("both", OLD_JAVA), ("container", FIXED), ("silent", None)):
        await report_sbom(root, node, host)
        await report_components(root, node, web_state("1"))
    (found,) = (await list_vulnerabilities(root)).vulnerabilities
    assert (found.id, list(found.aliases), found.affected_nodes) == (CVE, ["GHSA-aaaa"], 3)
    assert [(finding.component, finding.nodes) for finding in found.findings] == [("web", 3), ("", 1)]
    request = pb.FindVulnerableNodesRequest(vulnerability=CVE, page_size=1)
    request.page_token = (await root.stub.FindVulnerableNodes(request)).next_page_token
    (second,) = (await root.stub.FindVulnerableNodes(request)).nodes
    assert [(e.component, len(e.purls)) for e in second.components] == [("", 0), ("web", 1)]

    spec = vex_pb2.ExemptionSpec(vulnerability="GHSA-aaaa", reason="not used", component="web")
    spec.expire_time.FromDatetime(utc_now() + timedelta(days=1))
    await root.stub.CreateExemption(vex_pb2.CreateExemptionRequest(domain="global", exemption_id="e", spec=spec))
    (found,) = (await list_vulnerabilities(root)).vulnerabilities
    assert (found.affected_nodes, found.suppressed_nodes, found.finding_count) == (1, 2, 1)
    assert await get_exposures(root, include_suppressed=True) == {
        "both": "AFFECTED",
        "container": "SUPPRESSED",
        "silent": "UNKNOWN_NO_SBOM",
    }
    await report_sbom(root, "both", FIXED, 2)
    reply = await list_vulnerabilities(root)
    assert (len(reply.vulnerabilities), reply.counts) == (0, pb.VulnerabilityCounts(suppressed=1))
    await report_components(root, "both", web_state("2"))
    assert set(await get_exposures(root, include_suppressed=True)) == {"container", "silent"}


async def test_zone_serves_queries_for_unused_releases_and_after_an_offline_restart(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, zone = tree.add("global"), tree.add("zone", "global")
        await root.start()
        await declare_release(root, "global", "1", sbom=await upload_sbom(root, VULNERABLE))
        await declare_release(root, "global", "2")
        await zone.start()
        await until(lambda: len(list(zone.state.iter_subjects("global", "artifacts"))) == 2, "both")
        await until(zone.session_up, "the session")
        await import_advisories(zone, LOG4SHELL)

        async def of_release(version: str) -> Any:
            name = f"domains/global/artifacts/web-{version}"
            request = pb.ListArtifactVulnerabilitiesRequest(name=name)
            return await wait_for_complete_reply(zone.stub.ListArtifactVulnerabilities, request)

        (found,) = (await of_release("1")).vulnerabilities
        assert (found.findings[0].fixed_version, found.affected_nodes) == ("2.15.0", 0)
        assert gaps_in(await of_release("2")) == {"no SBOM": 0}
        await add_node(zone, "a")
        await report_components(zone, "a", web_state("2"))
        of_node = await wait_for_complete_reply(
            zone.stub.ListVulnerabilities, pb.ListVulnerabilitiesRequest(node_filter="id = a")
        )
        assert gaps_in(of_node) == {"no SBOM for web": 1, "no feed for Debian": 1}
        await report_components(zone, "a", web_state("1"))
        await root.stop()
        await zone.stop()
        await zone.start()
        assert await get_exposures(zone) == {"a": "AFFECTED"}


async def test_rpcs_are_served_during_matching_and_a_failed_pass_is_retried(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    await report_sbom(root, "a", OLD_JAVA)
    await import_advisories(root, osv_record("PYSEC-1", osv_affected("PyPI", "django", "introduced=0")))
    before = await list_vulnerabilities(root)

    def fail(*_: Any) -> None:
        raise sqlite3.OperationalError("disk I/O error")

    with monkeypatch.context() as patch:
        patch.setattr(Matcher, "update", fail)
        await import_advisories(root, LOG4SHELL)
        request = pb.FindVulnerableNodesRequest(vulnerability=CVE)
        reply = await root.stub.FindVulnerableNodes(request)
    assert reply.coverage.matching
    assert reply.coverage.feeds == before.coverage.feeds
    assert reply.counts == artifact_pb2.ExposureCounts(nodes=1, unknown_not_read=1)
    assert await get_exposures(root) == {"a": "AFFECTED"}


async def test_gauges_are_absent_without_a_feed_and_follow_a_withdrawal(root: Controller) -> None:
    def shown() -> dict[Any, float]:
        values = (value for read in root.host.gauge_readers for value in read())
        return {name[0]: n for metric, n, *name in values if metric is catalogue.VULNERABILITIES}

    await report_sbom(root, "a", OLD_JAVA)
    shown()
    await root.idle()
    assert not shown()
    await import_advisories(root, LOG4SHELL)
    await until(lambda: shown().get("critical") == 1, "the vulnerability")
    later = "2026-02-01T00:00:00Z"
    await import_feed(root.stub, osv_record("GHSA-aaaa", modified=later, withdrawn=later))
    await until(lambda: shown().get("critical") == 0, "the withdrawal")


async def test_user_cannot_see_vulnerabilities_of_another_domain(tmp_path: Path) -> None:
    async with serve_sibling_domains(tmp_path) as root:
        await root.stub.CreateDomain(
            domain_pb2.CreateDomainRequest(domain_id="other", spec={"parent": "global"}), **ADMIN
        )
        await root.create_node("hidden", "other")
        for domain, node, sbom in ((OURS, "own", FIXED), ("other", "hidden", OLD_JAVA)):
            await root.host.blobs.put(digest := sha256_digest(sbom), sbom, domain)
            blob = observation_pb2.BlobRef(name="sbom", digest=digest, size_bytes=len(sbom))
            inventory = observation_pb2.Inventory(blobs=[blob])
            await write(root, Key(domain, f"nodes/{node}", INVENTORY), inventory)
        await import_advisories(root, LOG4SHELL, **ADMIN)
        await root.idle()
        stub, everything = root.stub, pb.ListVulnerabilitiesRequest()
        assert (await wait_for_complete_reply(stub.ListVulnerabilities, everything, **ADMIN)).counts.critical == 1

        reply = await stub.ListVulnerabilities(everything, **ALICE)
        assert (reply.counts.critical, reply.coverage.nodes, gaps_in(reply)) == (0, 1, {})
        request = pb.FindVulnerableNodesRequest(vulnerability=CVE)
        found = await stub.FindVulnerableNodes(request, **ALICE)
        assert found.counts == artifact_pb2.ExposureCounts(nodes=1, not_affected=1)
        assert not found.vulnerabilities[0].findings
        hidden = pb.ListNodeVulnerabilitiesRequest(node="hidden")
        error = await expect_rpc_error(stub.ListNodeVulnerabilities(hidden, **ALICE))
        assert error.code is grpc.StatusCode.PERMISSION_DENIED


async def test_a_domain_without_nodes_has_no_vulnerabilities(root: Controller) -> None:
    await import_advisories(root, LOG4SHELL)
    assert not (await list_vulnerabilities(root)).vulnerabilities
    assert not await get_exposures(root, include_unknown=True)


async def test_unreadable_record_is_a_coverage_gap_and_does_not_affect_others(root: Controller) -> None:
    await report_sbom(root, "fixed", FIXED)
    await import_advisories(root, LOG4SHELL, b"{")
    assert gaps_in(await list_vulnerabilities(root)) == {"1 unreadable record in the Maven archive": 1}
    assert not await get_exposures(root, include_unknown=True)
    await import_advisories(root, LOG4SHELL)
    assert not gaps_in(await list_vulnerabilities(root))
