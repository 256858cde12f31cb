"""Checks the fields of fleet and policy requests: formats and limits. Only the request itself is checked, not the
state.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

from controller.fleet.configuration_drift import configuration_hash
from controller.fleet.twin.value_limits import check_value_limits
from federation.errors import InvalidWrite
from federation.events.identifiers import is_valid_id
from souverix.settings.applications import REMOVALS, UPDATERS
from souverix.settings.time_windows import read_windows
from souverix.v1 import domain_pb2, drift_pb2, graph_pb2, node_pb2, policy_pb2

#: Largest value that the log holds. Larger values are kept elsewhere and named by digest.
MAX_VALUE_BYTES = 64 * 1024

#: Limits for tags and labels. They are enough for all criteria by which an operator searches, and few enough to read.
MAX_TAGS = 64
MAX_LABELS = 64
MAX_WORD_BYTES = 128
MAX_LABEL_VALUE_BYTES = 512

#: Most components of a node. Agents manage no more than this.
MAX_COMPONENTS = 16

#: Name of a component, as in the settings of agents.
_COMPONENT_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")

#: Longest delay that a quarantine rule may set.
MAX_QUARANTINE_AFTER_S = 30 * 24 * 3600

#: Freezes of a domain. There are a few in a year, and past ones can be removed.
MAX_FREEZES = 64

#: Limits for children in one domain: as many as a controller has sessions.
MAX_CHILD_LIMITS = 1000

#: Longest name or reason: a line, not a document.
MAX_TEXT_BYTES = 1024

ID_RULE = "1 to 63 lower-case letters, digits and '-', not beginning or ending with '-'"


def _invalid_field(field: str, detail: str) -> InvalidWrite:
    """Returns the error that says what is wrong with a field."""
    return InvalidWrite(f"{field} {detail}", field=field)


def check_id(value: str, field: str) -> str:
    """Returns a plain id. Raises `InvalidWrite` if it is not valid."""
    if not is_valid_id(value):
        problem = f"{value[:80]!r} is no id" if value else "is required"
        raise _invalid_field(field, f"{problem}: {ID_RULE}")
    return value


def check_domain_filter(domain: str) -> None:
    """Checks the domain filter of a list or watch request. An empty filter selects all domains. A domain that is not
    known here matches nothing, but is allowed, because it may become known later. Raises `InvalidWrite`.
    """
    if domain:
        check_id(domain, "domain")


def id_in_name(name: str, collection: str, field: str = "name") -> str:
    """Returns the id in a resource name such as "nodes/{id}". Raises `InvalidWrite`."""
    kind, _, resource_id = name.partition("/")
    if kind != collection or not is_valid_id(resource_id):
        raise _invalid_field(field, f'{name[:160]!r} is not of the form "{collection}/{{id}}"')
    return resource_id


def check_text(value: str, field: str, limit: int = MAX_TEXT_BYTES) -> None:
    """Checks the length of a text. `limit` is in bytes. Raises `InvalidWrite`."""
    if len(value) * 4 > limit and len(value.encode()) > limit:
        raise _invalid_field(field, f"is longer than {limit} bytes")


def check_node_spec(spec: node_pb2.NodeSpec, field: str = "spec") -> None:
    """Checks the declared description of a node. Raises `InvalidWrite`, which names the field."""
    check_size(spec, field)
    check_text(spec.display_name, f"{field}.display_name")
    check_text(spec.component_type, f"{field}.component_type", MAX_WORD_BYTES)
    check_text(spec.region, f"{field}.region", MAX_WORD_BYTES)
    check_text(spec.zone, f"{field}.zone", MAX_WORD_BYTES)
    _check_tags(spec.tags, field)
    check_labels(spec.labels, field)


def check_domain_spec(spec: domain_pb2.DomainSpec) -> None:
    """Checks the description of a domain. Raises `InvalidWrite`, which names the field."""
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
        raise _invalid_field(
            "spec.freezes", f"holds more than {MAX_FREEZES} freezes; remove past ones"
        )
    for number, freeze in enumerate(spec.freezes):
        _check_freeze(freeze, f"spec.freezes[{number}]")
    _check_child_limits(spec)


def _check_child_limits(spec: domain_pb2.DomainSpec) -> None:
    if len(spec.child_limits) > MAX_CHILD_LIMITS:
        raise _invalid_field("spec.child_limits", f"holds more than {MAX_CHILD_LIMITS} limits")
    limited = set()
    for number, limit in enumerate(spec.child_limits):
        field = f"spec.child_limits[{number}]"
        if limit.domain:
            check_id(limit.domain, f"{field}.domain")
        if limit.domain in limited:
            raise _invalid_field(
                f"{field}.domain", f"has two limits: {limit.domain or 'every child'}"
            )
        limited.add(limit.domain)


def _check_freeze(freeze: domain_pb2.ChangeFreeze, field: str) -> None:
    check_text(freeze.reason, f"{field}.reason")
    if not freeze.reason:
        raise _invalid_field(f"{field}.reason", "is required")
    if freeze.end_time.ToMilliseconds() <= freeze.start_time.ToMilliseconds():
        raise _invalid_field(f"{field}.end_time", "must be after start_time")


def _check_quarantine_after(span: Duration, field: str) -> None:
    if not 0 < span.seconds + span.nanos / 1e9 <= MAX_QUARANTINE_AFTER_S:
        days = MAX_QUARANTINE_AFTER_S // 86_400
        raise _invalid_field(field, f"must be longer than 0, and at most {days} days")


def accept_desired_state(desired: node_pb2.DesiredState, field: str = "desired_state") -> None:
    """Validates a node's override. Raises `InvalidWrite`."""
    check_size(desired, field)
    if desired.policy:
        check_id(desired.policy, f"{field}.policy")
    if desired.target_version:
        detail = f"is read-only; set {field}.components.NAME.target_version instead"
        raise _invalid_field(f"{field}.target_version", detail)
    if desired.HasField("constraints"):
        _check_constraints(desired.constraints, field)
    check_components(desired.components, f"{field}.components")


