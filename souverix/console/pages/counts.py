"""Numbers of nodes by the values of one field, such as their versions. Each leads to the list of these nodes."""

from __future__ import annotations

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient
from souverix.console.lists import Columns
from souverix.v1 import node_pb2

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

#: The API's limit on the number of groups. Nodes in further groups are counted together.
MAX_GROUPS = 1000

GROUP_COLUMNS: Columns = {
    "Value": lambda group: group.value,
    "Nodes": lambda group: group.counts.node_count,
    "Drifting": lambda group: group.counts.drifting_node_count,
    "Not live": lambda group: group.counts.not_live_node_count,
}


async def count_nodes(
    client: AsyncClient, domain: str, group_by: str, node_filter: str, past: Timestamp | None
) -> node_pb2.CountNodesResponse | None:
    """Counts nodes by the value of a field. Returns None if `group_by` is empty.

    Args:
        client: The user's API client.
        domain: The domain whose subtree is counted.
        group_by: The field to group by.
        node_filter: A filter expression, or empty for all nodes.
        past: The point in time to query, or None for the current state.
    """
    if not group_by:
        return None
    request = node_pb2.CountNodesRequest(
        group_by=group_by,
        domain=domain,
        include_subtree=True,
        filter=node_filter,
        max_groups=MAX_GROUPS,
        as_of_time=past,
    )
    return await client.call(request)
