"""Lets an agent that connects at intervals leave, once everything that waited for it has been sent (decision 116)."""

from __future__ import annotations

from google.protobuf.duration_pb2 import Duration

from controller.fleet.connectivity.schedule import MAX_INTERVAL_S
from controller.fleet.connectivity.table import MAX_BACKLOG
from controller.nodelink.link import Link
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.reports import ProtocolBroken
from souverix.agent.v1 import nodelink_pb2


def connect_interval_s(hello: nodelink_pb2.AgentHello) -> float:
    """Returns the longest time between two visits of an agent; 0 if it stays connected."""
    return _seconds(hello.connect_interval, MAX_INTERVAL_S)


def answer_leave_request(
    link_manager: LinkManager, link: Link, request: nodelink_pb2.LeaveRequest
) -> None:
    """Tells an agent whether it may leave. Raises `ProtocolBroken` if it does not connect at intervals."""
    if not link.connect_interval_s:
        raise ProtocolBroken("an agent that stays connected asks to leave")
    link.backlog_reports = min(request.backlog_reports, MAX_BACKLOG)
    link_manager.replica.connectivity.heard(link.node, None, link.backlog_reports, link.heard_s)
    # The agent has stayed, because earlier frames brought work. Commands were held back since then.
    has_stayed, link.granted_leave = link.granted_leave is not None, None
    if has_stayed:
        link_manager.dispatcher.link_opened(link)
    is_granted = not (
        has_stayed
        or link.awaits_desired_state
        or link.awaits_challenge
        or link_manager.dispatcher.has_work_for(link)
    )
    return_s = link.heard_s + _seconds(request.return_after, link.connect_interval_s)
    if is_granted:
        # A command behind the answer would count as sent, and never arrive.
        link.granted_leave = link.heard_s, return_s
        link_manager.dispatcher.link_closed(link)
    link.send(nodelink_pb2.ConnectResponse(leave_answer={"granted": is_granted}))


def _seconds(span: Duration, max_s: float) -> float:
    return min(max(0.0, span.seconds + span.nanos / 1e9), max_s)