def check_policy_spec(spec: policy_pb2.PolicySpec) -> None:
    """Checks a policy. Raises `InvalidWrite`, which names the field."""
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
    """Checks what is declared for the components of nodes. Raises `InvalidWrite`, which names the field."""
    if len(components) > MAX_COMPONENTS:
        raise _invalid_field(field, f"holds more than {MAX_COMPONENTS} components")
    for name, spec in components.items():
        if not _COMPONENT_NAME.fullmatch(name):
            rule = "1 to 63 letters, digits, '.', '_' or '-', beginning with a letter or digit"
            raise _invalid_field(
                field, f"has the name {name[:80]!r}, which no component has: {rule}"
            )
        if not (spec.target_version or spec.updater or spec.HasField("configuration")):
            detail = (
                "declares nothing: set target_version, configuration or updater, or leave it out"
            )
            raise _invalid_field(f"{field}.{name}", detail)
        if spec.updater not in ("", *UPDATERS, *REMOVALS):
            detail = f"must be one of {', '.join((*UPDATERS, *REMOVALS))}"
            raise _invalid_field(f"{field}.{name}.updater", detail)
        check_text(spec.target_version, f"{field}.{name}.target_version", MAX_WORD_BYTES)
        configuration_hash(spec.configuration)


def _check_drift_rules(rules: drift_pb2.DriftRules) -> None:
    configuration_hash(rules.defaults)
    valid_severities = drift_pb2.DriftSeverity.values()
    for field, severity in rules.severities.items():
        if severity == drift_pb2.DRIFT_SEVERITY_UNSPECIFIED or severity not in valid_severities:
            raise InvalidWrite(
                f"spec.drift_rules.severities[{field[:80]}] is no severity; leave the field out for the usual one",
                field="spec.drift_rules.severities",
            )


def _check_constraints(constraints: node_pb2.Constraints, field: str) -> None:
    window = constraints.maintenance_window
    if window and read_windows(window) is None:
        raise _invalid_field(
            f"{field}.constraints.maintenance_window",
            f'{window[:80]!r} cannot be read; write it as in "Sun 02:00-04:00, Mon-Fri 01:00-05:00 Europe/Berlin"',
        )
    battery = constraints.min_battery_pct
    if battery > 100:
        detail = f"is {battery}; it is a percentage, 0 to 100"
        raise _invalid_field(f"{field}.constraints.min_battery_pct", detail)


def check_size(value: Message, field: str) -> None:
    """Checks the size of a value that is stored in the log. Raises `InvalidWrite`."""
    size = value.ByteSize()
    if size > MAX_VALUE_BYTES:
        limit_text = f"at most {MAX_VALUE_BYTES} are allowed"
        raise _invalid_field(
            field, f"is {size} bytes; {limit_text}: keep blobs elsewhere and name them by digest"
        )


def check_relationship(spec: graph_pb2.RelationshipSpec) -> None:
    """Checks a declared edge, as far as possible without the state. Raises `InvalidWrite`, which names the field."""
    check_size(spec, "spec")
    for end in ("from", "to"):
        set_fields = [f for f in (f"{end}_node", f"{end}_domain") if getattr(spec, f)]
        if len(set_fields) != 1:
            raise InvalidWrite(
                f"exactly one of spec.{end}_node and spec.{end}_domain is to be given",
                field=f"spec.{end}_node",
            )
        check_id(getattr(spec, set_fields[0]), f"spec.{set_fields[0]}")
    if (spec.from_node, spec.from_domain) == (spec.to_node, spec.to_domain):
        raise InvalidWrite("an edge leads from one end to another, not to itself", field="spec")
    if not graph_pb2.EDGE_TYPE_SIGNALING <= spec.type <= graph_pb2.EDGE_TYPE_MEMBER:
        type_names = ", ".join(graph_pb2.EdgeType.keys()[1 : graph_pb2.EDGE_TYPE_MEMBER + 1])
        raise _invalid_field("spec.type", f"is required: one of {type_names}")
    if spec.type == graph_pb2.EDGE_TYPE_MEMBER and not spec.to_domain:
        raise InvalidWrite("a membership leads to a domain", field="spec.to_domain")
    check_text(spec.description, "spec.description")
    _check_tags(spec.tags, "spec")


def _check_tags(tags: Sequence[str], field: str) -> None:
    if len(tags) > MAX_TAGS:
        raise _invalid_field(f"{field}.tags", f"holds more than {MAX_TAGS} tags")
    for number, tag in enumerate(tags):
        if not tag or len(tag.encode()) > MAX_WORD_BYTES:
            detail = f"is empty or longer than {MAX_WORD_BYTES} bytes"
            raise _invalid_field(f"{field}.tags[{number}]", detail)


def check_labels(labels: Mapping[str, str], field: str) -> None:
    """Checks the labels of the message that is called `field`. Raises `InvalidWrite`."""
    field = f"{field}.labels"
    if len(labels) > MAX_LABELS:
        raise _invalid_field(field, f"holds more than {MAX_LABELS} labels")
    for name, value in labels.items():
        if not name or len(name.encode()) > MAX_WORD_BYTES:
            raise _invalid_field(
                field, f"has a name that is empty or longer than {MAX_WORD_BYTES} bytes"
            )
        if len(value.encode()) > MAX_LABEL_VALUE_BYTES:
            detail = f"{field}[{name}] is longer than {MAX_LABEL_VALUE_BYTES} bytes"
            raise InvalidWrite(detail, field=field)
