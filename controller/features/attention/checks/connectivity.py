"""Nodes that are away, slow to return, or on a flapping link."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.node_check import (
    IN_SERVICE,
    MEASUREMENTS_AND_POLICIES,
    CheckedNode,
    Fleet,
    Members,
    node_check,
)
from controller.fleet.attention.rules import Severity
from controller.fleet.connectivity.schedule import is_scheduled_connection
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.facts import effective_ms
from federation.events.aspects import LINK_STATE
from souverix.formatting import format_exact_duration
from souverix.v1 import attention_pb2

#: How many changes of connectivity are read. More would make no difference in any window.
RECENT_CHANGES = 32

NODE_AUTONOMOUS = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_AUTONOMOUS,
    weight=5,
    title="{id} is cut off and runs autonomously",
    group="{count} nodes of {domain} are cut off and run autonomously",
    group_step="get nodes --domain {domain} --filter mode=AUTONOMOUS",
    needs_link=True,
)
NODE_DISCONNECTED = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_DISCONNECTED,
    weight=10,
    title="{id} is disconnected",
    group="{count} nodes of {domain} are disconnected",
    group_step="get nodes --domain {domain} --filter mode=DISCONNECTED",
    needs_link=True,
)
NODE_RECONNECT_STUCK = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_RECONNECT_STUCK,
    weight=10,
    title="{id} is stuck reconnecting",
    group="{count} nodes of {domain} are stuck reconnecting",
    needs_link=True,
    by_timeout=True,
)


def _members_by_mode(fleet: Fleet) -> Iterator[Members]:
    since_ms, limit_s = fleet.column("mode_since_ms"), fleet.limits.return_stuck_after_s
    yield Members(
        NODE_AUTONOMOUS, fleet.any_of("mode", Mode.AUTONOMOUS), since_ms, names_relay=True
    )
    yield Members(
        NODE_DISCONNECTED,
        fleet.any_of("mode", Mode.DISCONNECTED),
        since_ms,
        Severity.HIGH,
        names_relay=True,
    )
    returning = fleet.any_of("mode", Mode.RETURNING, Mode.REPLAYING)
    yield Members(NODE_RECONNECT_STUCK, fleet.has_lasted(returning, since_ms, limit_s), since_ms)


@node_check(
    stages=IN_SERVICE,
    candidates=lambda fleet: fleet.any_of(
        "mode", Mode.AUTONOMOUS, Mode.DISCONNECTED, Mode.RETURNING, Mode.REPLAYING
    ),
    members=_members_by_mode,
    ignores=MEASUREMENTS_AND_POLICIES,
)
def check_mode(node: CheckedNode) -> Iterator[Condition]:
    """Finds a node that is away, or takes too long to reconnect."""
    link, since_ms = node.dated_value(LINK_STATE, "since")
    backlog, limit_s = link.backlog_messages, node.limits.return_stuck_after_s
    waiting = f"; {backlog} report{'' if backlog == 1 else 's'} waited at it" if backlog else ""
    reason = ", ".join(filter(None, (link.reason, link.evidence))) or "no reason was recorded"
    mode: int = link.mode
    relay = link.relay and f"nodes/{link.relay}"
    if mode == Mode.AUTONOMOUS:
        message = f"cut off, running autonomously: {reason}{waiting}"
        yield replace(
            node.condition(NODE_AUTONOMOUS, since_ms, message, _history_step(node)), relay=relay
        )
    elif mode == Mode.DISCONNECTED:
        message = f"disconnected: {reason}{waiting}"
        step = _history_step(node)
        yield replace(
            node.condition(NODE_DISCONNECTED, since_ms, message, step, Severity.HIGH), relay=relay
        )
    elif mode in (Mode.RETURNING, Mode.REPLAYING) and node.has_lasted(since_ms, limit_s):
        message = f"{Mode(mode).name} for longer than {format_exact_duration(limit_s)}{waiting}"
        yield node.condition(NODE_RECONNECT_STUCK, since_ms, message, extent=float(max(1, backlog)))


NODE_FLAPPING = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_FLAPPING,
    weight=8,
    title="{id} has a flapping link",
    group="{count} nodes of {domain} have flapping links",
    dated=False,
    needs_link=True,
)


@node_check(
    stages=IN_SERVICE,
    candidates=lambda fleet: (
        fleet.column("mode_since_ms") > fleet.now_ms - int(fleet.limits.flap_window_s * 1000)
    ),
    ignores=MEASUREMENTS_AND_POLICIES,
)
def check_flapping(node: CheckedNode) -> Iterator[Condition]:
    """Finds a link that has changed too often. The history may be on disk, so it is read only after a recent change."""
    flaps, window_s = node.limits.flaps, node.limits.flap_window_s
    window_ms = int(window_s * 1000)
    _, since_ms = node.dated_value(LINK_STATE, "since")
    if since_ms <= node.now_ms - window_ms:
        return
    changes = node.history(node.subject, LINK_STATE)[-RECENT_CHANGES:]
    times_ms = (
        effective_ms(node.facts, node.key(LINK_STATE), write)
        for write in changes
        if not is_scheduled_connection(write.body())
    )
    recent_ms = [time_ms for time_ms in times_ms if time_ms > node.now_ms - window_ms]
    if len(recent_ms) >= flaps:
        node.requeue_at(recent_ms[-flaps] + window_ms)
        message = f"its connectivity has changed {flaps} times or more within {format_exact_duration(window_s)}"
        yield node.condition(NODE_FLAPPING, recent_ms[0], message, _history_step(node))


def _history_step(node: CheckedNode) -> str:
    return f"get history {node.id} --type connectivity"
