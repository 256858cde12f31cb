"""Derives the UPDATING and DEGRADED phases from the updates that a node reports.

These phases are for display only. They are never written to the log, where they could override a concurrent quarantine.
Code that acts on a node must use the recorded state.
"""

from typing import Final

from controller.fleet.lifecycle.stages import LifecycleStage
from souverix.formatting import enum_field_name
from souverix.known_good import OPEN_UPDATE_STATES, started_updates
from souverix.v1 import lifecycle_pb2, node_pb2

#: The unsuccessful final states of an update, each with a phrase that follows the component name. `{}` is the update's
#: target.
UNSUCCESSFUL_STATES: Final = {
    node_pb2.UPDATE_STATE_STUCK: "failed after the update to {} and could not be rolled back",
    node_pb2.UPDATE_STATE_ROLLED_BACK: "failed after the update to {} and was rolled back",
    node_pb2.UPDATE_STATE_FAILED: "could not be updated to {}",
    node_pb2.UPDATE_STATE_UNDONE: "had its update to {} undone",
}


def failed_updates(report: node_pb2.ActualState) -> dict[str, node_pb2.ComponentUpdate]:
    """Returns the latest update of each component whose latest update failed, by component name."""
    return {
        component.name: last_update
        for component in report.components
        for last_update in started_updates(component)[:1]
        if last_update.state in UNSUCCESSFUL_STATES
    }


def format_update(component: str, update: node_pb2.ComponentUpdate) -> str:
    """Describes an update, for example "gateway from 1.0 to 2.0"."""
    old_version, new_version = update.previous_version, update.version
    if new_version in ("", old_version):
        return f"{component} {new_version}".strip() + (" (configuration)" if update.config_hash else "")
    return f"{component} from {old_version} to {new_version}" if old_version else f"{component} to {new_version}"


def display_lifecycle(
    stored_lifecycle: lifecycle_pb2.LifecycleState, report: node_pb2.ActualState | None
) -> lifecycle_pb2.LifecycleState:
    """Returns the lifecycle state to display for a node.

    This is `stored_lifecycle`, unless the node is ACTIVE and has an update that is in progress or has failed.
    """
    if report is None or stored_lifecycle.phase != lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE:
        return stored_lifecycle
    causes = [
        (LifecycleStage.UPDATE, update.start_time, component.name, update)
        for component in report.components
        for update in component.updates
        if update.state in OPEN_UPDATE_STATES
    ] or [
        (LifecycleStage.DEGRADED, update.update_time, name, update)
        for name, update in failed_updates(report).items()
        if stored_lifecycle.accepted_failures.get(name) != update.start_time
    ]
    if not causes:
        return stored_lifecycle
    stage, start_time, name, update = min(causes, key=lambda cause: cause[1].ToNanoseconds())
    return lifecycle_pb2.LifecycleState(
        phase=stage.phase,
        last_transition_time=start_time if start_time.seconds else None,
        reason=f"update of {format_update(name, update)}: {enum_field_name(update, 'state')}",
        accepted_failures=stored_lifecycle.accepted_failures,
    )
