"""Read-only views of a node's components: `target_version`, `reported_version`, and the columns for queries.

The views show the component that the node's `component_type` names, or else its only one. They are never stored, and
nothing that decides what a node runs may depend on them.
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
    """Returns the component that the views show, or an empty string if it is ambiguous.

    The `declared` components count only while the node reports none, so that all views show the same component.
    """
    reported = actual.components if actual is not None else ()
    names = [each.name for each in reported if each.updater not in REMOVALS] or [*declared]
    if component_type in names:
        return component_type
    return names[0] if len(names) == 1 else ""


def by_component(values: Mapping[str, str], viewed: str) -> ByComponent:
    """Returns values by component name in hashable form, including the view."""
    named = sorted(each for each in values.items() if each[0] != VIEW)
    return ((VIEW, values[viewed]), *named) if values.get(viewed) else tuple(named)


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
    """Returns the version of each reported component. It is empty if the component has none."""
    versions = {each.name: each.version for each in actual.components}
    return by_component(versions, viewed_component(component_type, actual))


def reported_version(component_type: str, actual: node_pb2.ActualState) -> str:
    """Returns the reported version of the viewed component, or an empty string."""
    return value_for(reported_versions(component_type, actual))
