"""Describes the sync link of a domain's controller. Only a link's own ends know its backlog."""

from collections.abc import Callable

from controller.features.graph.health import EdgeEvaluator, HealthState, fill_health
from controller.fleet.state_view import committed_state, set_duration
from controller.sync.peer_view import PeerView
from federation.sync.phases import SyncPhase
from souverix.v1 import authority_pb2, graph_pb2

#: Returns the live status of one of this controller's peers, or None if there is none.
PeerFinder = Callable[[str], PeerView | None]


def describe_sync_link(
    record: authority_pb2.AuthorityRecord, evaluator: EdgeEvaluator, find_peer: PeerFinder
) -> graph_pb2.SyncLink | None:
    """Returns the link from a domain's controller to its upstream controller, or None if there is no such link."""
    child, parent = record.controller, evaluator.topology.serving_controller(record.parent)[1]
    if not child or parent in ("", child):
        return None
    freshness, hop = evaluator.freshness, evaluator.find_session_hop(child, parent)
    link = graph_pb2.SyncLink(upstream_controller=parent, mode=record.sync.mode or authority_pb2.SYNC_MODE_CONTINUOUS)
    if freshness.get_link_schedule(hop) is not None:
        # The child's configuration file can override the mode in its authority record.
        link.mode = authority_pb2.SYNC_MODE_PERIODIC
    condition = evaluator.evaluate_session(child, parent)
    fill_health(link.health, condition)
    if condition.health is HealthState.UNKNOWN:
        return link

    is_own = hop.near == committed_state(evaluator.state_view).controller
    peer = find_peer(hop.far) if is_own else None
    debt = peer.debt if peer is not None else None
    if debt is not None and hop.far == child:
        link.downstream_event_count = debt.events
    elif debt is not None:
        link.upstream_event_count = debt.events

    down_since_ms = freshness.get_link_down_since_ms(hop)
    is_open = down_since_ms is None or (peer is not None and peer.phase is SyncPhase.SYNCING)
    link.direction = graph_pb2.SYNC_DIRECTION_BOTH if is_open else graph_pb2.SYNC_DIRECTION_NONE
    if down_since_ms is None:
        if debt is not None:
            set_duration(link.lag, debt.behind_ms)
    elif synced_ms := max(down_since_ms, freshness.get_last_bundle_ms(hop.far)):
        set_duration(link.lag, max(0, freshness.now_ms - synced_ms))
    return link
