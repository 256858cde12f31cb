"""Stateless validation of the formats and limits of fields in fleet and policy requests."""

import re
from collections.abc import Mapping, Sequence

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.twin.value_limits import check_value_limits
from federation.errors import InvalidWrite
from federation.events.identifiers import is_valid_id
from souverix.settings.applications import REMOVALS, UPDATERS
from souverix.settings.time_windows import parse_windows
from souverix.v1 import domain_pb2, drift_pb2, graph_pb2, node_pb2, policy_pb2

#: Maximum size of a value in the log. Larger values are stored as blobs and referenced by digest.
MAX_VALUE_BYTES = 64 * 1024

#: Limits on tags and labels.
MAX_TAGS = 64
MAX_LABELS = 64
MAX_WORD_BYTES = 128
MAX_LABEL_VALUE_BYTES = 512

#: Maximum number of components per node. Agents have the same limit.
MAX_COMPONENTS = 16

#: Valid component names. The agent configuration uses the same rule.
_COMPONENT_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")

#: Maximum grace period in a quarantine rule.
MAX_QUARANTINE_AFTER_S = 30 * 24 * 3600

#: Maximum number of change freezes per domain. A domain needs a few per year, and past freezes can be removed.
MAX_FREEZES = 64

#: Maximum number of `child_limits` entries per domain. Matches a controller's limit on sync sessions.
MAX_CHILD_LIMITS = 1000

#: Maximum length of a display name or reason, which should be a single line.
MAX_TEXT_BYTES = 1024

ID_RULE = "1 to 63 lowercase letters, digits or '-', not starting or ending with '-'"


def _build_invalid_field(field: str, detail: str) -> InvalidWrite:
    """Builds the error for an invalid field."""
    return InvalidWrite(f"{field} {detail}", field=field)


def check_id(value: str, field: str) -> str:
    """Returns `value` if it is a valid ID, and raises `InvalidWrite` otherwise."""
    if not is_valid_id(value):
        problem = f"{value[:80]!r} is not a valid ID" if value else "is required"
        raise _build_invalid_field(field, f"{problem}: {ID_RULE}")
    return value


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
        raise _build_invalid_field(field, f'{name[:160]!r} is not of the form "{collection}/{{id}}"')
    return resource_id


def check_text(value: str, field: str, limit: int = MAX_TEXT_BYTES) -> None:
    """Raises `InvalidWrite` if a string is longer than `limit` bytes."""
    if len(value) * 4 > limit and len(value.encode()) > limit:
        raise _build_invalid_field(field, f"is longer than {limit} bytes")


def check_node_spec(spec: node_pb2.NodeSpec, field: str = "spec") -> None:
    """Validates a node spec. Raises `InvalidWrite` for the first invalid field."""
    check_size(spec, field)
    check_text(spec.display_name, f"{field}.display_name")
    check_text(spec.component_type, f"{field}.component_type", MAX_WORD_BYTES)
    check_text(spec.region, f"{field}.region", MAX_WORD_BYTES)
    check_text(spec.zone, f"{field}.zone", MAX_WORD_BYTES)
    _check_tags(spec.tags, field)
    check_labels(spec.labels, field)


def check_domain_spec(spec: domain_pb2.DomainSpec) -> None:
    """Validates a domain spec. Raises `InvalidWrite` for the first invalid field."""
    check_size(spec, "spec")
    check_text(spec.display_name, "spec.display_name")
    _check_tags(spec.tags, "spec")
    check_labels(spec.labels, "spec")
    rules = spec.quarantine
    for name in ("drift_after", "failed_after"):
        if rules.HasField(name):
            _check_quarantine_after(getattr(rules, name), f"spec.quarantine.{name}")
    _check_constraints(spec.constraints, "spec")
    if len(spec.freezes) > MAX_FREEZES:
        raise _build_invalid_field("spec.freezes", f"has more than {MAX_FREEZES} freezes; remove past freezes")
    for index, freeze in enumerate(spec.freezes):
        _check_freeze(freeze, f"spec.freezes[{index}]")
    _check_child_limits(spec)
    groups = spec.redundancy_groups
    if len(groups.label.encode()) > MAX_WORD_BYTES:
        raise _build_invalid_field("spec.redundancy_groups.label", f"is longer than {MAX_WORD_BYTES} bytes")
    if groups.max_unavailable and not groups.label:
        raise _build_invalid_field("spec.redundancy_groups.label", "is required if max_unavailable is set")


def _check_child_limits(spec: domain_pb2.DomainSpec) -> None:
    if len(spec.child_limits) > MAX_CHILD_LIMITS:
        raise _build_invalid_field("spec.child_limits", f"has more than {MAX_CHILD_LIMITS} limits")
    seen_domains = set()
    for index, limit in enumerate(spec.child_limits):
        field = f"spec.child_limits[{index}]"
        if limit.domain:
            check_id(limit.domain, f"{field}.domain")
        if limit.domain in seen_domains:
            raise _build_invalid_field(f"{field}.domain", f"duplicates the limit for {limit.domain or 'every child'}")
        seen_domains.add(limit.domain)


def _check_freeze(freeze: domain_pb2.ChangeFreeze, field: str) -> None:
    check_text(freeze.reason, f"{field}.reason")
    if not freeze.reason:
        raise _build_invalid_field(f"{field}.reason", "is required")
    if freeze.end_time.ToMilliseconds() <= freeze.start_time.ToMilliseconds():
        raise _build_invalid_field(f"{field}.end_time", "must be after start_time")


