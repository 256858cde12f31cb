"""The drift heat map: which share of each domain's nodes differs from the desired state, and in what."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from functools import partial
from operator import attrgetter

from souverix.client import AsyncClient
from souverix.console.display import parse_time
from souverix.console.lists import Columns, Listing, paged
from souverix.v1 import domain_pb2

#: Domains on a page: as many as fit on a screen that is 900 pixels high.
ROWS = 10

#: The kinds of `DomainSummary.drift_kinds`, after that for any drift, with the filters that find their nodes.
KINDS = {"any": "drift.state = DRIFTING"} | {
    kind: f"drift_kinds:{kind}" for kind in ("software", "configuration", "policy", "limits")
}

#: The percentages at which the shades begin.
STEPS = (0, 2, 10, 25, 50, 75)


def drifting(domain: domain_pb2.Domain, kind: str) -> int | None:
    """Returns how many nodes have a kind of drift; None if no node can be compared, or the controller has no kinds."""
    drift, kinds = domain.summary.drift, domain.summary.drift_kinds.values
    if drift.node_count and drift.unknown_node_count == drift.node_count:
        return None
    if kind == "any":
        return drift.drifting_node_count
    if drift.drifting_node_count and not kinds:
        return None
    return sum(each.node_count for each in kinds if each.value == kind)


def shade(part: int, whole: int) -> int:
    """Returns the shade of a share above 0, from 1 to the number of `STEPS`."""
    return bisect_right(STEPS, 100 * part / whole)


_COLUMNS: Columns = {
    "Domain": attrgetter("id"),
    "Parent": attrgetter("parent"),
    "Nodes": attrgetter("summary.subtree_node_count"),
    **{f"Drifting: {kind}": partial(drifting, kind=kind) for kind in KINDS},
    "Drift unknown": attrgetter("summary.drift.unknown_node_count"),
    "As of": attrgetter("as_of_time"),
}


async def list_domains(client: AsyncClient, name: str, query: Mapping[str, str]) -> Listing:
    """Returns a page of a domain and those below it. Most drift comes first."""
    request = domain_pb2.ListDomainsRequest(
        domain=name,
        include_subtree=query.get("below") != "directly",
        view=domain_pb2.DOMAIN_VIEW_SUMMARY,
        as_of_time=parse_time(query.get("at", "")),
        drifting_first=True,
    )
    return await paged(client, request, query, _COLUMNS, size=ROWS)


def as_tree(listing: Listing) -> list[domain_pb2.Domain]:
    """Returns the domains with parents before their children; none unless they all fit on one page."""
    is_whole = not listing.skipped and not listing.next_page
    return sorted(listing.rows, key=lambda each: list(each.path)) if is_whole else []
