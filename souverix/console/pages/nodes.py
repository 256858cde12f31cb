"""The node list, with grouped counts and bulk actions."""

import asyncio
import json
from collections.abc import Mapping
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import ApiError, AsyncClient, BadInput, StatusCode
from souverix.client.absences import Absences, fetch_absences
from souverix.client.software import format_versions, reported_versions
from souverix.console.display import enum_label, parse_time
from souverix.console.forms.action import ActionButton, get_denial_reason
from souverix.console.forms.node_actions import COMMANDS, TRANSITIONS
from souverix.console.lists import EXPORT_PAGE_SIZE, Columns, Listing, fetch_page, paginate
from souverix.console.view import PageView
from souverix.v1 import node_pb2

COLUMNS: Columns = {
    "Node": lambda node: node.id,
    "Domain": lambda node: node.domain,
    "Connectivity": lambda node: enum_label(node.connectivity.link, "mode") or "unknown",
    "Phase": lambda node: enum_label(node.lifecycle, "phase"),
    "Version": lambda node: format_versions(reported_versions(node.actual_state)),
    "Last reported health": lambda node: enum_label(node.actual_state.runtime, "health") or "unknown",
    "Last reported drift": lambda node: enum_label(node.drift, "state") or "unknown",
    "As of": lambda node: node.drift.gauge_time if node.drift.HasField("gauge_time") else node.drift.last_sync_time,
    "Labels": lambda node: ", ".join(map("=".join, sorted(node.spec.labels.items()))),
    "Tags": lambda node: ", ".join(node.spec.tags),
}
#: Labels of the suggested fields to group nodes by. Users can also enter any other filter field.
GROUP_BY_FIELDS = {
    "mode": "connectivity",
    "domain": "domain",
    "version": "version",
    "components": "component",
    "policy": "policy",
    "component_type": "component type",
    "phase": "phase",
    "health": "health",
    "tags": "tag",
}

#: The label and the condition of each tab. A tab narrows the typed filter.
TABS = {
    "": ("All", ""),
    "not-live": ("Not live", "mode != live"),
    "unhealthy": ("Unhealthy", "health = failed OR health = degraded"),
    "drifting": ("Drifting", "drift.state = drifting"),
    "out-of-date": ("Out of date", "drift.state = out_of_date"),
    "quarantined": ("Quarantined", "phase = quarantined"),
}

#: The API's limit on the number of groups. Nodes in further groups are counted together.
MAX_GROUPS = 1000

GROUP_COLUMNS: Columns = {
    "Value": lambda group: group.value,
    "Nodes": lambda group: group.counts.node_count,
    "Drifting": lambda group: group.counts.drifting_node_count,
    "Not live": lambda group: group.counts.not_live_node_count,
}


async def list_nodes(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Lists the nodes in a domain's subtree that match the `filter` and `tab` parameters."""
    name, as_of_time = path["domain"], parse_time(query.get("at", ""))
    typed_filter, tab, group_by = query.get("filter", ""), query.get("tab", ""), query.get("by", "")
    node_filter = _narrow_to_tab(typed_filter, tab)
    disabled_reason, add_denial = await asyncio.gather(
        get_denial_reason(client, "NodeService/TransitionNode", name),
        get_denial_reason(client, "EnrollmentService/CreateJoinToken", name),
    )
    values: dict[str, Any] = {
        "domain": name,
        "filter": node_filter,
        "typed_filter": typed_filter,
        "tab": tab,
        "tab_labels": {tab_name: label for tab_name, (label, _) in TABS.items()},
        "by": group_by,
        "fields": GROUP_BY_FIELDS,
        "as_of_time": as_of_time,
        "offers": [ActionButton(action, disabled_reason) for action in (*COMMANDS, *TRANSITIONS)],
        "may_add": not add_denial,
        "nodes": None,
        "node_counts": None,
        "absences": Absences(),
        "error": "",
    }
    try:
        if node_filter != typed_filter and typed_filter:  # An error must refer to a position in the typed text.
            await client.call(node_pb2.ListNodesRequest(domain=name, filter=typed_filter, page_size=1))
        values["nodes"] = nodes = await fetch_node_page(client, name, node_filter, query)
        if any(node.connectivity.HasField("unreachable_since_time") for node in nodes.rows):
            values["absences"] = await fetch_absences(client, name, as_of_time)
        if counts := await count_nodes(client, name, group_by, node_filter, as_of_time):
            groups = paginate(counts.groups, query, GROUP_COLUMNS, key="groups")
            values |= {"node_counts": counts, "groups": groups}
    except ApiError as error:
        if error.code is not StatusCode.INVALID_ARGUMENT:
            raise
        values["error"] = error.message
    return PageView("nodes", "Nodes", values, name)


def _narrow_to_tab(typed_filter: str, tab: str) -> str:
    """Returns the filter for the nodes in a tab. Raises `BadInput` if there is no such tab."""
    if tab not in TABS:
        raise BadInput("the URL has an invalid tab", "open the page from the menu")
    _, condition = TABS[tab]
    return f"({typed_filter}) AND ({condition})" if typed_filter.strip() and condition else condition or typed_filter


async def fetch_node_page(
    client: AsyncClient, domain: str, node_filter: str, query: Mapping[str, str], key: str = "page"
) -> Listing:
    """Fetches one page of nodes, by default with the most urgent first.

    Args:
        client: The user's API client.
        domain: The domain whose subtree is listed.
        node_filter: A filter expression, or empty for all nodes.
        query: The URL's query parameters, including the sort order and the point in time.
        key: The query parameter that selects the page.

    Raises:
        ClientError: If the RPC fails, for example because the filter is invalid.
    """

    async def fetch_ordered(order: str) -> Listing:
        request = node_pb2.ListNodesRequest(
            domain=domain,
            include_subtree=True,
            filter=node_filter,
            order_by=order,
            view=node_pb2.NODE_VIEW_FULL,
            as_of_time=parse_time(query.get("at", "")),
        )
        return await fetch_page(client, request, query, COLUMNS, key=key)

    # Order multi-page exports by ID. In any other order, a node could move to an already exported page and be skipped.
    if query.get("export") and ((by_id := await fetch_ordered("")).total or 0) > EXPORT_PAGE_SIZE:
        return by_id
    return await fetch_ordered(query.get("order") or "urgency desc")


async def count_nodes(
    client: AsyncClient, domain: str, group_by: str, node_filter: str, as_of_time: Timestamp | None
) -> node_pb2.CountNodesResponse | None:
    """Counts nodes by the value of a field. Returns None if `group_by` is empty.

    Args:
        client: The user's API client.
        domain: The domain whose subtree is counted.
        group_by: The field to group by.
        node_filter: A filter expression, or empty for all nodes.
        as_of_time: The point in time to query, or None for the current state.
    """
    if not group_by:
        return None
    request = node_pb2.CountNodesRequest(
        group_by=group_by,
        domain=domain,
        include_subtree=True,
        filter=node_filter,
        max_groups=MAX_GROUPS,
        as_of_time=as_of_time,
    )
    return await client.call(request)


def quote_filter_value(text: str) -> str:
    """Quotes a string for use in a filter expression."""
    return json.dumps(text, ensure_ascii=False)
