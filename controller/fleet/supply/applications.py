"""Interprets node reports about applications, which are components that the desired state can add and remove."""

from souverix.settings.applications import MAX_APPLICATIONS, PURGED, REMOVALS, is_updater_satisfied
from souverix.v1 import drift_pb2, node_pb2


def get_reported_updater(actual: node_pb2.ActualState, name: str) -> str:
    """Returns an application's reported updater, which can also be "removed" or "purged".

    Returns an empty string if the component is not an application or its status is unknown.
    """
    for component in actual.components:
        if component.name == name:
            return component.updater
    return PURGED if actual.HasField("applications") else ""


def find_application_blocker(actual: node_pb2.ActualState, name: str, updater: str) -> str:
    """Returns why a node cannot add or remove a component, or an empty string if there is no known blocker."""
    if not actual.HasField("applications"):
        return ""
    if any(component.name == name and not component.is_application for component in actual.components):
        return f"{name} is declared in the node's local configuration file"
    if updater not in (*REMOVALS, *actual.applications.updaters):
        return f"updater {updater} is not allowed in the [applications] section of the node's configuration"
    if updater not in REMOVALS and get_reported_updater(actual, name) not in ("", updater, *REMOVALS):
        return "the application was installed by a different updater; remove it first"
    other_application_count = sum(
        other.is_application and other.name != name and other.updater != PURGED for other in actual.components
    )
    if other_application_count >= MAX_APPLICATIONS and updater not in REMOVALS:
        return f"the node has reached its limit of {MAX_APPLICATIONS} applications; purge an application first"
    return ""


def last_update_reason(component: node_pb2.ComponentState) -> str:
    """Returns the reason reported for an application's latest update, or an empty string."""
    return component.updates[0].reason if component.is_application and component.updates else ""


def compare_updater(
    actual: node_pb2.ActualState, component: node_pb2.ComponentState, drift: drift_pb2.ComponentDrift
) -> bool:
    """Compares a component's reported updater with `drift.desired`, and fills in `drift` if they differ.

    Returns False if the report does not contain enough information to compare them.
    """
    actual_updater = get_reported_updater(actual, component.name)
    if is_updater_satisfied(drift.desired, actual_updater):
        return True
    blocker = find_application_blocker(actual, component.name, drift.desired)
    drift.actual = "" if actual_updater == PURGED else actual_updater
    drift.blocker = blocker or last_update_reason(component)
    drift.severity = drift_pb2.DRIFT_SEVERITY_HIGH
    return bool(actual_updater or blocker)
