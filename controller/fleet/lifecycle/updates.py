"""Derives the phases UPDATING and DEGRADED from the updates that a node reports.

No event records them: it could win over a concurrent quarantine. They are only shown; whatever acts on a node reads the
recorded state.
"""

from __future__ import annotations

from typing import Final

from controller.fleet.lifecycle.stages import Stage
from souverix.formatting import enum_field_name
from souverix.known_good import OPEN_UPDATE_STATES, begun_updates
from souverix.v1 import lifecycle_pb2, node_pb2

#: How an update can end without success, and what this means for the component. `{}` is what it was to get.
UNSUCCESSFUL_STATES: Final = {
    node_pb2.UPDATE_STATE_STUCK: "did not work with {}, and the previous state could not be put back",
    node_pb2.UPDATE_STATE_ROLLED_BACK: "did not work with {}, and it was rolled back",
    node_pb2.UPDATE_STATE_FAILED: "did not get {}",
    node_pb2.UPDATE_STATE_UNDONE: "does not keep {}",
}


def is_replaced_soak(update: node_pb2.ComponentUpdate) -> bool:
    """Tells whether an update has ended only because another one began in its soak time. That is no fault."""
    return update.state == node_pb2.UPDATE_STATE_UNDONE and update.HasField("soak_start_time")


def failed_updates(report: node_pb2.ActualState) -> dict[str, node_pb2.ComponentUpdate]:
    """Returns the last update of each component, by its name, if that has failed."""
    return {
        component.name: last
        for component in report.components
        for last in begun_updates(component)[:1]
        if last.state in UNSUCCESSFUL_STATES and not is_replaced_soak(last)
    }


def format_update(component: str, update: node_pb2.ComponentUpdate) -> str:
    """Returns what an update changes, such as "gateway from 1.0 to 2.0"."""
    before, after = update.previous_version, update.version
    if after in ("", before):
        return f"{component} {after}".strip() + (" (configuration)" if update.config_hash else "")
    return f"{component} from {before} to {after}" if before else f"{component} to {after}"


def shown_lifecycle(
    recorded: lifecycle_pb2.LifecycleState, report: node_pb2.ActualState | None
) -> lifecycle_pb2.LifecycleState:
    """Returns the state that a node is shown in. It is `recorded` itself, unless that is ACTIVE and an update is in
    progress or has failed.
    """
    if report is None or recorded.phase != lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE:
        return recorded
    causes = [
        (Stage.UPDATE, update.start_time, component.name, update)
        for component in report.components
        for update in component.updates
        if update.state in OPEN_UPDATE_STATES
    ] or [
        (Stage.DEGRADED, update.update_time, name, update)
        for name, update in failed_updates(report).items()
        if recorded.accepted_failures.get(name) != update.start_time
    ]
    if not causes:
        return recorded
    stage, since, name, update = min(causes, key=lambda cause: cause[1].ToNanoseconds())
    return lifecycle_pb2.LifecycleState(
        phase=stage.phase,
        last_transition_time=since if since.seconds else None,
        reason=f"update of {format_update(name, update)}: {enum_field_name(update, 'state')}",
        accepted_failures=recorded.accepted_failures,
    )
