"""The vulnerability list for a domain or a single node."""

from collections.abc import Mapping
from typing import Any

from souverix.client import AsyncClient
from souverix.client.vulnerabilities import (
    COUNTS,
    format_affected_components,
    format_affected_packages,
    format_fixed_versions,
)
from souverix.console.display import enum_label
from souverix.console.lists import Columns, fetch_page
from souverix.console.view import PageView
from souverix.v1 import artifact_pb2, vulnerability_pb2

STATES = {artifact_pb2.EXPOSURE_AFFECTED: "affected", artifact_pb2.EXPOSURE_SUPPRESSED: "suppressed"}


def exposure_label(finding: vulnerability_pb2.Vulnerability | vulnerability_pb2.VulnerabilityFinding) -> str:
    """Returns the exposure label: "affected", "suppressed" or "undecided"."""
    return STATES.get(finding.exposure, "undecided")


COLUMNS: Columns = {
    "Vulnerability": lambda vulnerability: vulnerability.id,
    "Severity": lambda vulnerability: enum_label(vulnerability, "severity"),
    "Score": lambda vulnerability: vulnerability.score or None,
    "State": exposure_label,
    "Affected nodes": lambda vulnerability: vulnerability.affected_nodes,
    "Undecided nodes": lambda vulnerability: vulnerability.unknown_nodes,
    "Suppressed nodes": lambda vulnerability: vulnerability.suppressed_nodes,
    "Location": format_affected_components,
    "Packages": format_affected_packages,
    "Fixed in": format_fixed_versions,
    "Summary": lambda vulnerability: vulnerability.summary,
}


async def list_vulnerabilities(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Lists the vulnerabilities in a domain's subtree, or on the node given by `node`, most severe first."""
    domain, node = path["domain"], query.get("node", "")
    request: Any = vulnerability_pb2.ListVulnerabilitiesRequest(domain=domain, include_subtree=True)
    if node:
        request = vulnerability_pb2.ListNodeVulnerabilitiesRequest(node=node)
    request.include_suppressed = bool(query.get("show"))

    def total(reply: vulnerability_pb2.ListVulnerabilitiesResponse) -> int:
        hidden_count = 0 if request.include_suppressed else reply.counts.suppressed
        return int(sum(count for _, count in reply.counts.ListFields())) - hidden_count

    listing = await fetch_page(client, request, query, COLUMNS, total=total)
    values = {"domain": domain, "node": node, "listing": listing, "COUNTS": COUNTS}
    # Live updates are off, because every refresh would scan the whole fleet.
    return PageView("vulnerabilities", "Vulnerabilities", values, domain, is_live=False)
