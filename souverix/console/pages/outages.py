"""The times in which a domain was apart from its parent, and what both sides decided alone during one."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from souverix.client import AsyncClient
from souverix.console.forms.action import denial_reason
from souverix.console.lists import Columns, paged, sliced
from souverix.console.pages import audit
from souverix.console.view import View
from souverix.v1 import domain_pb2, outage_pb2

COLUMNS: Columns = {
    "Start": lambda outage: outage.start_time,
    "End": lambda outage: outage.end_time,
    "Planned": lambda outage: "yes" if outage.planned else "no",
    "Controller": lambda outage: outage.controller,
    "Parent": lambda outage: outage.parent_controller,
}

SITE_COLUMNS: Columns = {
    "Domain": lambda domain: domain.id,
    "Parent": lambda domain: domain.authority.record.parent,
    "Not heard since": lambda domain: domain.unreachable_since_time,
}


async def show_outages(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the report of the last outage that began `by` a second since the epoch, and leads to all others."""
    domain, by = path["domain"], query.get("by", "")
    name = f"domains/{domain}"
    outages, below, denied = await asyncio.gather(
        paged(client, outage_pb2.ListOutagesRequest(name=name), query, COLUMNS, key="outages"),
        client.fetch_all(domain_pb2.ListDomainsRequest(domain=domain, include_subtree=True)),
        denial_reason(client, "OutageService/ExplainOutage", domain),
    )
    decisions = None
    if outages.rows and not denied:
        decisions = await paged(
            client,
            outage_pb2.ExplainOutageRequest(name=name, time={"seconds": int(by)} if by else None),
            query,
            audit.COLUMNS,
            rows=lambda reply: [each.entry for each in reply.decisions],
        )
    sites = sorted(
        (each for each in below.domains if each.id != domain and each.authority.record.controller),
        key=lambda each: not each.unreachable_since_time.seconds,
    )
    values = {
        "domain": domain,
        "by": by,
        "outages": outages,
        "decisions": decisions,
        "sites": sliced(sites, query, SITE_COLUMNS, key="sites"),
    }
    # The controller reads old entries from its log, so it is not asked again every second.
    return View("outages", "While you were apart", values, (domain,), is_live=False)
