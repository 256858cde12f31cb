"""What a controller measures on its links: replication lag, clock skew, limits of children, backlogs of nodes."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import NamedTuple

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe, rough_extent
from controller.fleet.attention.rules import AttentionLimits, Severity
from controller.fleet.facts import find_node_home
from federation.sync.phases import SyncPhase
from souverix.v1 import attention_pb2

_PEERS = "souverixctl get peers"

CONTROLLER_SYNC_DEBT = AttentionKind(
    attention_pb2.ATTENTION_KIND_CONTROLLER_SYNC_DEBT,
    weight=10,
    title="{id} is far behind",
    group="{count} controllers are far behind in {domain}",
    group_step="get peers",
    dated=False,
    from_log=False,
)
CONTROLLER_CLOCK_SKEW = AttentionKind(
    attention_pb2.ATTENTION_KIND_CONTROLLER_CLOCK_SKEW,
    weight=10,
    title="The clock of {id} is off",
    group="{count} controllers have a clock that is off in {domain}",
    group_step="get peers",
    dated=False,
    from_log=False,
)


class PeerSignals(NamedTuple):
    """What a controller knows about a connected controller."""

    controller: str
    #: Age of the oldest event that the peer has not acknowledged, and the number of such events.
    behind_ms: int = 0
    events: int = 0
    skew_ms: int | None = None


@probe(leader_only=True)
def probe_peers(context: ProbeContext) -> Iterator[Condition]:
    """Checks each controller with which a session is syncing."""
    for view in context.peers():
        if view.phase is SyncPhase.SYNCING:
            lag = (view.debt.behind_ms, view.debt.events) if view.debt is not None else (0, 0)
            lag = lag if view.next_sync_ms is None else (0, 0)  # It is held back on purpose.
            peer = PeerSignals(view.controller, *lag, view.skew_ms)
            yield from check_peer(peer, context.domain, context.limits, context.now_ms)


def check_peer(
    peer: PeerSignals, domain: str, limits: AttentionLimits, now_ms: int
) -> Iterator[Condition]:
    """Yields the problems of a link, as seen by a controller of `domain`."""
    subject, severity = f"controllers/{peer.controller}", Severity.MEDIUM
    behind_s = peer.behind_ms / 1000
    if peer.events >= limits.controller_backlog or behind_s >= limits.controller_behind_s:
        message = "it is connected, but its acknowledgements are far behind this controller"
        by_events = peer.events / max(1, limits.controller_backlog)
        extent = rough_extent(max(by_events, behind_s / max(1.0, limits.controller_behind_s)))
        since_ms = now_ms - peer.behind_ms
        yield Condition(
            CONTROLLER_SYNC_DEBT, domain, subject, severity, since_ms, message, _PEERS, extent
        )
    if peer.skew_ms is not None and abs(peer.skew_ms) > limits.controller_clock_off_s * 1000:
        direction = "ahead of" if peer.skew_ms > 0 else "behind"
        message = f"its clock is {direction} this controller's by more than {limits.controller_clock_off_s:g} s"
        yield Condition(CONTROLLER_CLOCK_SKEW, domain, subject, severity, now_ms, message, _PEERS)


CHILD_LIMIT = AttentionKind(
    attention_pb2.ATTENTION_KIND_CHILD_LIMIT,
    weight=10,
    title="{id} has used most or all of what it may send",
    group="{count} children have used up most of their limits in {domain}",
    group_step="get peers",
    dated=False,
    from_log=False,
)

#: A child that has used this share of a limit is an item, before anything waits.
NEAR_LIMIT = 0.8


class LimitSignal(NamedTuple):
    """How much a child domain has used of what it may send to its parent."""

    child: str
    #: The largest share of a limit that is used.
    share: float
    #: Why data waits at the child, for each limit that is used up.
    waits: tuple[str, ...] = ()


@probe(leader_only=True)
def probe_child_limits(context: ProbeContext) -> Iterator[Condition]:
    """Checks each child that has limits."""
    for view in context.peers():
        if view.uses:
            share = max(use.used / use.limit for use in view.uses)
            signal = LimitSignal(view.domain, share, tuple(wait.reason for wait in view.waits))
            yield from check_limits(signal, context.domain, context.now_ms)


def check_limits(signal: LimitSignal, domain: str, now_ms: int) -> Iterator[Condition]:
    """Yields a condition if a child of `domain` has used most of a limit, or all of it."""
    if signal.waits:
        severity = Severity.HIGH
        message = (
            f"what it sends is slowed down, and the rest waits there: {'; '.join(signal.waits)}"
        )
    elif signal.share >= NEAR_LIMIT:
        severity = Severity.MEDIUM
        message = f"it has used more than {NEAR_LIMIT:.0%} of what it may send in a day"
    else:
        return
    subject = f"domains/{signal.child}"
    yield Condition(CHILD_LIMIT, domain, subject, severity, now_ms, message, _PEERS)


NODE_SYNC_DEBT = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_SYNC_DEBT,
    weight=8,
    title="{id} has a backlog that does not arrive",
    group="{count} nodes of {domain} have a backlog that does not arrive",
    dated=False,
    from_log=False,
)


class BacklogSignal(NamedTuple):
    """Reports that wait at a connected node."""

    node: str
    domain: str
    reports: int
    #: When the node last had no waiting reports.
    in_sync_ms: int


@probe(leader_only=True)
def probe_backlogs(context: ProbeContext) -> Iterator[Condition]:
    """Yields the connected nodes with many waiting reports."""
    replica, now_s = context.replica, time.monotonic()
    for node, reports, in_sync_s in replica.connectivity.backlogs(context.limits.node_backlog):
        home = find_node_home(replica.state, f"nodes/{node}")
        if home is not None:
            age_ms = int((now_s - in_sync_s) * 1000) if in_sync_s is not None else 0
            in_sync_ms = (context.now_ms - age_ms) // 1000 * 1000
            signal = BacklogSignal(node, home.domain, reports, in_sync_ms)
            yield backlog_condition(signal, context.limits)


def backlog_condition(signal: BacklogSignal, limits: AttentionLimits) -> Condition:
    """Returns the condition of a connected node with many waiting reports."""
    return Condition(
        NODE_SYNC_DEBT,
        signal.domain,
        f"nodes/{signal.node}",
        Severity.MEDIUM,
        signal.in_sync_ms,
        f"connected, with at least {limits.node_backlog} reports that have not arrived",
        f"souverixctl describe node {signal.node}",
        rough_extent(signal.reports / max(1, limits.node_backlog)),
        nodes=1,
    )
