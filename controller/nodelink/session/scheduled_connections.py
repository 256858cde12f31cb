"""Decides when an agent on a scheduled connection may disconnect: once all pending work has been sent to it."""

from google.protobuf.duration_pb2 import Duration

from controller.fleet.connectivity.schedule import MAX_INTERVAL_S
from controller.fleet.connectivity.table import MAX_BACKLOG
from controller.nodelink.link import Link
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.reports import LinkProtocolError
from souverix.agent.v1 import nodelink_pb2


def connect_interval_s(hello: nodelink_pb2.AgentHello) -> float:
    """Returns the agent's maximum interval between connections, or 0 if it is permanently connected."""
    return _clamp_seconds(hello.connect_interval, MAX_INTERVAL_S)


def answer_leave_request(link_manager: LinkManager, link: Link, request: nodelink_pb2.LeaveRequest) -> None:
    """Grants or denies an agent's request to disconnect until its next scheduled connection.

    Raises:
        LinkProtocolError: If the agent does not use scheduled connections.
    """
    if not link.connect_interval_s:
        raise LinkProtocolError("unexpected leave request from an agent that has no connection interval")
    link.backlog_reports = min(request.backlog_reports, MAX_BACKLOG)
    link_manager.replica.connectivity.record_heartbeat(link.node, None, link.backlog_reports, link.heard_s)
    # A repeated request means that the agent stayed connected to finish earlier work. Resume command delivery, which
    # was paused when the previous request was granted.
    is_repeated_request, link.disconnect_grant = link.disconnect_grant is not None, None
    if is_repeated_request:
        link_manager.dispatcher.link_opened(link)
    is_granted = not (
        is_repeated_request
        or link.awaits_desired_state
        or link.awaits_challenge
        or link_manager.dispatcher.has_pending_work(link)
    )
    reconnect_s = link.heard_s + _clamp_seconds(request.return_after, link.connect_interval_s)
    if is_granted:
        # Pause delivery. A command queued after the grant would be recorded as sent, but never arrive.
        link.disconnect_grant = link.heard_s, reconnect_s
        link_manager.dispatcher.link_closed(link)
    link.send(nodelink_pb2.ConnectResponse(leave_answer={"granted": is_granted}))


def _clamp_seconds(duration: Duration, max_s: float) -> float:
    return min(max(0.0, duration.seconds + duration.nanos / 1e9), max_s)
