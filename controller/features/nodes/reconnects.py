"""Reports the progress of nodes that are replaying buffered reports after reconnecting."""

import time

from google.protobuf.timestamp_pb2 import Timestamp

from controller.auth.caller import Caller
from controller.fleet.state_view import timestamp
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.replays import ReplayStatus
from controller.replica.replica import Replica
from controller.rpc.paging import paginate
from controller.rpc.scopes import domain_filter
from controller.rpc.services import ServicePart
from controller.scheduling.steady_clock import wall_clock_ms
from federation.limits.values import check_id
from souverix.v1 import node_pb2, reconnect_pb2


class Reconnects(ServicePart):
    """Implements ListReconnects. Only the leader can serve it, because only the leader has node links."""

    def __init__(self, replica: Replica, link_manager: LinkManager) -> None:
        super().__init__(replica)
        self._link_manager = link_manager

    async def list_reconnects(
        self, request: node_pb2.ListReconnectsRequest, caller: Caller
    ) -> node_pb2.ListReconnectsResponse:
        """Returns a page of reconnecting nodes."""
        self._replica.require_leader()
        in_scope = domain_filter(self._replica, request, caller)
        if request.node:
            check_id(request.node, "node")
        replays = {
            replay.node: replay
            for replay in self._link_manager.replays
            if (not request.node or replay.node == request.node)
            and in_scope(replay.domain)
            and not (request.running_only and replay.ended_s is not None)
        }
        deferred_count = self._link_manager.connect_queue.waiting
        return paginate(
            request, sorted(replays), lambda node: _to_reconnect_message(replays[node]), deferred_nodes=deferred_count
        )


def _to_reconnect_message(replay: ReplayStatus) -> reconnect_pb2.Reconnect:
    now_s, now_ms = time.monotonic(), wall_clock_ms()

    def to_timestamp(monotonic_s: float) -> Timestamp:
        """Converts a monotonic time to a wall clock timestamp."""
        return timestamp(now_ms + round((monotonic_s - now_s) * 1000))

    message = reconnect_pb2.Reconnect(
        node=replay.node,
        domain=replay.domain,
        state=reconnect_pb2.SessionState.Name(replay.state),
        reports_total=replay.total,
        reports_staged=replay.staged,
        reports_applied=replay.applied,
        start_time=to_timestamp(replay.start_s),
        resumed_reports=replay.resumed,
        reason=replay.reason,
        rate_per_s=replay.rate_per_s(now_s),
        drift_objects=replay.drift_objects,
    )
    until_s = now_s if replay.ended_s is None else replay.ended_s
    message.elapsed.FromMilliseconds(int((until_s - replay.start_s) * 1000))
    if replay.ended_s is not None:
        message.end_time.CopyFrom(to_timestamp(replay.ended_s))
    elif message.HasField("rate_per_s"):
        remaining_s = max(0, replay.total - replay.arrived) / message.rate_per_s
        message.estimated_end_time.CopyFrom(to_timestamp(now_s + remaining_s))
    return message
