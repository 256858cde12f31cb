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
    #: Name of the node, policy or rollout that declares the desired value. Empty: none does.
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
    if "target_version" in drift.unknown_fields:
        desired = node.effective_desired_state.desired_state.target_version
        yield Row("version", desired, "", "not reported")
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
    return Row("version", version.desired, _actual(version), label(version, "severity"))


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
    return Row(f"configuration.{field.field}", desired, actual, label(field, "severity"))


def _policy(policy: drift_pb2.PolicyDrift) -> Row:
    desired = f"{policy.policy} {policy.policy_version}".strip()
    actual = f"{policy.actual_policy} {policy.actual_version}".strip()
    return Row("policy", desired, actual, label(policy, "severity"), why="governing_policy")


def _value(value: drift_pb2.ValueDrift) -> Row:
    return Row(value.value, value.limit, value.actual, label(value, "severity"), value.policy)


def _declared(node: node_pb2.Node) -> Iterator[Row]:
    """Yields the version and each field of the configuration, whether they differ or not."""
    desired, actual = node.effective_desired_state.desired_state, node.actual_state
    if desired.target_version or actual.reported_version:
        yield Row("version", desired.target_version or "any", actual.reported_version)
    wanted, found = (_fields(state.configuration) for state in (desired, actual))
    for path in sorted(wanted | found):
        yield Row(f"configuration.{path}", wanted.get(path, ""), found.get(path, ""))


def _fields(configuration: Message) -> dict[str, str]:
    """Returns the fields of nested objects, each with its path."""
    return dict(_flat(MessageToDict(configuration), ""))


def _flat(document: Mapping[str, Any], above: str) -> Iterator[tuple[str, str]]:
    for name, value in document.items():
        # As controllers spell paths.
        path = above + (
            name if _PLAIN_NAME.fullmatch(name) else json.dumps(name, ensure_ascii=False)
        )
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
    field = "target_version" if row.field == "version" else row.field
    whole = "configuration" if field.startswith("configuration.") else field
    if whole not in sources:
        return row
    # A key that nothing declares has no source, but its page says so.
    source = sources.get(field, sources[whole]) if row.desired else ""
    return row._replace(source=source, why=f"effective_desired_state.desired_state.{field}")
