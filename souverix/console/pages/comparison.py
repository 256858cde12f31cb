"""Compares a node's desired and actual state field by field, and finds the source of each desired value."""

import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from souverix.client.explanations import format_value
from souverix.console.display import enum_label
from souverix.field_paths import quote_segment
from souverix.v1 import drift_pb2, node_pb2


class DriftRow(NamedTuple):
    """The desired and actual value of one field."""

    field: str
    desired: str
    actual: str
    #: The drift severity, or empty if the field has no drift.
    severity: str = ""
    #: The name of the node or policy that declares the desired value, if any.
    source: str = ""
    #: The field path to pass to the page that explains the desired value, or empty if there is no explanation.
    explain_path: str = ""


class WaivedRow(NamedTuple):
    """A drifted field that is covered by a temporary waiver."""

    row: DriftRow
    waiver: drift_pb2.DriftWaiver


class StateComparison(NamedTuple):
    """A node's fields, grouped by drift status."""

    drifted: list[DriftRow]
    waived: list[WaivedRow]
    #: Fields that match their desired value or have none.
    matching: list[DriftRow]
    #: The number of drifted configuration fields that the controller omitted from its truncated list.
    omitted_count: int


def field_label(path: str) -> str:
    """Shortens the path of a component's field for display, to "sip version" or "sip:log.level"."""
    match = re.fullmatch(r'components\.("[^"]+"|[^.]+)\.(?:configuration\.(.+)|(?:target_)?(.+))', path)
    if match is None:
        return path
    component = match[1].strip('"')
    return f"{component}:{match[2]}" if match[2] else f"{component} {match[3]}"


def compare(node: node_pb2.Node) -> StateComparison:
    """Compares a node's desired state with its actual state."""
    sources = node.effective_desired_state.decided_by
    drifted_rows = [_with_source(row, sources) for row in _drifted_rows(node)]
    waived_rows = [
        WaivedRow(_with_source(row, sources), waived_drift.waiver)
        for waived_drift in node.drift.waived
        for row in _waived_rows(waived_drift)
    ]
    listed_fields = {row.field for row in (*drifted_rows, *(waived_row.row for waived_row in waived_rows))}
    config = node.drift.config_drift
    omitted_count = max(0, config.objects - len(config.details))
    matching_rows = [
        _with_source(row, sources)
        for row in _all_component_rows(node)
        if not _is_covered_by_paths(row.field, listed_fields) and (row.desired == row.actual or not omitted_count)
    ]
    return StateComparison(drifted_rows, waived_rows, matching_rows, omitted_count)


def _drifted_rows(node: node_pb2.Node) -> Iterator[DriftRow]:
    drift = node.drift
    for name, spec in sorted(node.effective_desired_state.desired_state.components.items()):
        if (path := _get_component_path(name, "target_version")) in drift.unknown_fields:
            yield DriftRow(path, spec.target_version, "", "not reported")
    for version in drift.version_drifts:
        yield _build_version_row(version)
    for component in drift.component_drifts:
        yield _build_component_row(component)
    for field in drift.config_drift.details:
        yield _build_configuration_row(field)
    policy = drift.policy_drift
    if (policy.policy, policy.policy_version) != (policy.actual_policy, policy.actual_version):
        yield _build_policy_row(policy)
    for value in policy.values:
        yield _limit_row(value)


def _waived_rows(waived_drift: drift_pb2.WaivedDrift) -> Iterator[DriftRow]:
    kind = waived_drift.WhichOneof("difference")
    if kind is not None:
        build_row: Any = {
            "version": _build_version_row,
            "configuration": _build_configuration_row,
            "policy": _build_policy_row,
            "value": _limit_row,
            "component": _build_component_row,
        }[kind]
        yield build_row(getattr(waived_drift, kind))


def _build_version_row(version: drift_pb2.VersionDrift) -> DriftRow:
    path = _get_component_path(version.component, "target_version")
    return DriftRow(path, version.desired, _format_actual(version), enum_label(version, "severity"))


