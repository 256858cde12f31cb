"""Which nodes run a package, or have a vulnerability."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from souverix.client import AsyncClient, Refused, StatusCode
from souverix.client.vulnerabilities import (
    fix_of,
    is_vulnerability_id,
    package_in,
    place_of,
    unknown_in,
    why_of,
)
from souverix.console.lists import Columns, Listing, paged
from souverix.console.pages.vulnerabilities import state_of
from souverix.console.view import View
from souverix.v1 import artifact_pb2, vulnerability_pb2

ANSWERS = {
    artifact_pb2.EXPOSURE_AFFECTED: "Runs it",
    artifact_pb2.EXPOSURE_UNKNOWN_NO_SBOM: "There is no list of its packages",
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ: "Its list of packages was not read here yet",
    artifact_pb2.EXPOSURE_UNKNOWN_INVALID_SBOM: "Its list of packages is invalid",
    artifact_pb2.EXPOSURE_UNKNOWN_VERSION: "The package or its version cannot be compared",
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_COVERED: "Its list does not cover such packages",
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_MEASURED: "It has not measured what it runs",
    artifact_pb2.EXPOSURE_UNKNOWN_NO_FEED: "A feed is missing",
}

COLUMNS: Columns = {
    "Node": lambda each: each.node,
    "Domain": lambda each: each.domain,
    "Answer": lambda each: ANSWERS.get(each.exposure, "Unknown"),
    "In": lambda each: ", ".join(
        part.component or "the host" for part in each.components if part.exposure == each.exposure
    ),
    "Packages": lambda each: " ".join(each.purls),
    "Listed": lambda each: each.sbom_time,
}


async def find_package(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows which nodes of a domain and below run a package, or for which this is not known."""
    shows_unknown = query.get("show") == "unknown"
    request = artifact_pb2.FindAffectedNodesRequest(
        purl=query.get("purl", "").strip(),
        version_range=query.get("versions", "").strip(),
        domain=path["domain"],
        include_subtree=True,
        include_unknown=shows_unknown,
        exclude_affected=shows_unknown,
    )
    if is_vulnerability_id(request.purl):
        return await show_vulnerability(client, {**path, "id": request.purl}, query)
    values: dict[str, Any] = {"asked": request, "nodes": None, "error": "", "package": package_in}
    try:
        if request.purl:
            values["nodes"] = await _page(client, request, query)
    except Refused as refused:
        if refused.code is not StatusCode.INVALID_ARGUMENT:
            raise
        values["error"] = refused.message
    return View("software", "Software", values, (request.domain,))


async def show_vulnerability(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows a vulnerability, and which nodes of a domain and below have it, or for which this is not known."""
    shows_unknown = query.get("show") == "unknown"
    request = vulnerability_pb2.FindVulnerableNodesRequest(
        vulnerability=path["id"],
        domain=path["domain"],
        include_subtree=True,
        include_unknown=shows_unknown,
        exclude_affected=shows_unknown,
    )
    nodes = await _page(client, request, query)
    values = {
        "asked": request,
        "nodes": nodes,
        "unknown": unknown_in(nodes.reply.counts),
        "package": package_in,
        "place_of": place_of,
        "fix_of": fix_of,
        "state_of": state_of,
        "why_of": why_of,
    }
    return View("vulnerability", request.vulnerability, values, (request.domain,))


async def _page(client: AsyncClient, request: Any, query: Mapping[str, str]) -> Listing:
    def total(reply: artifact_pb2.FindAffectedNodesResponse) -> int:
        return unknown_in(reply.counts) if request.include_unknown else reply.counts.affected

    return await paged(client, request, query, COLUMNS, total=total)
