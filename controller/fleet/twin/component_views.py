"""Derives a node's top-level `target_version` and `reported_version` from its per-component versions.

The top-level version is that of the *primary* component: the component that matches the node's `component_type`, or
else the node's only component. Top-level versions are never stored, and must not be used to decide what a node runs.
"""

from collections.abc import Collection, Mapping
from typing import Final

from souverix.settings.applications import REMOVALS
from souverix.v1 import node_pb2

#: Sorted (component name, version) pairs. The primary component's version is repeated under `PRIMARY_COMPONENT`.
ComponentVersions = tuple[tuple[str, str], ...]

PRIMARY_COMPONENT: Final = ""


def find_primary_component(
    component_type: str, actual: node_pb2.ActualState | None, declared_names: Collection[str] = ()
) -> str:
    """Returns the component that provides the node's top-level version, or an empty string if the choice is ambiguous.

    `declared_names` is only used if the node reports no components, so that the target version and the reported version
    refer to the same component.
    """
    reported_components = actual.components if actual is not None else ()
    names = [component.name for component in reported_components if component.updater not in REMOVALS] or [
        *declared_names
    ]
    if component_type in names:
        return component_type
    return names[0] if len(names) == 1 else ""


def to_component_versions(versions: Mapping[str, str], primary_name: str) -> ComponentVersions:
    """Converts a version mapping to sorted pairs, repeating the primary version under `PRIMARY_COMPONENT`."""
    pairs = sorted(item for item in versions.items() if item[0] != PRIMARY_COMPONENT)
    return ((PRIMARY_COMPONENT, versions[primary_name]), *pairs) if versions.get(primary_name) else tuple(pairs)


def get_component_version(versions: ComponentVersions, component: str = PRIMARY_COMPONENT) -> str:
    """Returns a component's version (by default, the top-level version), or an empty string if it has none."""
    return next((version for name, version in versions if name == component), "")


def target_versions(
    desired: node_pb2.DesiredState, component_type: str, actual: node_pb2.ActualState | None
) -> ComponentVersions:
    """Returns the versions that a desired state declares for a node whose latest report is `actual`."""
    specs = desired.components.items()
    versions = {name: spec.target_version for name, spec in specs if spec.target_version}
    return to_component_versions(versions, find_primary_component(component_type, actual, versions))


def fill_target_versions(node: node_pb2.Node, versions: ComponentVersions) -> None:
    """Sets the per-component versions and the top-level version in a node's effective desired state."""
    desired = node.effective_desired_state.desired_state
    for name, version in versions:
        if name == PRIMARY_COMPONENT:
            desired.target_version = version
        else:
            desired.components[name].target_version = version


def reported_versions(component_type: str, actual: node_pb2.ActualState) -> ComponentVersions:
    """Returns each reported component's version, which is an empty string if the component has none."""
    versions = {component.name: component.version for component in actual.components}
    return to_component_versions(versions, find_primary_component(component_type, actual))


def reported_version(component_type: str, actual: node_pb2.ActualState) -> str:
    """Returns the reported version of the node's primary component, or an empty string."""
    return get_component_version(reported_versions(component_type, actual))
