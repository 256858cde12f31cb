"""Answers FindHiddenValues."""

import heapq
from collections.abc import Callable
from typing import Final

from controller.fleet.assignment.record import owner_domain
from controller.fleet.audit.changes import truncate_value
from controller.fleet.state_view import timestamp
from controller.fleet.twin.compliance import is_policy
from controller.readmodel.hidden_values import HiddenValueScan
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import iter_in_slices
from souverix.v1 import policy_pb2

#: Maximum number of values in a response.
MAX_LISTED_VALUES: Final = 1000


async def build_hidden_values_response(
    replica: Replica, request: policy_pb2.FindHiddenValuesRequest, can_read: Callable[[str], bool]
) -> policy_pb2.FindHiddenValuesResponse:
    """Returns the values that are hidden on the nodes of the domains for which `can_read` is true.

    A viewer of a node may read the policies that select it, but not the reasons that were given upstream.
    """
    await replica.nodes.catch_up()
    scan = HiddenValueScan(replica.state, replica.steady_clock.now_ms(), frozenset(request.declared), request.owner)
    domains = set(filter(can_read, replica.state.authority.records))
    async for _ in iter_in_slices(scan.run(replica.nodes.columns, domains)):
        pass
    reply = policy_pb2.FindHiddenValuesResponse(hidden_value_count=len(scan.node_counts))
    for hidden in heapq.nsmallest(MAX_LISTED_VALUES, scan.node_counts, lambda key: (key.resource, key.path, key)):
        origin = scan.origins[hidden]
        is_inherited = is_policy(hidden.hidden_by) and not can_read(owner_domain(hidden.hidden_by))
        reply.hidden_values.add(
            resource=hidden.resource,
            field=truncate_value(hidden.path),
            hidden_by=hidden.hidden_by,
            principal=origin.principal,
            reason="" if is_inherited else origin.reason,
            change_time=timestamp(origin.time_ms),
            node_count=scan.node_counts[hidden],
        )
    return reply
