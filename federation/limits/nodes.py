"""The limits of node specs and desired states."""

import re
from collections.abc import Mapping

from federation.errors import InvalidField
from federation.limits.values import (
    MAX_WORD_BYTES,
    ApplyRule,
    check_labels,
    check_size,
    check_tags,
    check_text,
    enforce,
)
from souverix.v1 import node_pb2

#: Maximum number of components per node. Agents have the same limit.
MAX_COMPONENTS = 16

#: Valid component names. The agent configuration uses the same rule.
_COMPONENT_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


def check_node_spec(spec: node_pb2.NodeSpec, field: str = "spec", *, apply: ApplyRule = enforce) -> None:
    """Validates a node spec. Raises `InvalidWrite` for the first invalid field."""
    apply((), check_size, spec, field)
    apply(("display_name",), check_text, spec.display_name, f"{field}.display_name")
    for name in ("component_type", "region", "zone"):
        apply((name,), check_text, getattr(spec, name), f"{field}.{name}", MAX_WORD_BYTES)
    apply(("tags",), check_tags, spec.tags, field)
    apply(("labels",), check_labels, spec.labels, field)


def check_desired_state_limits(
    desired: node_pb2.DesiredState, field: str = "desired_state", *, apply: ApplyRule = enforce
) -> None:
    """Validates a node's override. Raises `InvalidWrite` for the first invalid field."""
    apply((), check_size, desired, field)
    apply((), _check_read_only_fields, desired, field)
    apply(("constraints",), check_constraints, desired.constraints, field)
    check_components(desired.components, f"{field}.components", apply)


def check_components(components: Mapping[str, node_pb2.ComponentSpec], field: str, apply: ApplyRule) -> None:
    """Validates the components of a policy or desired state. Raises `InvalidWrite` for the first invalid field."""
    apply(("components",), _check_component_count, len(components), field)
    for name in sorted(components):
        apply(("components", name), _check_component, name, components[name], field)


def check_constraints(constraints: node_pb2.Constraints, field: str) -> None:
    """Validates the constraints of the message at path `field`. Raises `InvalidField`."""
    battery = constraints.min_battery_pct
    if battery > 100:
        detail = f"must be a percentage from 0 to 100, got {battery}"
        raise InvalidField(f"{field}.constraints.min_battery_pct", detail)


def _check_read_only_fields(desired: node_pb2.DesiredState, field: str) -> None:
    if desired.policy:
        raise InvalidField(f"{field}.policy", "is read-only; policies select nodes by their tags")
    if desired.target_version:
        detail = f"is read-only; set {field}.components.NAME.target_version instead"
        raise InvalidField(f"{field}.target_version", detail)


def _check_component_count(count: int, field: str) -> None:
    if count > MAX_COMPONENTS:
        raise InvalidField(field, f"has more than {MAX_COMPONENTS} components")


def _check_component(name: str, spec: node_pb2.ComponentSpec, field: str) -> None:
    if not _COMPONENT_NAME.fullmatch(name):
        rule = "1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit"
        raise InvalidField(field, f"contains invalid component name {name[:80]!r}: expected {rule}")
    if not (spec.target_version or spec.updater or spec.HasField("configuration")):
        detail = "is empty: set target_version, configuration or updater, or omit the component"
        raise InvalidField(f"{field}.{name}", detail)
    check_text(spec.target_version, f"{field}.{name}.target_version", MAX_WORD_BYTES)