def _check_quarantine_after(duration: Duration, field: str) -> None:
    if not 0 < duration.seconds + duration.nanos / 1e9 <= MAX_QUARANTINE_AFTER_S:
        max_days = MAX_QUARANTINE_AFTER_S // 86_400
        raise _build_invalid_field(field, f"must be positive and at most {max_days} days")


def check_desired_state(desired: node_pb2.DesiredState, field: str = "desired_state") -> None:
    """Validates a node's override. Raises `InvalidWrite`."""
    check_size(desired, field)
    if desired.policy:
        raise _build_invalid_field(f"{field}.policy", "is read-only; policies select nodes by their tags")
    if desired.target_version:
        detail = f"is read-only; set {field}.components.NAME.target_version instead"
        raise _build_invalid_field(f"{field}.target_version", detail)
    if desired.HasField("constraints"):
        _check_constraints(desired.constraints, field)
    check_components(desired.components, f"{field}.components")


def check_policy_spec(spec: policy_pb2.PolicySpec) -> None:
    """Validates a policy spec. Raises `InvalidWrite` for the first invalid field."""
    check_size(spec, "spec")
    check_text(spec.display_name, "spec.display_name")
    check_text(spec.version, "spec.version", MAX_WORD_BYTES)
    _check_tags(spec.tags, "spec")
    if spec.HasField("constraints"):
        _check_constraints(spec.constraints, "spec")
    check_components(spec.components, "spec.components")
    if spec.HasField("drift_rules"):
        _check_drift_rules(spec.drift_rules)
    check_value_limits(spec.value_limits)


def check_components(components: Mapping[str, node_pb2.ComponentSpec], field: str) -> None:
    """Validates component specs. Raises `InvalidWrite` for the first invalid field."""
    if len(components) > MAX_COMPONENTS:
        raise _build_invalid_field(field, f"has more than {MAX_COMPONENTS} components")
    for name, spec in components.items():
        if not _COMPONENT_NAME.fullmatch(name):
            rule = "1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit"
            raise _build_invalid_field(field, f"contains invalid component name {name[:80]!r}: expected {rule}")
        if not (spec.target_version or spec.updater or spec.HasField("configuration")):
            detail = "is empty: set target_version, configuration or updater, or omit the component"
            raise _build_invalid_field(f"{field}.{name}", detail)
        if spec.updater not in ("", *UPDATERS, *REMOVALS):
            detail = f"must be one of {', '.join((*UPDATERS, *REMOVALS))}"
            raise _build_invalid_field(f"{field}.{name}.updater", detail)
        check_text(spec.target_version, f"{field}.{name}.target_version", MAX_WORD_BYTES)
        compute_configuration_hash(spec.configuration)


def _check_drift_rules(rules: drift_pb2.DriftRules) -> None:
    compute_configuration_hash(rules.defaults)
    valid_severities = drift_pb2.DriftSeverity.values()
    for field, severity in rules.severities.items():
        if severity == drift_pb2.DRIFT_SEVERITY_UNSPECIFIED or severity not in valid_severities:
            raise InvalidWrite(
                f"spec.drift_rules.severities[{field[:80]}] is not a valid severity; omit the entry to use the default",
                field="spec.drift_rules.severities",
            )


def _check_constraints(constraints: node_pb2.Constraints, field: str) -> None:
    window = constraints.maintenance_window
    if window and parse_windows(window) is None:
        raise _build_invalid_field(
            f"{field}.constraints.maintenance_window",
            f'{window[:80]!r} is invalid; use a format such as "Sun 02:00-04:00, Mon-Fri 01:00-05:00 Europe/Berlin"',
        )
    battery = constraints.min_battery_pct
    if battery > 100:
        detail = f"must be a percentage from 0 to 100, got {battery}"
        raise _build_invalid_field(f"{field}.constraints.min_battery_pct", detail)


def check_size(value: Message, field: str) -> None:
    """Raises `InvalidWrite` if a value is too large to store in the log."""
    size = value.ByteSize()
    if size > MAX_VALUE_BYTES:
        limit_text = f"limit {MAX_VALUE_BYTES}"
        raise _build_invalid_field(
            field, f"is too large ({size} bytes, {limit_text}); store large data separately and reference it by digest"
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
        raise _build_invalid_field("spec.type", f"must be one of {type_names}")
    if spec.type == graph_pb2.EDGE_TYPE_MEMBER and not spec.to_domain:
        raise InvalidWrite("the target of a MEMBER relationship must be a domain", field="spec.to_domain")
    check_text(spec.description, "spec.description")
    _check_tags(spec.tags, "spec")


def _check_tags(tags: Sequence[str], field: str) -> None:
    if len(tags) > MAX_TAGS:
        raise _build_invalid_field(f"{field}.tags", f"has more than {MAX_TAGS} tags")
    for index, tag in enumerate(tags):
        if not tag or len(tag.encode()) > MAX_WORD_BYTES:
            detail = f"is empty or longer than {MAX_WORD_BYTES} bytes"
            raise _build_invalid_field(f"{field}.tags[{index}]", detail)


def check_labels(labels: Mapping[str, str], field: str) -> None:
    """Validates the labels of the message at path `field`. Raises `InvalidWrite` if they exceed a limit."""
    field = f"{field}.labels"
    if len(labels) > MAX_LABELS:
        raise _build_invalid_field(field, f"has more than {MAX_LABELS} labels")
    for name, value in labels.items():
        if not name or len(name.encode()) > MAX_WORD_BYTES:
            raise _build_invalid_field(field, f"has a name that is empty or longer than {MAX_WORD_BYTES} bytes")
        if len(value.encode()) > MAX_LABEL_VALUE_BYTES:
            detail = f"{field}[{name}] is longer than {MAX_LABEL_VALUE_BYTES} bytes"
            raise InvalidWrite(detail, field=field)
