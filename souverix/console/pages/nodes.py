"""Lists of nodes, and what can be done with all nodes of a list."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from souverix.client import AsyncClient
from souverix.console.actions import COMMANDS, TRANSITIONS, Offer, denial_reason
from souverix.console.display import parse_time
from souverix.console.pages.counts import FIELDS, count_nodes
from souverix.console.view import View
from souverix.v1 import node_pb2

#: Rows on a page of nodes.
PAGE_SIZE = 50


async def list_nodes(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows a page of the nodes of a domain and below, as a filter of the API."""
    name, past = path["domain"], parse_time(query.get("at", ""))
    selected, group_by = query.get("filter", ""), query.get("by", "")
    request = node_pb2.ListNodesRequest(
        domain=name,
        include_subtree=True,
        filter=selected,
        order_by=query.get("order", ""),
        page_size=PAGE_SIZE,
        page_token=query.get("page", ""),
        as_of_time=past,
    )
    reply, counts, disabled_reason = await asyncio.gather(
        client.call(request),
        count_nodes(client, name, group_by, selected, past),
        denial_reason(client, "NodeService/TransitionNode", name),
    )
    values = {
        "domain": name,
        "filter": selected,
        "reply": reply,
        "by": group_by,
        "node_counts": counts,
        "fields": FIELDS,
        "past": past,
        "offers": [Offer(action, disabled_reason) for action in (*COMMANDS, *TRANSITIONS)],
    }
    return View("nodes", f"Nodes of {name}", values, (name,))
