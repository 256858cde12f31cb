"""The overview page for a domain and its subdomains, which is also the console's home page."""

import asyncio
from collections.abc import Mapping
from dataclasses import replace

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient
from souverix.client.headline import build_headline, lists_all_unreachable
from souverix.console.display import MODES, format_number, parse_time
from souverix.console.forms.action import get_denial_reason
from souverix.console.pages import heat_map
from souverix.console.pages.attention import summarize_open_items
from souverix.console.pages.graph.colours import draw_mode_bar
from souverix.console.pages.graph.view import TEMPLATE_VALUES, GraphView, load_graph
from souverix.console.pages.lag import WINDOWS, load_lag
from souverix.console.pages.rollouts import fetch_rollouts
from souverix.console.view import PageView
from souverix.v1 import controller_pb2, domain_pb2, graph_pb2, node_pb2
from souverix.v1.connectivity_pb2 import ConnectivityMode

#: The number of rollouts in the side panel, which links to the full list.
MAX_ROLLOUTS_SHOWN = 3

#: The largest subtree that is listed to find the sites which the graph hides. Every live update repeats that request.
MAX_LISTED_DOMAINS = 100

_OFFLINE_MODES = (ConnectivityMode.CONNECTIVITY_MODE_AUTONOMOUS, ConnectivityMode.CONNECTIVITY_MODE_DISCONNECTED)


async def get_site(client: AsyncClient) -> controller_pb2.GetSiteResponse:
    """Fetches the controller's position in the federation and the user's home domain."""
    return await client.call(controller_pb2.GetSiteRequest())


async def show_domain(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Shows the overview of a domain's subtree. Defaults to the user's home domain."""
    site = await get_site(client)
    name, as_of_time = path.get("domain", site.home_domain), parse_time(query.get("at", ""))
    if not name:
        if await get_denial_reason(client, "ControllerService/ImportBundle", ""):
            return PageView("empty", "No domain", {})
        # This user would see the controller's own domain if the controller knew it.
        return PageView("first-sync", "Waiting for the first sync", {"site": site})
    graph, subdomains, attention, rollouts, add_node_denial = await asyncio.gather(
        load_graph(client, name, query),
        heat_map.list_domains(client, name, query),
        summarize_open_items(client, name, as_of_time),
        fetch_rollouts(client, name, MAX_ROLLOUTS_SHOWN) if as_of_time is None else asyncio.sleep(0),
        get_denial_reason(client, "EnrollmentService/CreateJoinToken", name),
    )
    if graph is None:
        return PageView("empty", name, {"as_of_time": as_of_time})
    domain, lag = graph.tree.root.entry.domain, None
    if domain.controller_mode and as_of_time is None:
        lag = await load_lag(client, name, query.get("window", "day"))
    if subdomains.total is None and not query.get("below"):
        subdomains = replace(subdomains, total=domain.summary.subtree_domain_count + 1)
    domains = await _list_headline_domains(client, graph, as_of_time)
    counts: dict[int, domain_pb2.ModeCount] = {entry.mode: entry for entry in domain.summary.modes}
    values = {
        **TEMPLATE_VALUES,
        "graph": graph,
        "site": site,
        "domain": domain,
        "headline": build_headline(domains, site, as_of_time),
        "may_miss_items": graph.tree.root.entry.status == graph_pb2.DOMAIN_STATUS_DISCONNECTED,
        "mode_bar": draw_mode_bar,
        "modes": [counts[mode] for mode in dict.fromkeys([*MODES, *counts]) if mode in counts],
        "healths": _health_counts(domain),
        "subdomains": subdomains,
        "heat_map": heat_map,
        "describe_anomalies": describe_anomalies,
        "as_of_time": as_of_time,
        "attention": attention,
        "rollouts": rollouts,
        "may_add": not add_node_denial,
        "is_counting": graph.reply.pending_node_count > 0,
        "lag": lag,
        "windows": WINDOWS,
    }
    return PageView("domain", name, values, name)


async def _list_headline_domains(
    client: AsyncClient, graph: GraphView, as_of_time: Timestamp | None
) -> list[domain_pb2.Domain]:
    """Returns the graph's domains, or all domains of a small subtree if the graph hides an unreachable one."""
    root, *drawn = (entry.domain for entry in graph.reply.entries if entry.HasField("domain"))
    if lists_all_unreachable([root, *drawn]) or root.summary.subtree_domain_count >= MAX_LISTED_DOMAINS:
        return [root, *drawn]
    request = domain_pb2.ListDomainsRequest(
        domain=root.id, include_subtree=True, as_of_time=as_of_time, page_size=MAX_LISTED_DOMAINS
    )
    return [root, *(await client.call(request)).domains[1:]]


def _health_counts(domain: domain_pb2.Domain) -> list[tuple[str, int, str]]:
    """Returns the label, node count and node filter for each health state.

    Behind an air gap, no node is known to be healthy now, so the page shows the count at the last sync instead.
    """
    summary = domain.summary
    counts = {entry.health: entry.node_count for entry in summary.healths}
    known_states = [
        ("healthy", counts.get(node_pb2.RUNTIME_HEALTH_OK, 0), "health = OK"),
        ("degraded", counts.get(node_pb2.RUNTIME_HEALTH_DEGRADED, 0), "health = DEGRADED"),
        ("failed", counts.get(node_pb2.RUNTIME_HEALTH_FAILED, 0), "health = FAILED"),
    ]
    if domain.air_gap.HasField("healthy_node_count"):
        return known_states[1:]
    unknown_count = summary.subtree_node_count - sum(count for _, count, _ in known_states)
    return [*known_states, ("unknown", unknown_count, " AND ".join(f"NOT ({text})" for _, _, text in known_states))]


def describe_anomalies(domain: domain_pb2.Domain) -> list[str]:
    """Returns a warning for each of a domain's node counts (offline, drifting) that exceeds its baseline."""
    if not domain.HasField("usual_node_counts"):
        return []
    baseline = domain.usual_node_counts
    offline_count = sum(entry.node_count for entry in domain.summary.modes if entry.mode in _OFFLINE_MODES)
    drifting_count = domain.summary.drift.drifting_node_count
    return [
        f"{format_number(count)} nodes {description} (usually at most {format_number(usual_max)})"
        for count, usual_max, description in (
            (offline_count, baseline.absent_node_count, "are offline"),
            (drifting_count, baseline.drifting_node_count, "are drifting"),
        )
        if count > usual_max
    ]


async def show_children(client: AsyncClient, name: str, at: str, reason: str) -> PageView:
    """Lists the children of a domain that has too many nodes for a point-in-time view.

    Args:
        client: The user's API client.
        name: The domain ID, or empty for the user's home domain.
        at: The requested point in time, in ISO 8601 format.
        reason: The controller's error message, which the page displays.
    """
    name, as_of_time = name or (await get_site(client)).home_domain, parse_time(at)
    reply = await client.call(domain_pb2.ListDomainsRequest(domain=name, as_of_time=as_of_time))
    domain, *subdomains = reply.domains
    children = [subdomain for subdomain in subdomains if subdomain.parent == domain.id]
    values = {"domain": domain, "subdomains": children, "reason": reason, "as_of_time": as_of_time}
    return PageView("past-too-large", domain.id, values, domain.id)
