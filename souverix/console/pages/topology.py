"""The domains as a tree, with their controllers and relays."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from souverix.client import AsyncClient
from souverix.console.display import parse_time
from souverix.console.view import View
from souverix.v1 import domain_pb2, graph_pb2

#: Most domains in a picture. The levels that do not fit are left out, and counted.
MAX_DOMAINS = 150

#: Most relays that are counted.
MAX_RELAYS = 1000


class Position(NamedTuple):
    """Where a domain is drawn. Columns and rows begin at 0; a row can lie between two others."""

    domain: domain_pb2.Domain
    column: int
    row: float
    #: Domains below that are not drawn.
    hidden_count: int
    #: Domains directly below.
    children_count: int


async def show_topology(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Draws a domain and those below it."""
    name, past = path["domain"], parse_time(query.get("at", ""))
    relays = graph_pb2.GetGraphRequest(
        root=f"domains/{name}",
        depth=32,
        edge_types=[graph_pb2.EDGE_TYPE_CONTAINS],
        vertex_kinds=[graph_pb2.VERTEX_KIND_DOMAIN, graph_pb2.VERTEX_KIND_RELAY],
        direction=graph_pb2.EDGE_DIRECTION_OUT,
        page_size=MAX_RELAYS,
        as_of_time=past,
    )
    summary = domain_pb2.ListDomainsRequest(
        domain=name,
        include_subtree=True,
        view=domain_pb2.DOMAIN_VIEW_SUMMARY,
        as_of_time=past,
    )
    listed, graph = await asyncio.gather(client.fetch_all(summary), client.call(relays))
    closed = set(filter(None, query.get("closed", "").split(",")))
    positions = arrange(listed.domains, closed)
    values = {
        "past": past,
        "positions": positions,
        "by_id": {position.domain.id: position for position in positions},
        "closed": closed,
        # What is closed after a click on a domain.
        "then_closed": {
            position.domain.id: ",".join(sorted(closed ^ {position.domain.id}))
            for position in positions
        },
        "relays": Counter(
            each.domain for each in graph.vertices if each.kind == graph_pb2.VERTEX_KIND_RELAY
        ),
    }
    return View("topology", "Topology", values, tuple(listed.domains[0].path))


def arrange(domains: Iterable[domain_pb2.Domain], closed: Collection[str] = ()) -> list[Position]:
    """Places a tree of domains, the root first: children are right of their parent, which is in the middle of them.

    What is below a closed domain is left out.
    """
    root, *others = domains
    children: defaultdict[str, list[domain_pb2.Domain]] = defaultdict(list)
    for domain in others:
        children[domain.parent].append(domain)
    levels = Counter(len(domain.path) for domain in others)
    drawn, deepest = 1, len(root.path)
    while levels[deepest + 1] and drawn + levels[deepest + 1] <= MAX_DOMAINS:
        deepest += 1
        drawn += levels[deepest]
    positions: list[Position] = []
    next_row = 0

    def place(domain: domain_pb2.Domain) -> float:
        nonlocal next_row
        column, at = len(domain.path) - len(root.path), len(positions)
        below = children[domain.id]
        if below and len(domain.path) < deepest and domain.id not in closed:
            rows = [place(child) for child in below]
            row, hidden_count = (rows[0] + rows[-1]) / 2, 0
        else:
            row, hidden_count = float(next_row), _count_below(domain.id, children)
            next_row += 1
        positions.insert(at, Position(domain, column, row, hidden_count, len(below)))
        return row

    place(root)
    return positions


def _count_below(name: str, children: Mapping[str, list[domain_pb2.Domain]]) -> int:
    return sum(1 + _count_below(child.id, children) for child in children.get(name, ()))
