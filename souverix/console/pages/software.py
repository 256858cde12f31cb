"""Which nodes run a package, such as one with a known weakness."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote

from souverix.client import AsyncClient, Refused, StatusCode
from souverix.console.lists import Columns, paged
from souverix.console.view import View
from souverix.v1 import artifact_pb2

ANSWERS = {
    artifact_pb2.EXPOSURE_AFFECTED: "Runs it",
    artifact_pb2.EXPOSURE_UNKNOWN_NO_SBOM: "There is no list of its packages",
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ: "Its list of packages was not read here yet",
    artifact_pb2.EXPOSURE_UNKNOWN_INVALID_SBOM: "Its list of packages is invalid",
    artifact_pb2.EXPOSURE_UNKNOWN_VERSION: "The package or its version cannot be compared",
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_COVERED: "Its list does not cover such packages",
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_MEASURED: "It has not measured what it runs",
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

    def total(reply: artifact_pb2.FindAffectedNodesResponse) -> int:
        counts = reply.counts
        unknown = counts.nodes - counts.affected - counts.not_affected
        return unknown if shows_unknown else counts.affected

    values: dict[str, Any] = {"asked": request, "nodes": None, "error": "", "package": _package}
    try:
        if request.purl:
            values["nodes"] = await paged(client, request, query, COLUMNS, total=total)
    except Refused as refused:
        if refused.code is not StatusCode.INVALID_ARGUMENT:
            raise
        values["error"] = refused.message
    return View("software", "Software", values, (request.domain,))


def _package(purl: str) -> str:
    """Returns the name and the version in a package URL."""
    return unquote(purl.partition("?")[0].partition("#")[0].rpartition("/")[2].replace("@", " "))
