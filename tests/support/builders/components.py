"""Builds and reads the state of "app", the component of tests that need only one."""

from collections.abc import Mapping
from typing import Any, Final

from google.protobuf.struct_pb2 import Struct

from controller.fleet.configuration_drift import compute_configuration_hash
from souverix.v1.node_pb2 import ActualState, ComponentSpec, ComponentState, DesiredState
from souverix.v1.policy_pb2 import PolicySpec

APP: Final = "app"

Document = Mapping[str, Any] | Struct


def app(version: str = "", configuration: Document | None = None, updater: str = "") -> dict[str, ComponentSpec]:
    """Returns the `components` of a policy or a node override; empty if no argument declares anything."""
    spec = ComponentSpec(target_version=version, configuration=configuration, updater=updater)
    if configuration is not None:
        spec.configuration.SetInParent()
    return {APP: spec} if spec.ByteSize() else {}


def running_app(version: str = "", configuration: Document | None = None, **fields: Any) -> list[ComponentState]:
    """Returns the `components` of a node's report."""
    state = ComponentState(name=APP, version=version, configuration=configuration, **fields)
    if configuration is not None:
        state.configuration.SetInParent()
        state.config_hash = compute_configuration_hash(state.configuration)
    return [state]


def declared_app(spec: PolicySpec | DesiredState) -> ComponentSpec:
    """Returns the declared component, or an empty one. Unlike indexing, this never adds it to `spec`."""
    return spec.components.get(APP, ComponentSpec())


def app_state(actual: ActualState) -> ComponentState:
    """Returns the reported component, or an empty one."""
    return next((component for component in actual.components if component.name == APP), ComponentState())
