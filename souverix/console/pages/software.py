"""Which nodes run a package, such as one with a known weakness."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from souverix.client import AsyncClient
from souverix.console.view import View
from souverix.v1 import artifact_pb2

#: Nodes on a page.
PAGE_SIZE = 100


async def find_package(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows which nodes of a domain and below run a package, and for which this is not known."""
    domain, purl, versions = path["domain"], query.get("purl", ""), query.get("versions", "")
    values: dict[str, Any] = {"domain": domain, "purl": purl, "versions": versions, "reply": None}
    if purl:
        request = artifact_pb2.FindAffectedNodesRequest(
            purl=purl,
            version_range=versions,
            domain=domain,
            include_subtree=True,
            include_unknown=True,
            page_size=PAGE_SIZE,
            page_token=query.get("page", ""),
        )
        values["reply"] = await client.call(request)
    return View("software", "Software", values, (domain,))
