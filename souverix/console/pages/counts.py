"""Numbers of nodes by the values of one field, such as their versions. Each leads to the list of these nodes."""

from __future__ import annotations

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient
from souverix.console.lists import Columns
from souverix.v1 import node_pb2

#: The fields that are offered, with their labels. Any other field of filters can be typed in.
FIELDS = {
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

#: The most that the API names. The nodes of all others are counted together.
MAX_GROUPS = 1000

GROUP_COLUMNS: Columns = {
    "Value": lambda group: group.value,
    "Nodes": lambda group: group.counts.node_count,
    "Drifting": lambda group: group.counts.drifting_node_count,
    "Not live": lambda group: group.counts.not_live_node_count,
}


async def count_nodes(
    client: AsyncClient, domain: str, group_by: str, selected: str, past: Timestamp | None
) -> node_pb2.CountNodesResponse | None:
    """Counts the nodes that a filter selects in a domain and below. Returns None if no field is chosen."""
    if not group_by:
        return None
    request = node_pb2.CountNodesRequest(
        group_by=group_by,
        domain=domain,
        include_subtree=True,
        filter=selected,
        max_groups=MAX_GROUPS,
        as_of_time=past,
    )
    return await client.call(request)
