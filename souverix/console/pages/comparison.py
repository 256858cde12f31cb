"""What a node should have beside what it reports, value by value, and who declares it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from souverix.console.display import label
from souverix.formatting import whole_numbers
from souverix.v1 import drift_pb2, node_pb2

_PLAIN_NAME = re.compile(r'[^."\\\x00-\x20]+')


class Row(NamedTuple):
    """A value that a node should have, beside the one that it reports."""

    field: str
    desired: str
    actual: str
    #: How serious the difference is. Empty: there is none.
    severity: str = ""
    #: Name of the node or policy that declares the desired value. Empty: none does.
    source: str = ""
    #: Field for the page that explains the desired value; empty if there is none.
    why: str = ""


class WaivedRow(NamedTuple):
    """A difference that somebody accepted for a time."""

    row: Row
    waiver: drift_pb2.DriftWaiver


class Comparison(NamedTuple):
    """All values of a node."""

    different: list[Row]
    waived: list[WaivedRow]
    #: Values that are as they should be, or that nobody declares.
    same: list[Row]
    #: Further fields of the configuration that differ. The controller names only the first ones.
    more_count: int


def field_label(path: str) -> str:
    """Shortens the path of a component's field for display, to "sip version" or "sip:log.level"."""
    match = re.fullmatch(
        r'components\.("[^"]+"|[^.]+)\.(?:configuration\.(.+)|(?:target_)?(.+))', path
    )
    if match is None:
        return path
    component = match[1].strip('"')
    return f"{component}:{match[2]}" if match[2] else f"{component} {match[3]}"


def compare(node: node_pb2.Node) -> Comparison:
    """Compares the desired with the actual state of a node."""
    sources = node.effective_desired_state.decided_by
    different = [_with_source(row, sources) for row in _differences(node)]
    waived = [
        WaivedRow(_with_source(row, sources), each.waiver)
        for each in node.drift.waived
        for row in _waived_rows(each)
    ]
    listed = {row.field for row in (*different, *(each.row for each in waived))}
    config = node.drift.config_drift
    more_count = max(0, config.objects - len(config.details))
    same = [
        _with_source(row, sources)
        for row in _declared(node)
        if not _is_listed(row.field, listed) and (row.desired == row.actual or not more_count)
    ]
    return Comparison(different, waived, same, more_count)


def _differences(node: node_pb2.Node) -> Iterator[Row]:
    drift = node.drift
    for name, spec in sorted(node.effective_desired_state.desired_state.components.items()):
        if (path := _path(name, "target_version")) in drift.unknown_fields:
            yield Row(path, spec.target_version, "", "not reported")
    for version in drift.version_drifts:
        yield _version(version)
    for component in drift.component_drifts:
        yield _component(component)
    for field in drift.config_drift.details:
        yield _configuration(field)
    policy = drift.policy_drift
    if (policy.policy, policy.policy_version) != (policy.actual_policy, policy.actual_version):
        yield _policy(policy)
    for value in policy.values:
        yield _value(value)


def _waived_rows(waived: drift_pb2.WaivedDrift) -> Iterator[Row]:
    kind = waived.WhichOneof("difference")
    if kind is not None:
        show: Any = {
            "version": _version,
            "configuration": _configuration,
            "policy": _policy,
            "value": _value,
            "component": _component,
        }[kind]
        yield show(getattr(waived, kind))


def _version(version: drift_pb2.VersionDrift) -> Row:
    path = _path(version.component, "target_version")
    return Row(path, version.desired, _actual(version), label(version, "severity"))


def _component(component: drift_pb2.ComponentDrift) -> Row:
    severity = label(component, "severity")
    return Row(component.field, component.desired, _actual(component), severity)


def _actual(drift: drift_pb2.VersionDrift | drift_pb2.ComponentDrift) -> str:
    """Returns what the node has. The desired version differs by its content."""
    is_content = drift.impact in ("damaged", "other_content", "changed")
    return f"{drift.actual}, {drift.impact.replace('_', ' ')}" if is_content else drift.actual


def _configuration(field: drift_pb2.ConfigDifference) -> Row:
    desired, actual = (
        _text(MessageToDict(getattr(field, side))) if field.HasField(side) else "absent"
        for side in ("desired", "actual")
    )
    path = _path(field.component, f"configuration.{field.field}")
    return Row(path, desired, actual, label(field, "severity"))


def _policy(policy: drift_pb2.PolicyDrift) -> Row:
    desired = f"{policy.policy} {policy.policy_version}".strip()
    actual = f"{policy.actual_policy} {policy.actual_version}".strip()
    return Row("policy", desired, actual, label(policy, "severity"), why="governing_policy")


def _value(value: drift_pb2.ValueDrift) -> Row:
    return Row(value.value, value.limit, value.actual, label(value, "severity"), value.policy)


def _declared(node: node_pb2.Node) -> Iterator[Row]:
    """Yields the version and each configuration key of every component, whether they differ or not."""
    declared = node.effective_desired_state.desired_state.components
    reported = {each.name: each for each in node.actual_state.components}
    for name in sorted({*declared, *reported}):
        desired = declared.get(name, node_pb2.ComponentSpec())
        actual = reported.get(name, node_pb2.ComponentState())
        if desired.target_version or actual.version:
            yield Row(
                _path(name, "target_version"), desired.target_version or "any", actual.version
            )
        wanted, found = _fields(desired.configuration), _fields(actual.configuration)
        for key in sorted(wanted | found):
            yield Row(_path(name, f"configuration.{key}"), wanted.get(key, ""), found.get(key, ""))


def _path(component: str, field: str) -> str:
    return f"components.{_spelled(component)}.{field}"


def _spelled(name: str) -> str:
    """Returns a name as controllers spell it in a path."""
    return name if _PLAIN_NAME.fullmatch(name) else json.dumps(name, ensure_ascii=False)


def _fields(configuration: Message) -> dict[str, str]:
    """Returns the fields of nested objects, each with its path."""
    return dict(_flat(MessageToDict(configuration), ""))


def _flat(document: Mapping[str, Any], above: str) -> Iterator[tuple[str, str]]:
    for name, value in document.items():
        path = above + _spelled(name)
        if isinstance(value, dict) and value:
            yield from _flat(value, f"{path}.")
        else:
            yield path, _text(value)


def _text(value: Any) -> str:
    if isinstance(value, str):
        return value
    return json.dumps(whole_numbers(value), ensure_ascii=False, sort_keys=True)


def _is_listed(field: str, listed: set[str]) -> bool:
    """Tells whether a field, or an object around it, is among others."""
    return any(field == each or field.startswith(f"{each}.") for each in listed)


def _with_source(row: Row, sources: Mapping[str, str]) -> Row:
    """Adds who declares the desired value, and where this is explained."""
    field = row.field
    whole = min((each for each in sources if _is_listed(field, {each})), key=len, default="")
    if not whole:
        return row
    # A key that nothing declares has no source, but its page says so.
    source = sources.get(field, sources[whole]) if row.desired else ""
    return row._replace(source=source, why=f"effective_desired_state.desired_state.{field}")
