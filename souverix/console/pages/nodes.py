"""Lists of nodes, and what can be done with all nodes of a list."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from typing import Any

from souverix.client import AsyncClient, Refused, StatusCode
from souverix.client.software import format_versions, reported_versions
from souverix.console.display import label, parse_time
from souverix.console.forms.action import Offer, denial_reason
from souverix.console.forms.node_actions import COMMANDS, TRANSITIONS
from souverix.console.lists import EXPORT_PAGE_SIZE, Columns, Listing, paged, sliced
from souverix.console.pages.counts import FIELDS, GROUP_COLUMNS, count_nodes
from souverix.console.view import View
from souverix.v1 import node_pb2

COLUMNS: Columns = {
    "Node": lambda node: node.id,
    "Domain": lambda node: node.domain,
    "Connectivity": lambda node: label(node.connectivity.link, "mode") or "unknown",
    "Phase": lambda node: label(node.lifecycle, "phase"),
    "Version": lambda node: format_versions(reported_versions(node.actual_state)),
    "Last reported health": lambda node: label(node.actual_state.runtime, "health") or "unknown",
    "Drift": lambda node: label(node.drift, "state") or "unknown",
    "As of": lambda node: node.drift.last_sync_time,
    "Labels": lambda node: ", ".join(map("=".join, sorted(node.spec.labels.items()))),
    "Tags": lambda node: ", ".join(node.spec.tags),
}


async def list_nodes(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows a page of the nodes of a domain and below, as a filter of the API."""
    name, past = path["domain"], parse_time(query.get("at", ""))
    selected, group_by = query.get("filter", ""), query.get("by", "")
    disabled_reason, cannot_add = await asyncio.gather(
        denial_reason(client, "NodeService/TransitionNode", name),
        denial_reason(client, "EnrollmentService/CreateJoinToken", name),
    )
    values: dict[str, Any] = {
        "domain": name,
        "filter": selected,
        "by": group_by,
        "fields": FIELDS,
        "past": past,
        "offers": [Offer(action, disabled_reason) for action in (*COMMANDS, *TRANSITIONS)],
        "may_add": not cannot_add,
        "nodes": None,
        "node_counts": None,
        "error": "",
    }
    try:
        values["nodes"] = await page_of_nodes(client, name, selected, query)
        if counts := await count_nodes(client, name, group_by, selected, past):
            groups = sliced(counts.groups, query, GROUP_COLUMNS, key="groups")
            values |= {"node_counts": counts, "groups": groups}
    except Refused as refused:
        if refused.code is not StatusCode.INVALID_ARGUMENT:
            raise
        values["error"] = refused.message
    return View("nodes", "Nodes", values, (name,))


async def page_of_nodes(
    client: AsyncClient, domain: str, selected: str, query: Mapping[str, str], key: str = "page"
) -> Listing:
    """Returns a page in the order that `query` names, or else with the worst nodes first. Raises `ClientError`."""

    async def by(order: str) -> Listing:
        request = node_pb2.ListNodesRequest(
            domain=domain,
            include_subtree=True,
            filter=selected,
            order_by=order,
            view=node_pb2.NODE_VIEW_FULL,
            as_of_time=parse_time(query.get("at", "")),
        )
        return await paged(client, request, query, COLUMNS, key=key)

    # Between the parts of an export, a node that gets worse would move to those already read. Its id never moves.
    if query.get("export") and ((by_id := await by("")).total or 0) > EXPORT_PAGE_SIZE:
        return by_id
    return await by(query.get("order") or "urgency desc")


def quoted(text: str) -> str:
    """Returns a text as a value in a filter."""
    return json.dumps(text, ensure_ascii=False)
