"""Detects nodes that are offline, stuck reconnecting, or on a flapping link."""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.node_check import (
    IN_SERVICE,
    MEASUREMENTS_AND_POLICIES,
    CheckedNode,
    GroupMembers,
    Mask,
    NodeBatch,
    node_check,
)
from controller.fleet.attention.rules import Severity
from controller.fleet.connectivity.schedule import is_scheduled_connection
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.state_view import get_effective_ms
from federation.events.aspects import LINK_STATE
from souverix.formatting import format_exact_duration
from souverix.v1 import attention_pb2

#: Maximum number of recent connectivity changes examined for flapping.
MAX_RECENT_CHANGES = 32

NODE_AUTONOMOUS = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_AUTONOMOUS,
    weight=5,
    title="{id} is offline and running autonomously",
    group_title="{count} nodes in {domain} are offline and running autonomously",
    group_next_step="get nodes --domain {domain} --filter mode=AUTONOMOUS",
    needs_link=True,
)
NODE_DISCONNECTED = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_DISCONNECTED,
    weight=10,
    title="{id} is disconnected",
    group_title="{count} nodes in {domain} are disconnected",
    group_next_step="get nodes --domain {domain} --filter mode=DISCONNECTED",
    needs_link=True,
)
NODE_RECONNECT_STUCK = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_RECONNECT_STUCK,
    weight=10,
    title="{id} is stuck reconnecting",
    group_title="{count} nodes in {domain} are stuck reconnecting",
    needs_link=True,
    is_timeout_based=True,
)


def _members_by_mode(fleet: NodeBatch) -> Iterator[GroupMembers]:
    """Selects the autonomous, disconnected and stuck nodes in a batch, for grouped attention items."""
    since_ms, limit_s = fleet.column("mode_since_ms"), fleet.limits.reconnect_stuck_after_s
    yield GroupMembers(NODE_AUTONOMOUS, fleet.any_of("mode", Mode.AUTONOMOUS), since_ms)
    yield GroupMembers(NODE_DISCONNECTED, fleet.any_of("mode", Mode.DISCONNECTED), since_ms, Severity.HIGH)
    is_reconnecting = fleet.any_of("mode", Mode.RETURNING, Mode.REPLAYING)
    yield GroupMembers(NODE_RECONNECT_STUCK, fleet.has_lasted(is_reconnecting, since_ms, limit_s), since_ms)


@node_check(
    stages=IN_SERVICE,
    candidates=lambda fleet: fleet.any_of("mode", Mode.AUTONOMOUS, Mode.DISCONNECTED, Mode.RETURNING, Mode.REPLAYING),
    members=_members_by_mode,
    ignores=MEASUREMENTS_AND_POLICIES,
)
def check_mode(node: CheckedNode) -> Iterator[Condition]:
    """Checks whether a node is offline or is taking too long to reconnect."""
    link, since_ms = node.value_with_time(LINK_STATE, "since")
    backlog, limit_s = link.backlog_messages, node.limits.reconnect_stuck_after_s
    backlog_note = f"; {backlog} report{'' if backlog == 1 else 's'} queued on the node" if backlog else ""
    reason = ", ".join(filter(None, (link.reason, link.evidence))) or "no reason was recorded"
    mode: int = link.mode
    relay = link.relay and f"nodes/{link.relay}"
    if mode == Mode.AUTONOMOUS:
        message = f"offline and running autonomously: {reason}{backlog_note}"
        yield replace(node.condition(NODE_AUTONOMOUS, since_ms, message, _get_history_command(node)), relay=relay)
    elif mode == Mode.DISCONNECTED:
        message = f"disconnected: {reason}{backlog_note}"
        next_step = _get_history_command(node)
        yield replace(node.condition(NODE_DISCONNECTED, since_ms, message, next_step, Severity.HIGH), relay=relay)
    elif mode in (Mode.RETURNING, Mode.REPLAYING) and node.has_lasted(since_ms, limit_s):
        message = f"{Mode(mode).name} for longer than {format_exact_duration(limit_s)}{backlog_note}"
        yield node.condition(NODE_RECONNECT_STUCK, since_ms, message, extent=float(max(1, backlog)))


NODE_FLAPPING = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_FLAPPING,
    weight=8,
    title="{id} has a flapping link",
    group_title="{count} nodes in {domain} have flapping links",
    has_start_time=False,
    needs_link=True,
)


def _may_be_flapping(fleet: NodeBatch) -> Mask:
    """Selects the nodes whose connectivity has changed recently, except new nodes that have only just connected."""
    window_start_ms = fleet.now_ms - int(fleet.limits.flap_window_s * 1000)
    is_recent = np.greater(fleet.column("mode_since_ms"), window_start_ms)
    return is_recent & ~fleet.column("is_first_mode") if fleet.limits.flaps > 1 else is_recent


@node_check(stages=IN_SERVICE, candidates=_may_be_flapping, ignores=MEASUREMENTS_AND_POLICIES)
def check_flapping(node: CheckedNode) -> Iterator[Condition]:
    """Checks whether a node's connectivity has changed too often.

    The history may have to be loaded from disk, so it is read only if the latest change is recent.
    """
    flap_threshold, window_s = node.limits.flaps, node.limits.flap_window_s
    window_ms = int(window_s * 1000)
    _, since_ms = node.value_with_time(LINK_STATE, "since")
    if since_ms <= node.now_ms - window_ms:
        return
    changes = node.history(node.subject, LINK_STATE)[-MAX_RECENT_CHANGES:]
    times_ms = (
        get_effective_ms(node.state_view, node.key(LINK_STATE), write)
        for write in changes
        if not is_scheduled_connection(write.body())
    )
    recent_ms = [time_ms for time_ms in times_ms if time_ms > node.now_ms - window_ms]
    if len(recent_ms) >= flap_threshold:
        node.requeue_at(recent_ms[-flap_threshold] + window_ms)
        message = f"connectivity changed at least {flap_threshold} times within {format_exact_duration(window_s)}"
        yield node.condition(NODE_FLAPPING, recent_ms[0], message, _get_history_command(node))


def _get_history_command(node: CheckedNode) -> str:
    return f"get events {node.id} --kind connectivity"
