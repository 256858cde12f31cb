"""Counts nodes, grouped by the value of one field."""

from controller.auth.caller import Caller
from controller.features.nodes.reads import NodeSelector, fill_read_model_lag, take_node_snapshot
from controller.readmodel.grouping import GroupCounts, Grouping
from controller.readmodel.snapshot import Snapshot
from controller.replica.node_rules import get_current_freshness
from controller.rpc.history import compute_past_freshness, parse_as_of_time_ms, read_past_columns
from controller.rpc.services import ServicePart
from federation.errors import InvalidField
from souverix.v1 import node_pb2

#: The default fits on one screen. The maximum equals the maximum page size.
DEFAULT_GROUPS, MAX_GROUPS = 20, 1000


class NodeCounting(ServicePart):
    """Implements CountNodes."""

    async def count_nodes(self, request: node_pb2.CountNodesRequest, caller: Caller) -> node_pb2.CountNodesResponse:
        """Returns node counts grouped by a field. Supports point-in-time queries with `as_of_time`.

        Raises `InvalidField` if `max_groups` is negative.
        """
        replica, selector = self._replica, NodeSelector(self._replica, request)
        grouping = Grouping(request.group_by)
        if request.max_groups < 0:
            raise InvalidField("max_groups", "must not be negative; omit it to use the default")
        reply = node_pb2.CountNodesResponse()
        if request.HasField("as_of_time"):
            time_ms = parse_as_of_time_ms(request)
            state_view, columns = await read_past_columns(replica, selector.domains(), time_ms)
            freshness = compute_past_freshness(replica, state_view, time_ms)
            snapshot = Snapshot.from_freshness(columns, freshness, selector.domains())
            reply.read_model.next_offset = replica.state.next_offset
        else:
            fill_read_model_lag(reply.read_model, await replica.nodes.catch_up())
            freshness = get_current_freshness(replica)
            snapshot = take_node_snapshot(replica, freshness, selector.domains())
        max_groups = min(request.max_groups or DEFAULT_GROUPS, MAX_GROUPS)
        grouped_counts = await grouping.count_groups(snapshot, selector.match_rows(snapshot), max_groups)
        for group in grouped_counts.groups:
            condition = " AND ".join(filter(None, (request.filter, group.condition)))
            reply.groups.add(value=group.value, filter=condition, counts=_to_counts_message(group.counts))
        if grouped_counts.other.nodes:
            reply.other.CopyFrom(_to_counts_message(grouped_counts.other))
        reply.total.CopyFrom(_to_counts_message(grouped_counts.total))
        oldest_as_of_time = freshness.find_oldest_as_of_time(selector.domains())
        if oldest_as_of_time is not None:
            reply.as_of_time.CopyFrom(oldest_as_of_time)
        return reply


def _to_counts_message(counts: GroupCounts) -> node_pb2.NodeCounts:
    return node_pb2.NodeCounts(
        node_count=counts.nodes, drifting_node_count=counts.drifting, not_live_node_count=counts.not_live
    )
