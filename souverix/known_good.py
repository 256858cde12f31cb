"""Determines whether a reported state is a known-good state. Agents and controllers share this rule."""

from typing import Final

from souverix.v1 import node_pb2

#: The states of an update that is in progress.
OPEN_UPDATE_STATES: Final = frozenset({
    node_pb2.UPDATE_STATE_APPLYING, node_pb2.UPDATE_STATE_VERIFYING,
    node_pb2.UPDATE_STATE_SOAKING, node_pb2.UPDATE_STATE_COMMITTING, node_pb2.UPDATE_STATE_ROLLING_BACK,
})  # fmt: skip


def started_updates(component: node_pb2.ComponentState) -> list[node_pb2.ComponentUpdate]:
    """Returns a component's reported updates, newest first, excluding any that is still staging.

    Staging does not affect the running software, can wait days for content, and is not reported continuously.
    """
    return [update for update in component.updates if update.state != node_pb2.UPDATE_STATE_STAGING]


def extract_known_good_state(report: node_pb2.ActualState) -> node_pb2.KnownGoodState | None:
    """Returns the `KnownGoodState` for a report, or None if the reported state does not qualify."""
    if report.runtime.health != node_pb2.RUNTIME_HEALTH_OK:
        return None
    good_state = node_pb2.KnownGoodState(report_time=report.report_time if report.HasField("report_time") else None)
    for component in report.components:
        is_updating = any(update.state in OPEN_UPDATE_STATES for update in component.updates)
        is_stuck = any(
            latest_update.state == node_pb2.UPDATE_STATE_STUCK for latest_update in started_updates(component)[:1]
        )
        if is_updating or is_stuck or component.damage or component.files.changed_paths:
            return None
        if component.version or component.config_hash:
            good_state.components.add(
                name=component.name,
                version=component.version,
                digest=component.digest,
                config_hash=component.config_hash,
                is_health_measured=component.health == node_pb2.RUNTIME_HEALTH_OK,
            )
    return good_state
