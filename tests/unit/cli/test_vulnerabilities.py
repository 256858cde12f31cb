"""CLI output for vulnerability queries, including incomplete results."""

import json
import time

import pytest

from souverix.client.vulnerabilities import is_vulnerability_id
from souverix.v1 import artifact_pb2, vex_pb2
from souverix.v1 import vulnerability_pb2 as api
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, ctl

CVE = "CVE-2099-0001"


def test_advisory_ids_are_distinguished_from_package_names() -> None:
    ids = "cve-2021-44228 ghsa-jfh8-c2jp-5v3q DLA-12-1 dsa-5417-1 RHSA-2024:1234 openSUSE-SU-2024:11-1 x_TEST-16"
    names = "log4j-core gcc-12 PyYAML libpcre2-8-0 java-17-openjdk XML-Parser pkg:pypi/cve-bin-tool"
    assert list(filter(is_vulnerability_id, f"{ids} {names}".split())) == ids.split()


async def test_empty_result_reports_coverage_gaps(serve: Serve, controller: ScriptedController) -> None:
    reply = api.ListNodeVulnerabilitiesResponse(coverage=api.AdvisoryCoverage(nodes=1))
    reply.coverage.gaps.add(reason="no feed for Go", nodes=1)
    reply.coverage.feeds.add(ecosystem="PyPI", stale=True)
    reply.coverage.feeds.add(ecosystem="npm", stale=True).content_time.FromSeconds(int(time.time() - 30.01 * 86400))
    controller.on(api.ListNodeVulnerabilitiesRequest, reply)
    result = await ctl("get", "vulnerabilities", "--node", "n1", "--server", await serve(controller))
    assert "unknown for 1 of 1 node: no feed for Go" in result.out
    assert "feeds: PyPI (individual records only), npm (30d old, stale)" in result.out


async def test_a_domain_without_nodes_does_not_look_clean(serve: Serve, controller: ScriptedController) -> None:
    controller.on(api.ListVulnerabilitiesRequest, api.ListVulnerabilitiesResponse())
    result = await ctl("get", "vulnerabilities", "--domain", "d", "--server", await serve(controller))
    assert "no nodes were checked" in result.out


async def test_id_missing_from_all_feeds_is_unknown(serve: Serve, controller: ScriptedController) -> None:
    counts = artifact_pb2.ExposureCounts(nodes=2, unknown_no_feed=2)
    controller.on(api.FindVulnerableNodesRequest, api.FindVulnerableNodesResponse(counts=counts))
    result = await ctl("get", "affected-nodes", CVE, "--server", await serve(controller))
    assert "0 of 2 nodes affected, 0 unaffected; unknown: 2 not covered by any feed" in result.out
    assert "create advisories" in result.err


async def test_exemption_for_an_unknown_id_prints_a_warning(serve: Serve, controller: ScriptedController) -> None:
    exemption = vex_pb2.Exemption(spec={"vulnerability": CVE}, not_in_feeds=True)
    controller.on(vex_pb2.CreateExemptionRequest, vex_pb2.CreateExemptionResponse(exemption=exemption))
    line = f"create exemption d/e --vulnerability {CVE} --reason unused --duration 1d"
    result = await ctl(*line.split(), "--server", await serve(controller))
    assert f"{CVE} is not in any feed on this controller" in result.err


async def test_information_repeated_on_each_page_is_printed_once(serve: Serve, controller: ScriptedController) -> None:
    pages = [api.FindVulnerableNodesResponse(next_page_token=token) for token in ("next", "")]
    for node, page in zip(("n1", "n2"), pages, strict=True):
        page.nodes.add(node=node)
        page.coverage.feeds.add(ecosystem="PyPI")
        page.vulnerabilities.add(id=CVE)
    controller.on(api.FindVulnerableNodesRequest, *pages)
    result = await ctl("get", "affected-nodes", CVE, "-o", "json", "--server", await serve(controller))
    reply = json.loads(result.out)
    assert len(reply["nodes"]) == 2
    assert len(reply["vulnerabilities"]) == len(reply["coverage"]["feeds"]) == 1


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("get vulnerabilities --node n1 --artifact d/a", "cannot be combined"),
        ("get vulnerabilities --artifact d/a -l site=quay", "cannot be combined"),
        (f"get affected-nodes {CVE} <2", "remove RANGE"),
        ("get affected-nodes openssl --suppressed", "--suppressed applies only to vulnerabilities"),
        ("who-runs openssl <3 --unknown", "souverixctl get affected-nodes openssl '<3' --unknown"),
        (f"describe vulnerability {CVE}", f"souverixctl get affected-nodes {CVE}"),
        (f"get vulnerabilities {CVE}", "souverixctl get affected-nodes ID"),
        ("get advisories", "souverixctl get feeds"),
        ("create advisories a.zip b.zip", "one file at a time"),
        ("create advisories https://osv.example.org/all.zip", "[[advisories.sources]]"),
        (f"who-runs {CVE}", f"souverixctl get affected-nodes {CVE}"),
    ],
)
async def test_no_query_argument_is_ignored(line: str, error: str) -> None:
    assert error in (await ctl(*line.split())).err


async def test_search_explains_unknown_nodes_although_no_feed_is_missing(
    serve: Serve, controller: ScriptedController
) -> None:
    reply = api.FindVulnerableNodesResponse(counts={"nodes": 1, "unknown_not_covered": 1})
    reply.vulnerabilities.add(id=CVE)
    reply.coverage.gaps.add(reason="the SBOM does not list all packages", nodes=1)
    controller.on(api.FindVulnerableNodesRequest, reply)
    result = await ctl("get", "affected-nodes", CVE, "--server", await serve(controller))
    assert "unknown: the SBOM does not list all packages" in result.out


@pytest.mark.parametrize("exposure", ["EXPOSURE_AFFECTED", "EXPOSURE_SUPPRESSED"])
async def test_partial_suppression_does_not_look_complete(
    serve: Serve, controller: ScriptedController, exposure: str
) -> None:
    reply = api.ListVulnerabilitiesResponse()
    reply.vulnerabilities.add(id=CVE, exposure=exposure).findings.add(
        exposure="EXPOSURE_SUPPRESSED", suppression={"source": "domains/d/exemptions/e", "reason": "not affected"}
    )
    controller.on(api.ListVulnerabilitiesRequest, reply)
    result = await ctl("get", "vulnerabilities", "--domain", "d", "--suppressed", "--server", await serve(controller))
    assert "not affected" in result.out
    assert ("some findings only: not affected" in result.out) == (exposure == "EXPOSURE_AFFECTED")
