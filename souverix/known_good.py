"""Decides whether a reported state is good. Agents and controllers use the same rule."""

from __future__ import annotations

from typing import Final

from souverix.v1 import node_pb2

#: The states of an update that has begun, and not ended.
OPEN_UPDATE_STATES: Final = frozenset({
    node_pb2.UPDATE_STATE_APPLYING, node_pb2.UPDATE_STATE_VERIFYING,
    node_pb2.UPDATE_STATE_SOAKING, node_pb2.UPDATE_STATE_COMMITTING, node_pb2.UPDATE_STATE_ROLLING_BACK,
})  # fmt: skip


def begun_updates(component: node_pb2.ComponentState) -> list[node_pb2.ComponentUpdate]:
    """Returns the reported updates, the newest first, without one that is only being prepared.

    That touches nothing that runs, can wait for its content for days, and is not reported without a break.
    """
    return [each for each in component.updates if each.state != node_pb2.UPDATE_STATE_STAGING]


def good_state_of(report: node_pb2.ActualState) -> node_pb2.KnownGoodState | None:
    """Returns what a node runs according to a report, or None unless that is good as `KnownGoodState` defines it."""
    if report.runtime.health != node_pb2.RUNTIME_HEALTH_OK:
        return None
    good = node_pb2.KnownGoodState(
        report_time=report.report_time if report.HasField("report_time") else None,
    )
    for each in report.components:
        is_open = any(update.state in OPEN_UPDATE_STATES for update in each.updates)
        is_stuck = any(
            last.state == node_pb2.UPDATE_STATE_STUCK for last in begun_updates(each)[:1]
        )
        if is_open or is_stuck or each.damage or each.files.changed_paths:
            return None
        if each.version or each.config_hash:
            good.components.add(
                name=each.name,
                version=each.version,
                digest=each.digest,
                config_hash=each.config_hash,
                is_health_measured=each.health == node_pb2.RUNTIME_HEALTH_OK,
            )
    return good
