"""The graph page. Its view state (expanded domains, selection, overlay) is in the URL, so it works without
JavaScript.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from urllib.parse import urlencode

from souverix.client import AsyncClient
from souverix.console.display import parse_time
from souverix.console.pages.domains import get_site
from souverix.console.pages.graph.fleet import (
    HEALTHS,
    TYPES,
    FleetGraph,
    edge_health,
    edge_source,
    sort_by_health,
    vertex_id,
)
from souverix.console.pages.graph.layout import (
    CHAR_WIDTH,
    GraphLayout,
    get_default_expanded_domains,
)
from souverix.console.view import PageView
from souverix.v1 import domain_pb2, graph_pb2


async def show_graph(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> PageView:
    """Shows the graph of a domain's subtree, and the impact if the selected vertex fails."""
    name, as_of_time, selected_vertex = (
        path["domain"],
        parse_time(query.get("at", "")),
        query.get("chosen", ""),
    )
    site, list_reply, graph = await asyncio.gather(
        get_site(client),
        client.fetch_all(
            domain_pb2.ListDomainsRequest(
                domain=name,
                include_subtree=True,
                view=domain_pb2.DOMAIN_VIEW_SUMMARY,
                as_of_time=as_of_time,
            )
        ),
        client.call(
            graph_pb2.GetGroupedGraphRequest(
                domain=name,
                include_subtree=True,
                failing_vertex=selected_vertex,
                as_of_time=as_of_time,
            )
        ),
    )
    if not list_reply.domains:
        return PageView("empty", name, {"as_of_time": as_of_time})
    fleet = FleetGraph(list_reply.domains, graph)
    expanded_ids = (get_default_expanded_domains(fleet) | _parse_ids(query, "open")) - _parse_ids(
        query, "folded"
    ) | {name}
    layout = GraphLayout(fleet, expanded_ids)
    overlay = "trust" if query.get("overlay") == "trust" else "authority"
    masters_of_record = {
        domain.id: domain.authority.record.master_of_record for domain in list_reply.domains
    }
    owners = fleet.trust if overlay == "trust" else masters_of_record
    unhealthy_edges = [
        edge
        for edge in (*fleet.uplinks.values(), *fleet.declared)
        if edge_health(edge) != "healthy"
        and (edge.declared or edge_source(edge).startswith("nodes/"))
    ]
    unhealthy_syncs = {
        domain_id: sync
        for domain_id, sync in fleet.syncs.items()
        if sync.health not in ("healthy", "idle")
    }
    unhealthy_vertices = [
        *map(edge_source, unhealthy_edges),
        *(f"domains/{domain}" for domain in unhealthy_syncs),
    ]
    values = {
        "as_of_time": as_of_time,
        "site": site,
        "fleet": fleet,
        "graph": graph,
        "layout": layout,
        "selected_vertex": selected_vertex,
        "affected": {layout.visible_vertex(impact.vertex) for impact in graph.impacts},
        "affected_flows": {
            (layout.visible_vertex(impact.vertex), impact.edge_type) for impact in graph.impacts
        },
        "connections": sort_by_health(
            edge
            for edge in fleet.declared
            if selected_vertex in (*fleet.ancestry(edge_source(edge)), *fleet.ancestry(edge.to))
        ),
        "unhealthy_edges": unhealthy_edges,
        "unhealthy_syncs": unhealthy_syncs,
        "domains_hiding_problems": {
            visible_vertex
            for vertex in unhealthy_vertices
            if (visible_vertex := layout.visible_vertex(vertex)) != vertex
        },
        "overlay": overlay,
        "owners": owners,
        "area": query.get("area"),
        "graph_url": partial(_page_url, query),
        "toggle_url": partial(_toggle_url, query, expanded_ids),
        "truncate_middle": _truncate_middle,
        "edge_health": edge_health,
        "vertex_id": vertex_id,
        "HEALTHS": HEALTHS,
        "TYPES": TYPES,
    }
    return PageView("graph", "Graph", values, fleet.root.id)


def _parse_ids(query: Mapping[str, str], key: str) -> set[str]:
    return set(query.get(key, "").split())


def _page_url(query: Mapping[str, str], **changes: str) -> str:
    """Returns this page's URL with changed parameters. It omits `at`, which `apply_point_in_time` adds later."""
    parameters = {**query, **changes, "at": ""}
    return "?" + urlencode({key: value for key, value in parameters.items() if value}, safe="/")


def _toggle_url(query: Mapping[str, str], expanded_ids: set[str], domain: str) -> str:
    """Returns the URL that collapses an expanded domain or expands a collapsed one."""
    ids = {key: _parse_ids(query, key) - {domain} for key in ("open", "folded")}
    ids["folded" if domain in expanded_ids else "open"].add(domain)
    return _page_url(
        query, **{key: " ".join(sorted(domain_ids)) for key, domain_ids in ids.items()}
    )


def _truncate_middle(text: str, width: int) -> str:
    """Truncates text to `width` pixels. The middle is removed, because names often differ only at the end."""
    half_length = int(width / CHAR_WIDTH) // 2
    return (
        text if len(text) <= 2 * half_length + 1 else f"{text[:half_length]}…{text[-half_length:]}"
    )
