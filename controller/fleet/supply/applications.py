"""What a node's report says about the components that declarations add and remove (decision 153)."""

from __future__ import annotations

from souverix.settings.applications import MAX_APPLICATIONS, PURGED, REMOVALS, is_as_declared
from souverix.v1 import drift_pb2, node_pb2


def reported_updater(actual: node_pb2.ActualState, name: str) -> str:
    """Returns the updater of an application, "removed" or "purged". Empty: it is none, or that is not known."""
    for each in actual.components:
        if each.name == name:
            return each.updater
    return PURGED if actual.HasField("applications") else ""


def why_impossible(actual: node_pb2.ActualState, name: str, updater: str) -> str:
    """Returns why a node cannot add or remove a component, for people; empty if nothing is known against it."""
    if not actual.HasField("applications"):
        return ""
    if any(each.name == name and not each.is_application for each in actual.components):
        return f"{name} is declared in the node's own settings"
    if updater not in (*REMOVALS, *actual.applications.updaters):
        return f"the node's owner has not allowed the updater {updater} in [applications]"
    if updater not in REMOVALS and reported_updater(actual, name) not in ("", updater, *REMOVALS):
        return "it is installed by another updater: remove it first"
    others = sum(
        e.is_application and e.name != name and e.updater != PURGED for e in actual.components
    )
    if others >= MAX_APPLICATIONS and updater not in REMOVALS:
        return f"the node has {MAX_APPLICATIONS} applications: purge one"
    return ""


def last_reason(component: node_pb2.ComponentState) -> str:
    """Returns what a node says about the last update of an application; empty if nothing."""
    return component.updates[0].reason if component.is_application and component.updates else ""


def compare_updater(
    actual: node_pb2.ActualState,
    component: node_pb2.ComponentState,
    drift: drift_pb2.ComponentDrift,
) -> bool:
    """Completes a drift that has the desired updater. If all is well, it gets no severity. False: unknown."""
    found = reported_updater(actual, component.name)
    if is_as_declared(drift.desired, found):
        return True
    blocker = why_impossible(actual, component.name, drift.desired)
    drift.actual = "" if found == PURGED else found
    drift.blocker = blocker or last_reason(component)
    drift.severity = drift_pb2.DRIFT_SEVERITY_HIGH
    return bool(found or blocker)
