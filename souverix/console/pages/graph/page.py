"""The page of the graph. Its address says what is folded, chosen and overlaid, so all this works without a script."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from urllib.parse import urlencode

from souverix.client import AsyncClient
from souverix.console.display import parse_time
from souverix.console.pages.domains import site_of
from souverix.console.pages.graph.fleet import (
    HEALTHS,
    TYPES,
    Fleet,
    health_of,
    id_of,
    start_of,
    worst_first,
)
from souverix.console.pages.graph.layout import LETTER, Layout, open_at_first
from souverix.console.view import View
from souverix.v1 import domain_pb2, graph_pb2


async def show_graph(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Draws a domain and all below it, and tells what fails with the chosen vertex."""
    name, past, chosen = path["domain"], parse_time(query.get("at", "")), query.get("chosen", "")
    site, listed, graph = await asyncio.gather(
        site_of(client),
        client.fetch_all(
            domain_pb2.ListDomainsRequest(
                domain=name,
                include_subtree=True,
                view=domain_pb2.DOMAIN_VIEW_SUMMARY,
                as_of_time=past,
            )
        ),
        client.call(
            graph_pb2.GetGroupedGraphRequest(
                domain=name, include_subtree=True, failing_vertex=chosen, as_of_time=past
            )
        ),
    )
    if not listed.domains:
        return View("empty", name, {"past": past})
    fleet = Fleet(listed.domains, graph)
    opened = (open_at_first(fleet) | _ids(query, "open")) - _ids(query, "folded") | {name}
    layout = Layout(fleet, opened)
    overlay = "trust" if query.get("overlay") == "trust" else "authority"
    masters = {each.id: each.authority.record.master_of_record for each in listed.domains}
    owners = fleet.trust if overlay == "trust" else masters
    faults = [
        edge
        for edge in (*fleet.uplinks.values(), *fleet.declared)
        if health_of(edge) != "healthy" and (edge.declared or start_of(edge).startswith("nodes/"))
    ]
    broken = {d: sync for d, sync in fleet.syncs.items() if sync.health not in ("healthy", "idle")}
    troubled = [*map(start_of, faults), *(f"domains/{domain}" for domain in broken)]
    values = {
        "past": past,
        "site": site,
        "fleet": fleet,
        "graph": graph,
        "layout": layout,
        "chosen": chosen,
        "affected": {layout.shown(each.vertex) for each in graph.impacts},
        "losing": {(layout.shown(each.vertex), each.edge_type) for each in graph.impacts},
        "connections": worst_first(
            edge
            for edge in fleet.declared
            if chosen in (*fleet.around(start_of(edge)), *fleet.around(edge.to))
        ),
        "faults": faults,
        "broken": broken,
        "hiding": {shown for each in troubled if (shown := layout.shown(each)) != each},
        "overlay": overlay,
        "owners": owners,
        "area": query.get("area"),
        "address": partial(_address, query),
        "toggled": partial(_toggled, query, opened),
        "fit": _fit,
        "health_of": health_of,
        "id_of": id_of,
        "HEALTHS": HEALTHS,
        "TYPES": TYPES,
    }
    return View("graph", "Graph", values, (fleet.top.id,))


def _ids(query: Mapping[str, str], key: str) -> set[str]:
    return set(query.get(key, "").split())


def _address(query: Mapping[str, str], **changes: str) -> str:
    """Returns the address of this page with other parameters. `keep_time` adds a past time."""
    parameters = {**query, **changes, "at": ""}
    return "?" + urlencode({key: value for key, value in parameters.items() if value}, safe="/")


def _toggled(query: Mapping[str, str], opened: set[str], domain: str) -> str:
    """Returns the address that folds an open domain, or opens a folded one."""
    ids = {key: _ids(query, key) - {domain} for key in ("open", "folded")}
    ids["folded" if domain in opened else "open"].add(domain)
    return _address(query, **{key: " ".join(sorted(each)) for key, each in ids.items()})


def _fit(text: str, width: int) -> str:
    """Shortens a text to a width in pixels. Names often differ only at their end, so that stays."""
    half = int(width / LETTER) // 2
    return text if len(text) <= 2 * half + 1 else f"{text[:half]}…{text[-half:]}"
