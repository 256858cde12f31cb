"""The pages that find nodes by package or by vulnerability."""

from collections.abc import Mapping
from typing import Any

from souverix.client import ApiError, AsyncClient, StatusCode
from souverix.client.vulnerabilities import (
    count_unknown_nodes,
    explain_finding,
    format_finding_location,
    format_fixed_version,
    format_purl,
    is_vulnerability_id,
)
from souverix.console.lists import Columns, Listing, fetch_page
from souverix.console.pages.vulnerabilities import exposure_label
from souverix.console.view import PageView
from souverix.v1 import artifact_pb2, vulnerability_pb2

EXPOSURE_LABELS = {
    artifact_pb2.EXPOSURE_AFFECTED: "Affected",
    artifact_pb2.EXPOSURE_UNKNOWN_NO_SBOM: "No SBOM",
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ: "SBOM not yet processed by this controller",
    artifact_pb2.EXPOSURE_UNKNOWN_INVALID_SBOM: "Invalid SBOM",
    artifact_pb2.EXPOSURE_UNKNOWN_VERSION: "The package or its version cannot be compared",
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_COVERED: "SBOM does not cover this package type",
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_MEASURED: "Node has not measured its installed software",
    artifact_pb2.EXPOSURE_UNKNOWN_NO_FEED: "Missing advisory feed",
}

COLUMNS: Columns = {
    "Node": lambda row: row.node,
    "Domain": lambda row: row.domain,
    "Status": lambda row: EXPOSURE_LABELS.get(row.exposure, "Unknown"),
    "Location": lambda row: ", ".join(
        part.component or "host" for part in row.components if part.exposure == row.exposure
    ),
    "Packages": lambda row: " ".join(row.purls),
    "SBOM time": lambda row: row.sbom_time,
}


async def find_package(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Lists the nodes in a domain's subtree that run a package, or the nodes whose status is unknown."""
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
    values: dict[str, Any] = {"request": request, "nodes": None, "error": "", "package": format_purl}
    try:
        if request.purl:
            values["nodes"] = await _fetch_node_page(client, request, query)
    except ApiError as error:
        if error.code is not StatusCode.INVALID_ARGUMENT:
            raise
        values["error"] = error.message
    return PageView("software", "Software", values, request.domain)


async def show_vulnerability(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Shows a vulnerability and the affected nodes in a domain's subtree, or the nodes whose status is unknown."""
    shows_unknown = query.get("show") == "unknown"
    request = vulnerability_pb2.FindVulnerableNodesRequest(
        vulnerability=path["id"],
        domain=path["domain"],
        include_subtree=True,
        include_unknown=shows_unknown,
        exclude_affected=shows_unknown,
    )
    nodes = await _fetch_node_page(client, request, query)
    values = {
        "request": request,
        "nodes": nodes,
        "unknown": count_unknown_nodes(nodes.reply.counts),
        "package": format_purl,
        "format_location": format_finding_location,
        "format_fix": format_fixed_version,
        "exposure_label": exposure_label,
        "format_reason": explain_finding,
    }
    return PageView("vulnerability", request.vulnerability, values, request.domain)


async def _fetch_node_page(client: AsyncClient, request: Any, query: Mapping[str, str]) -> Listing:
    def total(reply: artifact_pb2.FindAffectedNodesResponse) -> int:
        return count_unknown_nodes(reply.counts) if request.include_unknown else reply.counts.affected

    return await fetch_page(client, request, query, COLUMNS, total=total)
