"""The outages page: when a domain was disconnected from its parent, and what each side changed in the meantime."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from souverix.client import AsyncClient
from souverix.console.display import enum_label
from souverix.console.forms.action import get_denial_reason
from souverix.console.lists import Columns, fetch_page, paginate
from souverix.console.pages import audit
from souverix.console.view import PageView
from souverix.v1 import audit_pb2, domain_pb2, outage_pb2

#: Number of outages shown for each downstream site. The site's own page lists all of them.
OUTAGES_PER_SITE = 5


def _read_entry(cell: Callable[[audit_pb2.AuditEntry], object], decision: outage_pb2.OutageDecision) -> object:
    return cell(decision.entry)


COLUMNS: Columns = {
    "Start": lambda outage: outage.start_time,
    "End": lambda outage: outage.end_time,
    "Planned": lambda outage: "yes" if outage.planned else "no",
    "Controller": lambda outage: outage.controller,
    "Parent": lambda outage: outage.parent_controller,
}

DECISION_COLUMNS: Columns = {
    **{heading: partial(_read_entry, cell) for heading, cell in audit.COLUMNS.items()},
    "Status": lambda decision: enum_label(decision, "status"),
}

SITE_COLUMNS: Columns = {
    "Domain": lambda domain: domain.id,
    "Parent": lambda domain: domain.authority.record.parent,
    "Unreachable since": lambda domain: domain.unreachable_since_time,
}


async def show_outages(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Lists a domain's outages and shows the details of one outage.

    The latest outage is shown by default. If the query contains a Unix time, the last outage that started at or before
    that time is shown instead.
    """
    domain, max_start_time = path["domain"], query.get("by", "")
    name = f"domains/{domain}"
    outages, subtree, denial = await asyncio.gather(
        fetch_page(client, outage_pb2.ListOutagesRequest(name=name), query, COLUMNS, key="outages"),
        client.fetch_all(domain_pb2.ListDomainsRequest(domain=domain, include_subtree=True)),
        get_denial_reason(client, "OutageService/ExplainOutage", domain),
    )
    decisions = None
    if outages.rows and not denial:
        decisions = await fetch_page(
            client,
            outage_pb2.ExplainOutageRequest(
                name=name, time={"seconds": int(max_start_time)} if max_start_time else None
            ),
            query,
            DECISION_COLUMNS,
        )
    sites = sorted(
        (
            subdomain
            for subdomain in subtree.domains
            if subdomain.id != domain and subdomain.authority.record.controller
        ),
        key=lambda site: not site.unreachable_since_time.seconds,
    )
    site_page = paginate(sites, query, SITE_COLUMNS, key="sites")
    site_outages, sites_by_gap = await _list_recent_outages(client, site_page.rows)
    values = {
        "domain": domain,
        "by": max_start_time,
        "outages": outages,
        "decisions": decisions,
        "sites": site_page,
        "site_outages": site_outages,
        "sites_by_gap": sites_by_gap,
    }
    # Live updates are off, because the controller has to read older entries from its event log.
    return PageView("outages", "Outages", values, domain, is_live=False)


async def _list_recent_outages(
    client: AsyncClient, sites: Sequence[domain_pb2.Domain]
) -> tuple[list[tuple[str, outage_pb2.Outage]], dict[str, list[str]]]:
    """Returns the sites' latest unplanned outages, and the IDs of the sites that each gap in the history affects.

    Each outage is paired with its domain ID. Ongoing outages come first, then the newest.
    """
    rows: list[tuple[str, outage_pb2.Outage]] = []
    sites_by_gap: dict[str, list[str]] = {}
    for site in sites:
        reply = await client.call(
            outage_pb2.ListOutagesRequest(name=site.name, unplanned=True, page_size=OUTAGES_PER_SITE)
        )
        rows += [(site.id, outage) for outage in reply.outages]
        for gap in reply.gaps:
            sites_by_gap.setdefault(gap, []).append(site.id)
    rows.sort(key=lambda row: (row[1].HasField("end_time"), -row[1].start_time.seconds))
    return rows, sites_by_gap
