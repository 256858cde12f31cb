"""Decides whether a probe's silence shows that a problem has ended.

Problems that are derived from the event log keep their last known state. A probe, however, can lose sight of a problem:
a peer's clock is measured only in a sync session, and a new leader has not seen who called the previous one.
"""

import time

from controller.features.attention.conditions import Cause
from controller.features.attention.probe import ProbeContext
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.lifecycle.stages import LifecycleStage, get_lifecycle_stage
from controller.fleet.revocation.entries import CALLER_TTL_MS
from controller.fleet.state_view import find_node_placement
from controller.fleet.twin.hops import is_behind_air_gap
from controller.fleet.twin.progress import is_revoked
from controller.sync.peer_view import PeerView
from federation.events.aspects import LIFECYCLE
from federation.sync.phases import SyncPhase

#: How long a new leader listens before it concludes that a caller has stopped. No caller is remembered for longer.
LISTENING_PERIOD_S = CALLER_TTL_MS / 1000


def is_out_of_sight(context: ProbeContext, cause: Cause) -> bool:
    """Returns whether a problem is measured over a connection that is down, and that is expected to return."""
    collection, _, name = cause.subject.partition("/")
    if not (cause.kind.needs_connection and context.replica.is_leader):
        return False
    if collection == "nodes":
        return _is_node_expected_back(context, cause)
    return collection == "controllers" and _is_peer_expected_back(context, name)


def _is_node_expected_back(context: ProbeContext, cause: Cause) -> bool:
    replica = context.replica
    placement = find_node_placement(replica.state, cause.subject)
    if placement is None or placement.domain in replica.state.authority.retired:
        return False
    if delivering_controller(replica.state.authority, placement.domain) != context.controller:
        return False
    lifecycle = LIFECYCLE.read(replica.state, placement.domain, cause.subject)
    if lifecycle is not None and get_lifecycle_stage(lifecycle) is LifecycleStage.RETIRED:
        return False
    link = replica.connectivity.get_measurements(cause.subject.partition("/")[2], time.monotonic())
    return link is None or not link.linked


def _is_peer_expected_back(context: ProbeContext, controller: str) -> bool:
    peer = next((peer for peer in context.peers() if peer.controller == controller), None)
    if peer is None or peer.phase is SyncPhase.SYNCING or is_between_syncs(context, peer):
        return False
    return _can_connect(context, peer)


def is_between_syncs(context: ProbeContext, peer: PeerView) -> bool:
    """Returns whether a peer's last session ended as planned. Such a session can be too short for a probe to see it."""
    return peer.last_skew_ms is not None and _can_connect(context, peer)


def _can_connect(context: ProbeContext, peer: PeerView) -> bool:
    state = context.replica.state
    return not (is_revoked(state, peer.controller) or is_behind_air_gap(state, peer.domain))
