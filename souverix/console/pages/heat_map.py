"""The drift heat map, which shows the percentage of drifting nodes by domain and kind of drift."""

from bisect import bisect_right
from collections.abc import Mapping
from functools import partial
from operator import attrgetter

from souverix.client import AsyncClient
from souverix.console.display import parse_time
from souverix.console.lists import Columns, Listing, fetch_page
from souverix.v1 import domain_pb2

#: Domains per page, chosen to fit a 900-pixel-high screen.
ROWS = 10

#: The node filter for each column: any drift, followed by the kinds in `DomainSummary.drift_kinds`.
KINDS = {"any": "drift.state = DRIFTING"} | {
    kind: f"drift_kinds:{kind}" for kind in ("software", "configuration", "policy", "limits")
}

#: The percentage at which each shade starts.
SHADE_THRESHOLDS_PCT = (0, 2, 10, 25, 50, 75)


def count_drifting(domain: domain_pb2.Domain, kind: str) -> int | None:
    """Returns the number of nodes with one kind of drift.

    Returns None if the drift of every node is unknown, or if the controller reports no breakdown by kind.
    """
    drift, kinds = domain.summary.drift, domain.summary.drift_kinds.values
    if drift.node_count and drift.unknown_node_count == drift.node_count:
        return None
    if kind == "any":
        return drift.drifting_node_count
    if drift.drifting_node_count and not kinds:
        return None
    return sum(entry.node_count for entry in kinds if entry.value == kind)


def count_objects(domain: domain_pb2.Domain) -> int | None:
    """Returns the number of objects out of spec on all nodes, or None if the drift of every node is unknown."""
    is_unknown = count_drifting(domain, "any") is None
    return None if is_unknown else domain.summary.drift.drifting_object_count


def describe_empty_cell(domain: domain_pb2.Domain, count: int | None) -> str:
    """Returns the text for a count that is zero or unknown. "None known" means that some nodes were not compared."""
    if count is None or domain.HasField("unreachable_since_time"):
        return "unknown"
    if not domain.summary.subtree_node_count:
        return "\N{EN DASH}"
    return "none known" if domain.summary.drift.unknown_node_count else "none"


def shade(part: int, whole: int) -> int:
    """Returns the heat map colour level, starting at 1, for the non-zero fraction `part / whole`."""
    return bisect_right(SHADE_THRESHOLDS_PCT, 100 * part / whole)


_COLUMNS: Columns = {
    "Domain": attrgetter("id"),
    "Parent": attrgetter("parent"),
    "Nodes": attrgetter("summary.subtree_node_count"),
    **{f"Drifting: {kind}": partial(count_drifting, kind=kind) for kind in KINDS},
    "Drift unknown": attrgetter("summary.drift.unknown_node_count"),
    "Objects out of spec": count_objects,
    "As of": attrgetter("as_of_time"),
}


async def list_domains(client: AsyncClient, name: str, query: Mapping[str, str]) -> Listing:
    """Fetches one page of the domains in a subtree, with the most drift first."""
    request = domain_pb2.ListDomainsRequest(
        domain=name,
        include_subtree=query.get("below") != "directly",
        view=domain_pb2.DOMAIN_VIEW_SUMMARY,
        as_of_time=parse_time(query.get("at", "")),
        drifting_first=True,
    )
    return await fetch_page(client, request, query, _COLUMNS, size=ROWS)


def as_tree(listing: Listing) -> list[domain_pb2.Domain]:
    """Returns the domains in tree order, or an empty list if they do not all fit on one page."""
    is_complete = not listing.skipped and not listing.next_page
    return sorted(listing.rows, key=lambda domain: list(domain.path)) if is_complete else []
