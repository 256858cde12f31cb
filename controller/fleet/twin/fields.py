"""Stateless validation of the fields in fleet and policy requests, on top of the limits in `federation.limits`."""

from collections.abc import Mapping

from controller.fleet.configuration_drift import compute_configuration_hash
from federation.errors import InvalidField, InvalidWrite
from federation.limits.domains import check_domain_limits
from federation.limits.nodes import check_desired_state_limits
from federation.limits.policies import check_policy_limits
from federation.limits.values import check_id, check_size, check_tags, check_text
from souverix.settings.applications import REMOVALS, UPDATERS
from souverix.settings.time_windows import parse_windows
from souverix.typed_values import describe_invalid_name, is_valid_id
from souverix.v1 import domain_pb2, graph_pb2, node_pb2, policy_pb2


def check_domain_filter(domain: str) -> None:
    """Validates the domain filter of a list or watch request. Raises `InvalidWrite` if it is malformed.

    An empty filter selects all domains. An unknown domain is allowed and matches nothing, because it may appear later.
    """
    if domain:
        check_id(domain, "domain")


def parse_resource_id(name: str, collection: str, field: str = "name") -> str:
    """Extracts the ID from a resource name such as "nodes/{id}". Raises `InvalidWrite` if the name is malformed."""
    kind, _, resource_id = name.partition("/")
    if kind != collection or not is_valid_id(resource_id):
        raise InvalidField(field, describe_invalid_name(name, f"{collection}/{{id}}"))
    return resource_id


def check_domain_spec(spec: domain_pb2.DomainSpec) -> None:
    """Validates a domain spec. Raises `InvalidWrite` for the first invalid field."""
    check_domain_limits(spec)
    _check_window(spec.constraints, "spec")


def check_desired_state(desired: node_pb2.DesiredState, field: str = "desired_state") -> None:
    """Validates a node's override. Raises `InvalidWrite`."""
    check_desired_state_limits(desired, field)
    _check_window(desired.constraints, field)
    _check_component_values(desired.components, f"{field}.components")


def check_policy_spec(spec: policy_pb2.PolicySpec) -> None:
    """Validates a policy spec, except for its node filters. Raises `InvalidWrite` for the first invalid field."""
    check_policy_limits(spec)
    _check_window(spec.constraints, "spec")
    _check_component_values(spec.components, "spec.components")
    compute_configuration_hash(spec.drift_rules.defaults)


def _check_component_values(components: Mapping[str, node_pb2.ComponentSpec], field: str) -> None:
    for name, spec in components.items():
        if spec.updater not in ("", *UPDATERS, *REMOVALS):
            detail = f"must be one of {', '.join((*UPDATERS, *REMOVALS))}"
            raise InvalidField(f"{field}.{name}.updater", detail)
        compute_configuration_hash(spec.configuration)


def _check_window(constraints: node_pb2.Constraints, field: str) -> None:
    window = constraints.maintenance_window
    if window and parse_windows(window) is None:
        raise InvalidField(
            f"{field}.constraints.maintenance_window",
            f'{window[:80]!r} is invalid; use a format such as "Sun 02:00-04:00, Mon-Fri 01:00-05:00 Europe/Berlin"',
        )


def check_relationship(spec: graph_pb2.RelationshipSpec) -> None:
    """Validates a relationship spec without reading the state. Raises `InvalidWrite` for the first invalid field."""
    check_size(spec, "spec")
    for end in ("from", "to"):
        set_fields = [name for name in (f"{end}_node", f"{end}_domain") if getattr(spec, name)]
        if len(set_fields) != 1:
            raise InvalidWrite(
                f"exactly one of spec.{end}_node and spec.{end}_domain must be set", field=f"spec.{end}_node"
            )
        check_id(getattr(spec, set_fields[0]), f"spec.{set_fields[0]}")
    if (spec.from_node, spec.from_domain) == (spec.to_node, spec.to_domain):
        raise InvalidWrite("the source and target of a relationship must be different", field="spec")
    if not graph_pb2.EDGE_TYPE_SIGNALING <= spec.type <= graph_pb2.EDGE_TYPE_MEMBER:
        type_names = ", ".join(graph_pb2.EdgeType.keys()[1 : graph_pb2.EDGE_TYPE_MEMBER + 1])
        raise InvalidField("spec.type", f"must be one of {type_names}")
    if spec.type == graph_pb2.EDGE_TYPE_MEMBER and not spec.to_domain:
        raise InvalidWrite("the target of a MEMBER relationship must be a domain", field="spec.to_domain")
    check_text(spec.description, "spec.description")
    check_tags(spec.tags, "spec")