def _build_component_row(component: drift_pb2.ComponentDrift) -> DriftRow:
    severity = enum_label(component, "severity")
    return DriftRow(component.field, component.desired, _format_actual(component), severity)


def _format_actual(drift: drift_pb2.VersionDrift | drift_pb2.ComponentDrift) -> str:
    """Formats the actual value, appending the kind of mismatch if the installed content is corrupt or modified."""
    has_content_mismatch = drift.impact in ("damaged", "other_content", "changed")
    return f"{drift.actual}, {drift.impact.replace('_', ' ')}" if has_content_mismatch else drift.actual


def _build_configuration_row(field: drift_pb2.ConfigDifference) -> DriftRow:
    desired, actual = (
        format_value(MessageToDict(getattr(field, side))) if field.HasField(side) else "absent"
        for side in ("desired", "actual")
    )
    path = _get_component_path(field.component, f"configuration.{field.field}")
    return DriftRow(path, desired, actual, enum_label(field, "severity"))


def _build_policy_row(policy: drift_pb2.PolicyDrift) -> DriftRow:
    desired_policy = f"{policy.policy} {policy.policy_version}".strip()
    actual = f"{policy.actual_policy} {policy.actual_version}".strip()
    return DriftRow("policy", desired_policy, actual, enum_label(policy, "severity"), explain_path="governing_policy")


def _limit_row(value: drift_pb2.ValueDrift) -> DriftRow:
    return DriftRow(value.value, value.limit, value.actual, enum_label(value, "severity"), value.policy)


def _all_component_rows(node: node_pb2.Node) -> Iterator[DriftRow]:
    """Yields the version and each configuration key of every component, whether they differ or not."""
    specs = node.effective_desired_state.desired_state.components
    states = {component.name: component for component in node.actual_state.components}
    for name in sorted({*specs, *states}):
        desired_spec = specs.get(name, node_pb2.ComponentSpec())
        actual_state = states.get(name, node_pb2.ComponentState())
        if desired_spec.target_version or actual_state.version:
            yield DriftRow(
                _get_component_path(name, "target_version"), desired_spec.target_version or "any", actual_state.version
            )
        desired_config, actual_config = (
            _flatten_configuration(desired_spec.configuration),
            _flatten_configuration(actual_state.configuration),
        )
        for key in sorted(desired_config | actual_config):
            yield DriftRow(
                _get_component_path(name, f"configuration.{key}"),
                desired_config.get(key, ""),
                actual_config.get(key, ""),
            )


def _get_component_path(component: str, field: str) -> str:
    return f"components.{quote_segment(component)}.{field}"


def _flatten_configuration(configuration: Message) -> dict[str, str]:
    """Flattens a nested configuration into formatted values by field path."""
    return dict(_flatten(MessageToDict(configuration), ""))


def _flatten(document: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, str]]:
    for name, value in document.items():
        path = prefix + quote_segment(name)
        if isinstance(value, dict) and value:
            yield from _flatten(value, f"{path}.")
        else:
            yield path, format_value(value)


def _is_covered_by_paths(field: str, paths: set[str]) -> bool:
    """Returns whether `paths` contains a field or one of its parents."""
    return any(field == path or field.startswith(f"{path}.") for path in paths)


def _with_source(row: DriftRow, sources: Mapping[str, str]) -> DriftRow:
    """Adds two details to a row: the policy or node that set the desired value, and the "why?" link's field path."""
    field = row.field
    outermost_path = min((path for path in sources if _is_covered_by_paths(field, {path})), key=len, default="")
    if not outermost_path:
        return row
    # An undeclared key has no source, but still links to the explanation page.
    source = sources.get(field, sources[outermost_path]) if row.desired else ""
    return row._replace(source=source, explain_path=f"effective_desired_state.desired_state.{field}")
