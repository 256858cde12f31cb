"""Read-only shorthand views of a node's components: `target_version`, `reported_version` and the query columns.

The views show the component that matches the node's `component_type`, or else the node's only component. They are never
stored, and must not be used to decide what a node runs.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from souverix.settings.applications import REMOVALS
from souverix.v1 import node_pb2

#: Values by component name, sorted. The value of the viewed component is repeated under `VIEW`.
ByComponent = tuple[tuple[str, str], ...]

VIEW: Final = ""


def viewed_component(
    component_type: str, actual: node_pb2.ActualState | None, declared: Collection[str] = ()
) -> str:
    """Returns the component that the views show, or an empty string if the choice is ambiguous.

    `declared` is only used while the node reports no components, so that all views show the same component.
    """
    reported = actual.components if actual is not None else ()
    names = [component.name for component in reported if component.updater not in REMOVALS] or [
        *declared
    ]
    if component_type in names:
        return component_type
    return names[0] if len(names) == 1 else ""


def by_component(values: Mapping[str, str], viewed: str) -> ByComponent:
    """Converts per-component values to `ByComponent` form, repeating the value of `viewed` under `VIEW`."""
    pairs = sorted(item for item in values.items() if item[0] != VIEW)
    return ((VIEW, values[viewed]), *pairs) if values.get(viewed) else tuple(pairs)


def value_for(values: ByComponent, component: str = VIEW) -> str:
    """Returns the value of a component, or an empty string if it has none."""
    return next((value for name, value in values if name == component), "")


def target_versions(
    desired: node_pb2.DesiredState, component_type: str, actual: node_pb2.ActualState | None
) -> ByComponent:
    """Returns the versions that a desired state declares for a node whose latest report is `actual`."""
    specs = desired.components.items()
    versions = {name: spec.target_version for name, spec in specs if spec.target_version}
    return by_component(versions, viewed_component(component_type, actual, versions))


def fill_target_versions(node: node_pb2.Node, versions: ByComponent) -> None:
    """Sets the versions in a node's effective desired state, including the view."""
    desired = node.effective_desired_state.desired_state
    for name, version in versions:
        if name == VIEW:
            desired.target_version = version
        else:
            desired.components[name].target_version = version


def reported_versions(component_type: str, actual: node_pb2.ActualState) -> ByComponent:
    """Returns each reported component's version, which is an empty string if the component has none."""
    versions = {component.name: component.version for component in actual.components}
    return by_component(versions, viewed_component(component_type, actual))


def reported_version(component_type: str, actual: node_pb2.ActualState) -> str:
    """Returns the reported version of the viewed component, or an empty string."""
    return value_for(reported_versions(component_type, actual))
