"""Detects replication lag, controller clock skew, children near their sync limits, and node report backlogs."""

import time
from collections.abc import Iterator
from typing import NamedTuple

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.evidence import is_between_syncs
from controller.features.attention.probe import Cadence, ProbeContext, probe, quantize_extent
from controller.fleet.attention.rules import AttentionLimits, Severity
from controller.fleet.state_view import find_node_placement
from federation.sync.phases import SyncPhase
from souverix.v1 import attention_pb2

_GET_PEERS_COMMAND = "souverixctl get peers"

CONTROLLER_SYNC_DEBT = AttentionKind(
    attention_pb2.ATTENTION_KIND_CONTROLLER_SYNC_DEBT,
    weight=10,
    title="Replication to {id} is lagging",
    group_title="{count} controllers in {domain} have high replication lag",
    group_next_step="get peers",
    has_start_time=False,
    from_log=False,
    needs_connection=True,
)
CONTROLLER_CLOCK_SKEW = AttentionKind(
    attention_pb2.ATTENTION_KIND_CONTROLLER_CLOCK_SKEW,
    weight=10,
    title="Clock skew detected on {id}",
    group_title="{count} controllers in {domain} have clock skew",
    group_next_step="get peers",
    has_start_time=False,
    from_log=False,
    needs_connection=True,
)


class PeerSignals(NamedTuple):
    """The replication lag and clock skew of a connected peer."""

    controller: str
    #: Age of the oldest event that the peer has not acknowledged, and the number of such events.
    behind_ms: int = 0
    events: int = 0
    skew_ms: int | None = None


@probe(leader_only=True, cadence=Cadence.PER_PEER)
def probe_peers(context: ProbeContext) -> Iterator[Condition]:
    """Checks each peer that has an active sync session, or whose last session ended as planned."""
    for peer_status in context.peers():
        if peer_status.phase is SyncPhase.SYNCING:
            lag = (peer_status.debt.behind_ms, peer_status.debt.events) if peer_status.debt is not None else (0, 0)
            # Lag is expected between scheduled syncs.
            lag = lag if peer_status.next_sync_ms is None else (0, 0)
            peer = PeerSignals(peer_status.controller, *lag, peer_status.skew_ms)
        elif is_between_syncs(context, peer_status):
            peer = PeerSignals(peer_status.controller, skew_ms=peer_status.last_skew_ms)
        else:
            continue
        yield from check_peer(peer, context.domain, context.limits, context.now_ms)


def check_peer(peer: PeerSignals, domain: str, limits: AttentionLimits, now_ms: int) -> Iterator[Condition]:
    """Yields conditions in `domain` if a peer's replication lag or clock skew exceeds `limits`."""
    subject, severity = f"controllers/{peer.controller}", Severity.MEDIUM
    behind_s = peer.behind_ms / 1000
    if peer.events >= limits.controller_backlog or behind_s >= limits.controller_behind_s:
        message = "the peer has fallen far behind in acknowledging events"
        backlog_ratio = peer.events / max(1, limits.controller_backlog)
        extent = quantize_extent(max(backlog_ratio, behind_s / max(1.0, limits.controller_behind_s)))
        since_ms = now_ms - peer.behind_ms
        yield Condition(CONTROLLER_SYNC_DEBT, domain, subject, severity, since_ms, message, _GET_PEERS_COMMAND, extent)
    if peer.skew_ms is not None and abs(peer.skew_ms) > limits.controller_clock_skew_s * 1000:
        direction = "ahead of" if peer.skew_ms > 0 else "behind"
        message = (
            f"the peer's clock is more than {limits.controller_clock_skew_s:g}s {direction} this controller's clock"
        )
        yield Condition(CONTROLLER_CLOCK_SKEW, domain, subject, severity, now_ms, message, _GET_PEERS_COMMAND)


CHILD_LIMIT = AttentionKind(
    attention_pb2.ATTENTION_KIND_CHILD_LIMIT,
    weight=10,
    title="{id} is at or near its sync limit",
    group_title="{count} child domains of {domain} are at or near their sync limits",
    group_next_step="get peers",
    has_start_time=False,
    from_log=False,
)

#: Fraction of a limit at which a warning is raised, before throttling starts.
LIMIT_WARNING_FRACTION = 0.8


class LimitSignal(NamedTuple):
    """A child domain's usage of the limits on the data that it sends to its parent."""

    child: str
    #: The highest usage of any limit, as a fraction.
    used_fraction: float
    #: The throttling reason for each exhausted limit.
    throttle_reasons: tuple[str, ...] = ()


@probe(leader_only=True, cadence=Cadence.PER_PEER)
def probe_child_limits(context: ProbeContext) -> Iterator[Condition]:
    """Checks whether any child controller is at or near its sync limits."""
    for peer_status in context.peers():
        if peer_status.uses:
            used_fraction = max(usage.used / usage.limit for usage in peer_status.uses)
            signal = LimitSignal(peer_status.domain, used_fraction, tuple(wait.reason for wait in peer_status.waits))
            yield from check_limits(signal, context.domain, context.now_ms)


def check_limits(signal: LimitSignal, domain: str, now_ms: int) -> Iterator[Condition]:
    """Yields a condition if a child of `domain` is near a limit or is being throttled."""
    if signal.throttle_reasons:
        severity = Severity.HIGH
        reasons = "; ".join(signal.throttle_reasons)
        message = f"the child is being throttled and is queueing its remaining data: {reasons}"
    elif signal.used_fraction >= LIMIT_WARNING_FRACTION:
        severity = Severity.MEDIUM
        message = f"the child has used more than {LIMIT_WARNING_FRACTION:.0%} of its daily sync limit"
    else:
        return
    subject = f"domains/{signal.child}"
    yield Condition(CHILD_LIMIT, domain, subject, severity, now_ms, message, _GET_PEERS_COMMAND)


NODE_SYNC_DEBT = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_SYNC_DEBT,
    weight=8,
    title="{id} has a large report backlog",
    group_title="{count} nodes in {domain} have a large report backlog",
    has_start_time=False,
    from_log=False,
    needs_connection=True,
)


class BacklogSignal(NamedTuple):
    """A connected node's backlog of undelivered reports."""

    node: str
    domain: str
    reports: int
    #: When the node's backlog was last empty.
    in_sync_ms: int


@probe(leader_only=True)
def probe_backlogs(context: ProbeContext) -> Iterator[Condition]:
    """Yields a condition for each connected node with a large report backlog."""
    replica, now_s = context.replica, time.monotonic()
    for node, report_count, in_sync_s in replica.connectivity.backlogs(context.limits.node_backlog):
        placement = find_node_placement(replica.state, f"nodes/{node}")
        if placement is not None:
            age_ms = int((now_s - in_sync_s) * 1000) if in_sync_s is not None else 0
            in_sync_ms = (context.now_ms - age_ms) // 1000 * 1000
            signal = BacklogSignal(node, placement.domain, report_count, in_sync_ms)
            yield build_backlog_condition(signal, context.limits)


def build_backlog_condition(signal: BacklogSignal, limits: AttentionLimits) -> Condition:
    """Builds the condition for a connected node with a large report backlog."""
    return Condition(
        NODE_SYNC_DEBT,
        signal.domain,
        f"nodes/{signal.node}",
        Severity.MEDIUM,
        signal.in_sync_ms,
        f"the node has at least {limits.node_backlog} undelivered reports",
        f"souverixctl describe node {signal.node}",
        quantize_extent(signal.reports / max(1, limits.node_backlog)),
        nodes=1,
    )
