"""Summarises one node: all values by which nodes are found, counted and ordered.

A summary does not depend on the time at which it is made, with one exception: an expired waiver changes the drift, and
so does a measured date that leaves its limit. `valid_until_ms` tells when. The age of a report, and whether a mode is
still valid, are computed when it is read. Saved summaries are loaded at the next start. So all releases with the same
`SUMMARY_VERSION` must make the same summary from the same facts.

Most commits bring only measurements or a link state. The fields that follow from these are the *observed* ones, and can
be computed alone. The code for the other fields gets neither, so it cannot depend on them by mistake. Only the drift
reads measurements too, where `has_limits` is set.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Callable
from functools import reduce
from operator import attrgetter
from typing import Annotated, Any, Final, NamedTuple

import numpy as np

from controller.fleet.assignment.record import assignment_of, outline_of
from controller.fleet.attestation.record import recorded_integrity
from controller.fleet.desired.change_rules import DEFAULT_UPDATE_S, estimate_update_s
from controller.fleet.drift_onset import step_times_ms
from controller.fleet.facts import (
    Bodies,
    Facts,
    Winners,
    effective_ms,
    find_conflicted_aspects,
    optional_ms,
    select_winners,
    siblings_by_key,
    updated_ms,
)
from controller.fleet.lifecycle.updates import UNSUCCESSFUL_STATES, display_lifecycle
from controller.fleet.supply.installed import InstalledComponent, list_installed_components
from controller.fleet.trust_score import TRUST_ASPECTS, trust_evidence
from controller.fleet.twin.component_views import (
    ByComponent,
    by_component,
    reported_versions,
    target_versions,
    viewed_component,
)
from controller.fleet.twin.connectivity import recorded_backlog, unchanged_until_ms
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.measurements import (
    clear_measurements,
    digest_of_report,
    is_measured,
    remove_invalid_measurements,
)
from controller.fleet.twin.node import NODE_ASPECTS, NodeAt, any_unconfirmed
from controller.readmodel.column_types import (
    NEVER,
    EnumNumber,
    Field,
    FieldType,
    Int32,
    Int64,
    Number,
    UInt8,
    UInt16,
    UInt32,
    columns_of,
)
from controller.readmodel.drift_cache import (
    Comparison,
    comparison_of,
)
from federation.events.aspects import (
    ACTUAL_STATE,
    ATTESTATION,
    DESIRED_STATE,
    DRIFT_WAIVER,
    DROPPED_REPORTS,
    EXISTENCE,
    INVENTORY,
    LIFECYCLE,
    LINK_STATE,
    NODE_ASSIGNMENT,
    NODE_SPEC,
    PLACEMENT,
    RECONNECT_INCIDENT,
)
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from federation.state.scan import StateScan
from souverix.v1 import node_pb2

#: Increase this whenever the same facts lead to another summary, for instance after a change of the drift rules.
SUMMARY_VERSION = 11

#: Largest difference of a node's clock that is kept. It is 68 years, and far beyond any limit.
MAX_AHEAD_S = 2**31 - 1

#: What a node runs: the versions and configuration hashes of its components, and the version of its policy.
Release = tuple[ByComponent, ByComponent, str]

#: Names and values, sorted.
Labels = tuple[tuple[str, str], ...]

#: The path of what waits for a node.
BACKLOG: Final = "connectivity.sync_debt.backlog"

_VERSION = FieldType.VERSION


class NodeSummary(NamedTuple):
    """One node. Each field declares a column (see `column_types.py`). Times are ms since the epoch, or `NEVER`."""

    domain: Annotated[str, Field("domain")]
    kind: Annotated[EnumNumber, Field("spec.kind", "kind", copied=True)] = 0
    region: Annotated[str, Field("spec.region", "region", copied=True)] = ""
    zone: Annotated[str, Field("spec.zone", "zone", copied=True)] = ""
    component_type: Annotated[str, Field("spec.component_type", "component_type", copied=True)] = ""
    tags: Annotated[tuple[str, ...], Field("spec.tags", "tags", compared_as=FieldType.TAGS)] = ()
    labels: Annotated[Labels, Field("spec.labels", "labels", compared_as=FieldType.LABELS)] = ()
    mode: Annotated[EnumNumber, Field("connectivity.link.mode", "mode", copied=True)] = 0
    mode_since_ms: Annotated[Int64, Field("connectivity.link.since", "mode_since")] = NEVER
    relay: Annotated[str, Field("connectivity.link.relay", "relay", copied=True)] = ""
    #: `last_seen_time` and `return_time` of the link state.
    last_seen_ms: Int64 = NEVER
    return_ms: Int64 = NEVER
    #: Messages wait at the node, by its link state.
    has_backlog: bool = False
    phase: Annotated[EnumNumber, Field("lifecycle.phase", "phase display_phase")] = 0
    recorded_phase: Annotated[EnumNumber, Field("lifecycle.recorded_phase", "recorded_phase")] = 0
    lifecycle_state: Annotated[str, Field("lifecycle.state", "state", copied=True)] = ""
    health: Annotated[EnumNumber, Field("actual_state.runtime.health", "health", copied=True)] = 0
    release: Annotated[
        Release,
        Field(
            "actual_state.components.name",
            "components",
            compared_as=FieldType.TAGS,
            part=0,
            per_component=True,
        ),
        Field(
            "actual_state.reported_version",
            "version",
            compared_as=_VERSION,
            part=0,
            per_component=True,
        ),
        Field("actual_state.components.config_hash", "config_hash", part=1, per_component=True),
        Field("actual_state.policy_version", "policy_version", compared_as=_VERSION, part=2),
    ] = ((), (), "")
    #: The policy and the versions in the node's override.
    declared: Annotated[
        tuple[str, ByComponent],
        Field("desired_state.policy", "declared_policy", part=0),
        Field(
            "desired_state.components.target_version",
            "declared_version",
            compared_as=_VERSION,
            part=1,
            per_component=True,
        ),
    ] = ("", ())
    #: From here to `policy_updates`: the fields of `Comparison`.
    target_versions: Annotated[
        ByComponent,
        Field(
            "effective_desired_state.desired_state.target_version",
            "target_version",
            compared_as=_VERSION,
            per_component=True,
        ),
    ] = ()
    standings: bytes = b""
    is_guarded: bool = False
    constraints: bytes = b""
    governing_policy: Annotated[
        str, Field("governing_policy", "policy", compared_as=FieldType.TEXT)
    ] = ""
    drift_state: Annotated[EnumNumber, Field("drift.state")] = 0
    #: All weights are whole numbers.
    drift_score: Annotated[float, Number(np.uint32), Field("drift.score", "score")] = 0.0
    drift_severity: Annotated[EnumNumber, Field("drift.severity", "severity")] = 0
    drift_objects: Annotated[UInt16, Field("drift.drifting_object_count", "drift_objects")] = 0
    drift_unassigned: Annotated[UInt16, Field("drift.unassigned_object_count", "unassigned")] = 0
    drift_waived: Annotated[UInt16, Field("drift.waived_objects")] = 0
    drift_kinds: Annotated[tuple[str, ...], Field("drift_kinds", compared_as=FieldType.TAGS)] = ()
    drift_unknown: UInt8 = 0
    drift_policies_ms: Int64 = NEVER
    drifts_from_own: bool = False
    has_limits: bool = False
    compliance: Annotated[EnumNumber, Field("drift.compliance.state", "compliance")] = 0
    applying_policies: Annotated[
        tuple[str, ...], Field("drift.compliance.policies", "policies", compared_as=FieldType.TAGS)
    ] = ()
    rules: UInt16 = 0
    violations: Annotated[UInt16, Field("drift.compliance.violation_count", "violations")] = 0
    version_updates: Annotated[UInt8, Field(f"{BACKLOG}.version_updates", "version_updates")] = 0
    config_updates: Annotated[UInt8, Field(f"{BACKLOG}.config_updates", "config_updates")] = 0
    policy_updates: Annotated[UInt8, Field(f"{BACKLOG}.policy_updates", "policy_updates")] = 0
    #: When the node's override took effect or its last policy step started, whichever is later.
    desired_ms: Int64 = NEVER
    #: When the node last applied something, by its own clock.
    applied_ms: Int64 = NEVER
    #: When its last report took effect.
    report_ms: Int64 = NEVER
    #: Hash of that report without its measurements.
    report_digest: Int64 = 0
    #: Until when the last report describes the node, as `controller/fleet/twin/connectivity.py` says.
    unchanged_until_ms: Int64 = NEVER
    #: How far the node's clock was ahead when its last report took effect, in whole seconds away from zero.
    clock_ahead_s: Int32 = 0
    create_ms: Annotated[Int64, Field("create_time")] = NEVER
    update_ms: Annotated[Int64, Field("update_time")] = NEVER
    unconfirmed: Annotated[bool, Field("unconfirmed")] = False
    conflicted: Annotated[bool, Field("conflicted", compared_as=FieldType.FLAG)] = False
    #: The node has an unresolved incident, or reports of it were dropped at some time.
    incident: bool = False
    #: The recorded state. `Snapshot` computes whether it has expired.
    integrity: Annotated[
        EnumNumber, Field("trust.runtime_attestation.integrity_state", "attestation integrity")
    ] = 0
    attested_until_ms: Annotated[
        Int64, Field("trust.runtime_attestation.expire_time", "attested_until")
    ] = NEVER
    #: When time alone can change the drift, as in `NodeDrift`. `sys.maxsize` means never. Few nodes have such a time,
    #: so this is no column.
    valid_until_ms: int = sys.maxsize
    #: Serial numbers are kept as hashes, because all of them are distinct.
    serial_hash: Annotated[
        Int64, Field("spec.hardware.serial", "hardware.serial", compared_as=FieldType.HASHED)
    ] = 0
    reported_serial_hash: Annotated[
        Int64, Field("inventory.hardware.serial", "reported_serial", compared_as=FieldType.HASHED)
    ] = 0
    #: They share a column, because they mostly vary together.
    hardware: Annotated[
        tuple[str, ...],
        Field("spec.hardware.batch_id", "hardware.batch_id", part=0),
        Field("spec.hardware.model", "model", part=1),
        Field("spec.hardware.manufacturing_origin", "origin", part=2),
        Field("inventory.firmware_version", "firmware", compared_as=_VERSION, part=3),
        Field("inventory.hardware.model", "reported_model", part=4),
    ] = ("",) * 5
    #: The last update of a component failed, and the previous version could not be put back.
    update_stuck: bool = False
    #: The last update of a component ended without success.
    update_unsuccessful: bool = False
    #: The node has refused a release, and accepted none since.
    release_rejected: bool = False
    #: The next four are the fields of `TrustEvidence`.
    doubts: UInt32 = 0
    key_storage: Annotated[EnumNumber, Field("trust.key_storage", "keys")] = 0
    issuer: str = ""
    attestation_old_ms: Int64 = 0
    #: 255 if it is not reported. That is above every limit, so a node without a battery is never held back.
    battery_pct: Annotated[
        UInt8,
        Field(
            "actual_state.runtime.battery_pct", "battery", copied=True, at_most=100, unset_as=100
        ),
    ] = 255
    usual_update_s: UInt16 = DEFAULT_UPDATE_S
    #: What it reports of its components.
    installed: Annotated[
        tuple[InstalledComponent, ...],
        Field("supply_chain.components.name", "installed", compared_as=FieldType.TAGS, part=0),
    ] = ()
    #: The outline of its assignment, from `outline_of`.
    steps: bytes = b""


COLUMNS: Final = [column for column in columns_of(NodeSummary) if column.name != "valid_until_ms"]


def hash_of(text: str) -> int:
    """Returns a signed 64-bit hash of a text, or 0 for an empty text."""
    digest = hashlib.blake2b(text.encode(), digest_size=8).digest()
    return int.from_bytes(digest, signed=True) if text else 0


def summarise(
    facts: Facts,
    analyzer: DriftAnalyzer,
    node_at: NodeAt,
    compare: Callable[[Bodies], tuple[Comparison, int]] | None = None,
) -> NodeSummary:
    """Returns the summary of an existing node. `compare` may give its comparison from the bodies of its aspects, and
    until when it is valid.
    """
    domain, subject = node_at.home.domain, node_at.subject
    values = siblings_by_key(facts, domain, subject, NODE_ASPECTS)
    winners = select_winners(facts, values)
    bodies: Bodies = {
        aspect: write.body() for aspect, write in winners.items() if aspect in _READ_ASPECTS
    }
    if ACTUAL_STATE in bodies:
        clear_measurements(bodies[ACTUAL_STATE])
    if compare is not None:
        compared, valid_until_ms = compare(bodies)
    else:
        drift = analyzer.drift_of(node_at)
        compared, valid_until_ms = comparison_of(drift), drift.valid_until_ms
    fields = _observed(facts, domain, subject, winners)
    fields |= _copied(_STEADY_READERS, bodies) | _derived(bodies)
    if (desired := winners.get(DESIRED_STATE)) is not None:
        fields["desired_ms"] = effective_ms(facts, Key(domain, subject, DESIRED_STATE), desired)
    if NODE_ASSIGNMENT in bodies:
        record = assignment_of(facts, domain, subject)
        fields["steps"] = outline_of(record)
        fields["desired_ms"] = max([fields.get("desired_ms", NEVER), *step_times_ms(record)])
    return NodeSummary(
        domain=domain,
        unconfirmed=any_unconfirmed(facts, domain, winners),
        conflicted=node_at.home.disputed or bool(find_conflicted_aspects(facts, values)),
        valid_until_ms=valid_until_ms,
        **fields,
        **compared._asdict(),
        **trust_evidence(facts, domain, subject, bodies)._asdict(),
    )


def observed_fields(facts: StateScan, domain: str, subject: str) -> dict[str, Any] | None:
    """Returns the observed fields of an existing node by name, or None if it has concurrent values.

    If only its link state and its report have changed, and `report_digest` has not, then no other field has.
    """
    winners: Any = {}
    for aspect, siblings in facts.aspects(domain, subject).items():
        if len(siblings) > 1:
            return None
        if aspect in _NODE_ASPECTS:
            winners[aspect] = siblings[0]
    return _observed(facts, domain, subject, winners)


def measured_fields(facts: StateScan, domain: str, subject: str) -> dict[str, Any] | None:
    """Returns those observed fields that follow from a node's report alone, or None unless it has exactly one.

    If only the report is new and not older, the other observed fields stay, but those of `NOT_BEFORE_REPORT` rise.
    """
    siblings = facts.aspects(domain, subject).get(ACTUAL_STATE, ())
    return _measured(facts, domain, subject, siblings[0]) if len(siblings) == 1 else None


#: Observed fields that are the later of `report_ms` and a time that does not depend on the report.
NOT_BEFORE_REPORT: Final = ("unchanged_until_ms", "update_ms")

_NODE_ASPECTS = frozenset(NODE_ASPECTS)
_READ_ASPECTS = frozenset({
    EXISTENCE, NODE_SPEC, DESIRED_STATE, ACTUAL_STATE, LIFECYCLE, INVENTORY,
    DRIFT_WAIVER, RECONNECT_INCIDENT, ATTESTATION, DROPPED_REPORTS, PLACEMENT, NODE_ASSIGNMENT,
    *TRUST_ASPECTS,
})  # fmt: skip


#: The aspects that are parts of `souverix.v1.Node` as they are, by their path in it.
_PARTS: Final[dict[str, Aspect]] = {
    "spec.": NODE_SPEC,
    "desired_state.": DESIRED_STATE,
    "actual_state.": ACTUAL_STATE,
    "lifecycle.": LIFECYCLE,
    "connectivity.link.": LINK_STATE,
}


_Reader = tuple[str, Aspect, Callable[[Any], Any]]


def _reader(field: Field) -> _Reader:
    """Returns the column of a copied field, its aspect, and a function that reads it from a value of that aspect."""
    (prefix,) = (prefix for prefix in _PARTS if field.path.startswith(prefix))
    path = field.path.removeprefix(prefix)
    if not field.descriptor.has_presence and field.at_most is None:
        return field.column, _PARTS[prefix], attrgetter(path)
    *parents, name = path.split(".")

    def read(body: Any) -> Any:
        message = reduce(getattr, parents, body)
        if field.descriptor.has_presence and not message.HasField(name):
            return field.empty
        value = getattr(message, name)
        return value if field.at_most is None else min(value, field.at_most)

    return field.column, _PARTS[prefix], read


def _is_observed(field: Field) -> bool:
    return field.path.startswith("connectivity.link.") or any(map(is_measured, field.descriptors))


_COPIED: Final = [field for column in COLUMNS for field in column.fields if field.copied]
_STEADY_READERS: Final = [_reader(field) for field in _COPIED if not _is_observed(field)]
_OBSERVED_READERS: Final = [_reader(field) for field in _COPIED if _is_observed(field)]
_MEASURED_READERS: Final = [
    (n, read) for n, aspect, read in _OBSERVED_READERS if aspect == ACTUAL_STATE
]

#: The observed fields with their defaults: the copied ones, and those that `_measured` and `_observed` derive.
_OBSERVED: Final = {
    name: NodeSummary._field_defaults[name]
    for name in (
        *(column for column, _, _ in _OBSERVED_READERS),
        *("report_ms", "report_digest", "unchanged_until_ms", "clock_ahead_s"),
        *("mode_since_ms", "last_seen_ms", "return_ms", "has_backlog", "update_ms"),
    )
}


def _copied(readers: list[_Reader], bodies: Bodies) -> dict[str, Any]:
    return {column: read(bodies[aspect]) for column, aspect, read in readers if aspect in bodies}


def _derived(bodies: Bodies) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    spec, actual = bodies.get(NODE_SPEC), bodies.get(ACTUAL_STATE)
    incident, attested = bodies.get(RECONNECT_INCIDENT), bodies.get(ATTESTATION)
    existence = bodies.get(EXISTENCE)
    if existence is not None and existence.HasField("time"):
        fields["create_ms"] = existence.time.ToMilliseconds()
    if (lifecycle := bodies.get(LIFECYCLE)) is not None:
        fields["recorded_phase"] = lifecycle.phase
        fields["phase"] = display_lifecycle(lifecycle, actual).phase
    component_type = spec.component_type if spec is not None else ""
    if (desired := bodies.get(DESIRED_STATE)) is not None:
        fields["declared"] = desired.policy, target_versions(desired, component_type, actual)
    registered = (spec or NODE_SPEC.message()).hardware
    inventory = bodies.get(INVENTORY) or INVENTORY.message()
    fields["reported_serial_hash"] = hash_of(inventory.hardware.serial)
    fields["hardware"] = (
        registered.batch_id,
        registered.model,
        registered.manufacturing_origin,
        inventory.firmware_version,
        inventory.hardware.model,
    )
    if spec is not None:
        fields["tags"] = tuple(sorted(set(spec.tags)))
        fields["labels"] = tuple(sorted(spec.labels.items()))
        fields["serial_hash"] = hash_of(spec.hardware.serial)
    if actual is not None:
        fields["release"] = _release(actual, component_type)
        fields["installed"] = list_installed_components(actual)
        if actual.HasField("last_applied_time"):
            fields["applied_ms"] = actual.last_applied_time.ToMilliseconds()
        if actual.components:
            fields["usual_update_s"] = estimate_update_s(actual)
            last = {update.state for each in actual.components for update in each.updates[:1]}
            fields["update_stuck"] = node_pb2.UPDATE_STATE_STUCK in last
            fields["update_unsuccessful"] = not last.isdisjoint(UNSUCCESSFUL_STATES)
            fields["release_rejected"] = any(
                each.verification.HasField("rejected") for each in actual.components
            )
    if DROPPED_REPORTS in bodies or (
        incident is not None and not incident.HasField("resolve_time")
    ):
        fields["incident"] = True
    if attested is not None:
        fields["integrity"] = int(recorded_integrity(attested))
        if attested.HasField("expire_time"):
            fields["attested_until_ms"] = attested.expire_time.ToMilliseconds()
    return fields


def _release(actual: node_pb2.ActualState, component_type: str) -> Release:
    viewed = viewed_component(component_type, actual)
    versions = reported_versions(component_type, actual)
    hashes = {each.name: each.config_hash for each in actual.components if each.config_hash}
    return versions, by_component(hashes, viewed), actual.policy_version


def _measured(facts: Facts, domain: str, subject: str, write: Write) -> dict[str, Any]:
    """Returns the fields that follow from a report alone. It may read only measurements: the rest is not checked."""
    report = write.unchecked_body()
    remove_invalid_measurements(report)
    fields = {column: read(report) for column, read in _MEASURED_READERS}
    fields["report_ms"] = report_ms = effective_ms(facts, Key(domain, subject, ACTUAL_STATE), write)
    reported_ms = optional_ms(report, "report_time")
    fields["clock_ahead_s"] = 0 if reported_ms is None else _seconds_ahead(reported_ms, report_ms)
    clear_measurements(report)
    fields["report_digest"] = digest_of_report(report)
    return fields


def _observed(facts: Facts, domain: str, subject: str, winners: Winners) -> dict[str, Any]:
    """Returns the observed fields. One that depends on the report is from `_measured`, or in `NOT_BEFORE_REPORT`."""
    fields = dict(_OBSERVED)
    link_write, report_write = winners.get(LINK_STATE), winners.get(ACTUAL_STATE)
    link = None if link_write is None else link_write.body()
    if report_write is not None:
        fields |= _measured(facts, domain, subject, report_write)
        fields["unchanged_until_ms"] = unchanged_until_ms(link, fields["report_ms"])
    if link is not None:
        bodies: Any = {LINK_STATE: link}
        fields |= _copied(_OBSERVED_READERS, bodies)
        since_ms = optional_ms(link, "since")
        if since_ms is None:
            since_ms = effective_ms(facts, Key(domain, subject, LINK_STATE), winners[LINK_STATE])
        fields["mode_since_ms"], fields["has_backlog"] = since_ms, recorded_backlog(link) > 0
        if link.HasField("last_seen_time"):
            fields["last_seen_ms"] = link.last_seen_time.ToMilliseconds()
        if link.HasField("return_time"):
            fields["return_ms"] = link.return_time.ToMilliseconds()
    if winners:
        fields["update_ms"] = updated_ms(facts, domain, subject, winners)
    return fields


def _seconds_ahead(reported_ms: int, effective_at_ms: int) -> int:
    """Returns the difference in seconds, rounded away from zero, and limited to what a column holds."""
    ahead_ms = reported_ms - effective_at_ms
    seconds = -(-abs(ahead_ms) // 1000)
    return min(seconds, MAX_AHEAD_S) * (1 if ahead_ms > 0 else -1)
