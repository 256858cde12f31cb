"""Counts nodes, grouped by the value of one field."""

import numpy as np

from controller.auth.caller import Caller
from controller.features.nodes.reads import NodeSelector, can_find_waits, fill_read_model_lag, take_node_snapshot
from controller.features.nodes.wait_search import WaitSearch
from controller.readmodel.filter import WAITING_UNSUPPORTED
from controller.readmodel.grouping import GroupCounts, Grouping
from controller.readmodel.snapshot import Snapshot
from controller.replica.node_rules import get_current_freshness
from controller.rpc.history import compute_past_freshness, parse_as_of_time_ms, read_past_columns
from controller.rpc.services import ServicePart
from controller.scheduling.sliced_scan import SLICE_SIZE, iter_in_slices
from federation.errors import InvalidField
from souverix.v1 import node_pb2

#: The default fits on one screen. The maximum equals the maximum page size.
DEFAULT_GROUPS, MAX_GROUPS = 20, 1000

#: At up to 1.5 ms per node, the gate examines this many nodes within a client's default timeout.
MAX_EXAMINED_PER_COUNT = 5000


class NodeCounting(ServicePart):
    """Implements CountNodes."""

    async def count_nodes(self, request: node_pb2.CountNodesRequest, caller: Caller) -> node_pb2.CountNodesResponse:
        """Returns node counts grouped by a field. Supports point-in-time queries with `as_of_time`.

        Raises `InvalidField` if `max_groups` is negative, or the waits of the nodes cannot be found.
        """
        replica, selector = (
            self._replica,
            NodeSelector(self._replica, request, caller, has_waits=can_find_waits(request)),
        )
        grouping = Grouping(request.group_by)
        if grouping.reads_waits and not can_find_waits(request):
            raise InvalidField("group_by", f"is invalid: {WAITING_UNSUPPORTED}")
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
            reasons = await self._find_wait_reasons(selector) if selector.reads_waits or grouping.reads_waits else {}
            freshness = get_current_freshness(replica)
            snapshot = take_node_snapshot(replica, freshness, selector.domains())
            if reasons:
                snapshot.wait_reasons[list(reasons)] = list(reasons.values())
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

    async def _find_wait_reasons(self, selector: NodeSelector) -> dict[int, int]:
        """Returns `Snapshot.wait_reasons` for the rows that may wait and match. Raises `InvalidField`."""
        replica, domains, reasons = self._replica, selector.domains(), dict[int, int]()
        search = WaitSearch(replica, is_visible=lambda _: False)
        mask = selector.match_possible_rows(take_node_snapshot(replica, get_current_freshness(replica), domains))
        candidates = np.flatnonzero(await search.find_candidates(mask, domains))
        if len(candidates) > MAX_EXAMINED_PER_COUNT:
            raise InvalidField(
                "filter",
                f"selects too many nodes to count by `waiting`: {len(candidates):,} of the selected nodes have pending "
                f"changes, and the limit is {MAX_EXAMINED_PER_COUNT:,}; choose a smaller domain, or filter by other "
                "fields",
            )
        async for start in iter_in_slices(range(0, len(candidates), SLICE_SIZE), 1):
            rows, freshness = candidates[start : start + SLICE_SIZE], get_current_freshness(replica)
            snapshot = Snapshot(replica.nodes.columns, freshness.now_ms, {})
            search.examine(snapshot, freshness, rows)
            reasons.update(zip(rows.tolist(), snapshot.wait_reasons[rows].tolist(), strict=True))
        return reasons


def _to_counts_message(counts: GroupCounts) -> node_pb2.NodeCounts:
    return node_pb2.NodeCounts(
        node_count=counts.nodes, drifting_node_count=counts.drifting, not_live_node_count=counts.not_live
    )
