"""The vulnerabilities of a domain's nodes, or of one node."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from souverix.client import AsyncClient
from souverix.client.vulnerabilities import COUNTS, fixes_of, packages_of, places_of
from souverix.console.display import label
from souverix.console.lists import Columns, paged
from souverix.console.view import View
from souverix.v1 import artifact_pb2, vulnerability_pb2

STATES = {
    artifact_pb2.EXPOSURE_AFFECTED: "affected",
    artifact_pb2.EXPOSURE_SUPPRESSED: "suppressed",
}


def state_of(
    found: vulnerability_pb2.Vulnerability | vulnerability_pb2.VulnerabilityFinding,
) -> str:
    """Returns the exposure in one word."""
    return STATES.get(found.exposure, "undecided")


COLUMNS: Columns = {
    "Vulnerability": lambda each: each.id,
    "Severity": lambda each: label(each, "severity"),
    "Score": lambda each: each.score or None,
    "State": state_of,
    "Affected nodes": lambda each: each.affected_nodes,
    "Undecided nodes": lambda each: each.unknown_nodes,
    "Suppressed nodes": lambda each: each.suppressed_nodes,
    "In": places_of,
    "Packages": packages_of,
    "Fixed in": fixes_of,
    "Summary": lambda each: each.summary,
}


async def list_vulnerabilities(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the vulnerabilities in a domain and below, or those of the parameter `node`, the worst first."""
    domain, node = path["domain"], query.get("node", "")
    request: Any = vulnerability_pb2.ListVulnerabilitiesRequest(domain=domain, include_subtree=True)
    if node:
        request = vulnerability_pb2.ListNodeVulnerabilitiesRequest(node=node)
    request.include_suppressed = bool(query.get("show"))

    def total(reply: vulnerability_pb2.ListVulnerabilitiesResponse) -> int:
        hidden = 0 if request.include_suppressed else reply.counts.suppressed
        return int(sum(count for _, count in reply.counts.ListFields())) - hidden

    found = await paged(client, request, query, COLUMNS, total=total)
    values = {"domain": domain, "node": node, "found": found, "COUNTS": COUNTS}
    # Not live: an open page would have a large fleet surveyed again and again.
    return View("vulnerabilities", "Vulnerabilities", values, (domain,), is_live=False)
