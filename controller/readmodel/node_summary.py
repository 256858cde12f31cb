"""Computes a node's summary: all values that are used to filter, count and sort nodes.

A summary is independent of the current time, except that drift can change when a waiver expires or a measured date
crosses its limit. `valid_until_ms` is the next such time. Report age and mode validity are computed at query time.
Summaries are persisted across restarts, so all versions with the same `SUMMARY_VERSION` must compute the same summary
from the same records.

Most commits only change measurements or link state. The fields derived from these are called *observed* fields, and can
be updated on their own. The other fields are derived from `SummaryDraft.bodies`, which contains neither input.
The exception is drift, which checks measurements against value limits. `report_digest` therefore covers the results.
"""

import hashlib
import sys
from collections.abc import Callable, Sequence
from enum import IntEnum
from functools import reduce
from operator import attrgetter, itemgetter
from typing import Annotated, Any, Final, NamedTuple

import numpy as np

from controller.fleet.assignment.record import read_assignment, serialize_outline
from controller.fleet.assignment.redundancy_groups import ComponentActivity, read_component_activity
from controller.fleet.attestation.record import get_recorded_integrity
from controller.fleet.desired.change_rules import find_usual_update_s
from controller.fleet.held_reports import select_latest_report
from controller.fleet.lifecycle.updates import UNSUCCESSFUL_STATES, display_lifecycle
from controller.fleet.state_view import (
    Bodies,
    StateView,
    Winners,
    find_conflicted_aspects,
    get_effective_ms,
    get_siblings_by_key,
    get_subject_domains,
    optional_ms,
    select_winners,
    updated_ms,
)
from controller.fleet.supply.installed import InstalledComponent, list_installed_components
from controller.fleet.trust_score import TRUST_ASPECTS, trust_evidence
from controller.fleet.twin.component_views import (
    ComponentVersions,
    find_primary_component,
    reported_versions,
    target_versions,
    to_component_versions,
)
from controller.fleet.twin.connectivity import get_mode_since_ms, get_recorded_backlog, unchanged_until_ms
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.drift_onset import get_step_times_ms
from controller.fleet.twin.measurements import clear_measurements, hash_report, is_measured, remove_invalid_measurements
from controller.fleet.twin.node import NODE_ASPECTS, LocatedNode, has_unconfirmed_writes
from controller.fleet.twin.secret_files import iter_exposed_files
from controller.fleet.twin.value_limits import DomainLimits, LimitResults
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
    parse_column_specs,
)
from controller.readmodel.drift_cache import DriftComparison, summarize_drift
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
    NODE_SBOM,
    NODE_SPEC,
    PLACEMENT,
    RECONNECT_INCIDENT,
    RESTORE_HOLD,
)
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from federation.events.invalid_values import remove_invalid
from federation.fields.values import is_concurrent
from federation.state.scan import StateScan
from souverix.internal.v1 import records_pb2
from souverix.v1 import node_pb2, observation_pb2

#: Increment this whenever the same records produce a different summary, for example when the drift rules change.
SUMMARY_VERSION = 27

#: Clock skew is clamped to this value (68 years) to fit its column.
MAX_AHEAD_S = 2**31 - 1

#: A node's reported component versions, configuration hashes and policy version.
Release = tuple[ComponentVersions, ComponentVersions, str]

#: Sorted (name, value) pairs.
Labels = tuple[tuple[str, str], ...]

#: The field path of a node's sync debt backlog.
BACKLOG: Final = "connectivity.sync_debt.backlog"

_VERSION = FieldType.VERSION


class UpdateOutcome(IntEnum):
    """How a component's last update has ended, from best to worst."""

    NO_FAILURE = 0
    UNSUCCESSFUL = 1
    #: The update has failed, and could not be rolled back.
    STUCK = 2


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
    #: True if the link state shows that the node has buffered messages.
    has_backlog: bool = False
    phase: Annotated[EnumNumber, Field("lifecycle.phase", "phase display_phase")] = 0
    recorded_phase: Annotated[EnumNumber, Field("lifecycle.recorded_phase", "recorded_phase")] = 0
    lifecycle_state: Annotated[str, Field("lifecycle.state", "state", copied=True)] = ""
    health: Annotated[EnumNumber, Field("actual_state.runtime.health", "health", copied=True)] = 0
    release: Annotated[
        Release,
        Field("actual_state.components.name", "components", compared_as=FieldType.TAGS, part=0, per_component=True),
        Field("actual_state.reported_version", "version", compared_as=_VERSION, part=0, per_component=True),
        Field("actual_state.components.config_hash", "config_hash", part=1, per_component=True),
        Field("actual_state.policy_version", "policy_version", compared_as=_VERSION, part=2),
    ] = ((), (), "")
    #: The versions in the node's override.
    declared: Annotated[
        ComponentVersions,
        Field("desired_state.components.target_version", "declared_version", compared_as=_VERSION, per_component=True),
    ] = ()
    #: The fields from here through `policy_updates` mirror `DriftComparison`.
    target_versions: Annotated[
        ComponentVersions,
        Field(
            "effective_desired_state.desired_state.target_version",
            "target_version",
            compared_as=_VERSION,
            per_component=True,
        ),
    ] = ()
    policy_statuses: bytes = b""
    is_guarded: bool = False
    has_declared_changes: bool = False
    constraints: bytes = b""
    governing_policy: Annotated[str, Field("governing_policy", "policy", compared_as=FieldType.TEXT)] = ""
    policy_names: Annotated[tuple[str, ...], Field("policy_names", compared_as=FieldType.TAGS)] = ()
    drift_state: Annotated[EnumNumber, Field("drift.state")] = 0
    #: Stored as an integer, because all drift weights are integers.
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
    #: The `change_time` of the node's last report.
    change_ms: Int64 = NEVER
    #: When the node's last report took effect.
    report_ms: Int64 = NEVER
    #: Hash of the last report, with `LimitResults` in place of its measurements.
    report_digest: Int64 = 0
    #: The time up to which the last report is known to be accurate (see `controller/fleet/twin/connectivity.py`).
    unchanged_until_ms: Int64 = NEVER
    #: How far the node's clock was ahead at its last report, rounded away from zero. Negative if it was behind.
    clock_ahead_s: Int32 = 0
    create_ms: Annotated[Int64, Field("create_time")] = NEVER
    update_ms: Annotated[Int64, Field("update_time")] = NEVER
    unconfirmed: Annotated[bool, Field("unconfirmed")] = False
    conflicted: Annotated[bool, Field("conflicted", compared_as=FieldType.FLAG)] = False
    #: True if the node has an unresolved incident, or has ever had reports dropped.
    incident: bool = False
    #: The recorded state. `Snapshot` computes whether it has expired.
    integrity: Annotated[EnumNumber, Field("trust.runtime_attestation.integrity_state", "attestation integrity")] = 0
    attested_until_ms: Annotated[Int64, Field("trust.runtime_attestation.expire_time", "attested_until")] = NEVER
    #: When the drift may next change without a commit, or `sys.maxsize` for never.
    valid_until_ms: Int64 = sys.maxsize
    #: Serial numbers are unique, so they are hashed rather than interned.
    serial_hash: Annotated[Int64, Field("spec.hardware.serial", "hardware.serial", compared_as=FieldType.HASHED)] = 0
    reported_serial_hash: Annotated[
        Int64, Field("inventory.hardware.serial", "reported_serial", compared_as=FieldType.HASHED)
    ] = 0
    #: The hardware fields share one interned column, because they are strongly correlated.
    hardware: Annotated[
        tuple[str, ...],
        Field("spec.hardware.batch_id", "hardware.batch_id", part=0),
        Field("spec.hardware.model", "model", part=1),
        Field("spec.hardware.manufacturing_origin", "origin", part=2),
        Field("inventory.firmware_version", "firmware", compared_as=_VERSION, part=3),
        Field("inventory.hardware.model", "reported_model", part=4),
    ] = ("",) * 5
    #: The worst `UpdateOutcome` among the components' last updates.
    update_outcome: UInt8 = 0
    component_activity: ComponentActivity = ComponentActivity()
    #: True if the node has rejected a release and has not accepted one since.
    release_rejected: bool = False
    #: True if a file that contains a secret is not known to be private.
    exposes_secrets: bool = False
    #: The next four fields mirror `TrustEvidence`.
    doubts: UInt32 = 0
    key_storage: Annotated[EnumNumber, Field("trust.key_storage", "keys")] = 0
    issuer: str = ""
    attestation_old_ms: Int64 = 0
    #: 255 if not reported. This exceeds every threshold, so a node without a battery is never blocked.
    battery_pct: Annotated[
        UInt8, Field("actual_state.runtime.battery_pct", "battery", copied=True, at_most=100, unset_as=100)
    ] = 255
    #: Zero if the node has reported no successful update.
    usual_update_s: UInt16 = 0
    #: The components that the node reports as installed.
    installed: Annotated[
        tuple[InstalledComponent, ...],
        Field("supply_chain.components.name", "installed", compared_as=FieldType.TAGS, part=0),
    ] = ()
    #: The serialized outline of the node's assignment.
    steps: bytes = b""
    #: True if the link state is the node's first, so that the node has no earlier connectivity history.
    is_first_mode: bool = False
    #: The result of `hash_blob_references`. Interning the references would retain every package list ever reported.
    blobs_hash: Int64 = 0
    #: When the node collected its inventory, according to its own clock, or 0 if unknown.
    inventory_ms: Int64 = 0
    #: A hash of the newest SBOM history entry of the host and of each component.
    lineage_hash: Int64 = 0
    #: True if the node has an override or a drift waiver, even an expired one.
    has_exceptions: bool = False


COLUMNS: Final = parse_column_specs(NodeSummary)


_get_summary_values: Final = itemgetter(*NodeSummary._fields)


def build_summary(fields: dict[str, Any]) -> NodeSummary:
    """Builds a summary from all of its fields. Matching this many keyword arguments would take far longer."""
    return NodeSummary._make(_get_summary_values(fields))


def hash_text(text: str) -> int:
    """Returns a signed 64-bit hash of a string, or 0 for the empty string."""
    digest = hashlib.blake2b(text.encode(), digest_size=8).digest()
    return int.from_bytes(digest, signed=True) if text else 0


def hash_blob_references(inventories: Sequence[observation_pb2.Inventory]) -> int:
    """Hashes the blob references of a node's concurrent inventories, which start with the winner. 0 means none."""
    references = [
        [(blob.name, blob.digest, [chunk.digest for chunk in blob.chunks]) for blob in inventory.blobs]
        for inventory in inventories
    ]
    return hash_text(repr([references[0], *sorted(references[1:])])) if any(references) else 0


def summarize_node(state_view: StateView, analyzer: DriftAnalyzer, located_node: LocatedNode) -> NodeSummary:
    """Computes the summary of an existing node, without a cached drift comparison."""
    (draft,) = draft_summaries(state_view, [located_node], analyzer.get_limits)
    drift = analyzer.compute_drift(located_node)
    return draft.finish(summarize_drift(drift), drift.valid_until_ms)


def draft_summaries(
    state_view: StateView, located_nodes: Sequence[LocatedNode], get_limits: Callable[[str], DomainLimits]
) -> list[SummaryDraft]:
    """Computes everything but the drift of existing nodes. `get_limits` returns a domain's value limits.

    Each step runs for all nodes before the next one starts. This is much faster than finishing one node at a time,
    because a step's code stays in the CPU's caches.
    """
    drafts = [SummaryDraft(state_view, node) for node in located_nodes]
    for aspect in _READ_ASPECTS:
        for draft in drafts:
            if (write := draft.winners.get(aspect)) is not None:
                draft.bodies[aspect] = write.body()
    for draft in drafts:
        draft.read_report(get_limits(draft.domain))
    for step in _STEPS:
        for draft in drafts:
            step(draft)
    return drafts


class SummaryDraft:
    """A node's records, and the summary fields that have been computed from them so far."""

    def __init__(self, state_view: StateView, located_node: LocatedNode) -> None:
        self.state_view, self.located_node = state_view, located_node
        self.domain, self.subject = located_node.placement.domain, located_node.subject
        values = get_siblings_by_key(state_view, self.domain, self.subject, NODE_ASPECTS)
        self.winners = select_winners(state_view, values)
        #: The node's records, without its measurements and link state.
        self.bodies: dict[Aspect, Any] = {}
        self.limit_results = LimitResults()
        self.fields: dict[str, Any] = NodeSummary._field_defaults | {
            "domain": self.domain,
            "unconfirmed": has_unconfirmed_writes(state_view, self.domain, self.winners),
            "conflicted": located_node.placement.disputed or bool(find_conflicted_aspects(state_view, values)),
        }

    def read_report(self, limits: DomainLimits) -> None:
        """Adds the measured fields of the node's latest report. The rest of the report goes into `bodies` unchecked."""
        if (write := select_latest_report(self.state_view, self.winners)) is not None:
            self.bodies[ACTUAL_STATE] = report = write.unchecked_body()
            key = Key(self.domain, self.subject, ACTUAL_STATE)
            fields, self.limit_results = _extract_measurements(
                report, get_effective_ms(self.state_view, key, write), limits
            )
            self.fields |= fields

    def finish(self, comparison: DriftComparison, valid_until_ms: int) -> NodeSummary:
        """Returns the summary, given the node's drift comparison and the time at which that expires."""
        self.fields.update(comparison._asdict(), valid_until_ms=valid_until_ms)
        return build_summary(self.fields)


def _validate_report(draft: SummaryDraft) -> None:
    if ACTUAL_STATE in draft.bodies:
        remove_invalid(draft.bodies[ACTUAL_STATE])


def _add_link_state(draft: SummaryDraft) -> None:
    report_ms = draft.fields["report_ms"] if ACTUAL_STATE in draft.bodies else None
    draft.fields |= _compute_link_fields(draft.state_view, draft.domain, draft.subject, draft.winners, report_ms)


def _add_records(draft: SummaryDraft) -> None:
    draft.fields |= _copy_fields(_STEADY_READERS, draft.bodies) | _derive_fields(draft.bodies)


def _add_components(draft: SummaryDraft) -> None:
    draft.fields |= _derive_component_fields(draft.bodies)


def _add_inventory(draft: SummaryDraft) -> None:
    fields, winners = draft.fields, draft.winners
    if (inventory := draft.bodies.get(INVENTORY)) is not None:
        siblings = draft.state_view.siblings(Key(draft.domain, draft.subject, INVENTORY))
        losers = (write.body() for write in siblings if write.dot != winners[INVENTORY].dot)
        fields["blobs_hash"] = hash_blob_references([inventory, *losers])
        fields["inventory_ms"] = optional_ms(inventory, "observe_time") or 0
    if (lineage := winners.get(NODE_SBOM)) is not None:
        fields["lineage_hash"] = _hash_lineage(lineage.body())


def _add_assignment(draft: SummaryDraft) -> None:
    fields = draft.fields
    if (desired := draft.winners.get(DESIRED_STATE)) is not None:
        key = Key(draft.domain, draft.subject, DESIRED_STATE)
        fields["desired_ms"] = get_effective_ms(draft.state_view, key, desired)
    if NODE_ASSIGNMENT in draft.bodies:
        record = read_assignment(draft.state_view, draft.domain, draft.subject)
        fields["steps"] = serialize_outline(record)
        fields["desired_ms"] = max([fields["desired_ms"], *get_step_times_ms(record)])


def _add_trust(draft: SummaryDraft) -> None:
    evidence = trust_evidence(draft.state_view, draft.domain, draft.subject, draft.bodies)
    draft.fields |= evidence._asdict()


_STEPS: Final = (
    _validate_report,
    _add_link_state,
    _add_records,
    _add_components,
    _add_inventory,
    _add_assignment,
    _add_trust,
)


def observed_fields(state_view: StateScan, domain: str, subject: str, limits: DomainLimits) -> dict[str, Any] | None:
    """Returns a node's measurement and link state fields by name, or None if the node has concurrent writes.

    If only the link state and report have changed, and `report_digest` is the same, all other fields are unchanged.
    """
    winners: Any = {}
    for aspect, siblings in state_view.aspects(domain, subject).items():
        if is_concurrent(siblings):
            return None
        if aspect in _NODE_ASPECTS:
            winners[aspect] = siblings[0]
    report = select_latest_report(state_view, winners)
    fields = {} if report is None else measured_fields(state_view, domain, subject, report, limits)
    fields |= _compute_link_fields(state_view, domain, subject, winners, fields.get("report_ms"))
    return _OBSERVED | fields


#: Observed fields that are the later of `report_ms` and a time that does not depend on the report.
NOT_BEFORE_REPORT: Final = ("unchanged_until_ms", "update_ms")

_NODE_ASPECTS = frozenset(NODE_ASPECTS)

#: The aspects that a summary decodes, apart from the report and the link state.
_READ_ASPECTS = frozenset[Aspect]({
    EXISTENCE, NODE_SPEC, DESIRED_STATE, LIFECYCLE, INVENTORY,
    DRIFT_WAIVER, RECONNECT_INCIDENT, ATTESTATION, DROPPED_REPORTS, PLACEMENT, NODE_ASSIGNMENT, RESTORE_HOLD,
    *TRUST_ASPECTS,
}) - {ACTUAL_STATE}  # fmt: skip


#: The aspects that are embedded unchanged in `souverix.v1.Node`, by path prefix.
_ASPECTS_BY_PREFIX: Final[dict[str, Aspect]] = {
    "spec.": NODE_SPEC,
    "desired_state.": DESIRED_STATE,
    "actual_state.": ACTUAL_STATE,
    "lifecycle.": LIFECYCLE,
    "connectivity.link.": LINK_STATE,
}


_Reader = tuple[str, Aspect, Callable[[Any], Any]]


def _build_reader(field: Field) -> _Reader:
    """Returns (column name, source aspect, getter) for a copied field."""
    (prefix,) = (prefix for prefix in _ASPECTS_BY_PREFIX if field.path.startswith(prefix))
    path = field.path.removeprefix(prefix)
    if not field.descriptor.has_presence and field.at_most is None:
        return field.column, _ASPECTS_BY_PREFIX[prefix], attrgetter(path)
    *parents, name = path.split(".")

    def read(body: Any) -> Any:
        message = reduce(getattr, parents, body)
        if field.descriptor.has_presence and not message.HasField(name):
            return field.empty
        value = getattr(message, name)
        return value if field.at_most is None else min(value, field.at_most)

    return field.column, _ASPECTS_BY_PREFIX[prefix], read


def _is_observed(field: Field) -> bool:
    """Returns whether a field is a measurement or part of the link state."""
    return field.path.startswith("connectivity.link.") or any(map(is_measured, field.descriptors))


_COPIED: Final = [field for column in COLUMNS for field in column.fields if field.copied]
_STEADY_READERS: Final = [_build_reader(field) for field in _COPIED if not _is_observed(field)]
_OBSERVED_READERS: Final = [_build_reader(field) for field in _COPIED if _is_observed(field)]
_MEASURED_READERS: Final = [(n, read) for n, aspect, read in _OBSERVED_READERS if aspect == ACTUAL_STATE]

#: Default values of all observed fields, both copied and derived.
_OBSERVED: Final = {
    name: NodeSummary._field_defaults[name]
    for name in (
        *(column for column, _, _ in _OBSERVED_READERS),
        *("report_ms", "report_digest", "unchanged_until_ms", "clock_ahead_s"),
        *("mode_since_ms", "last_seen_ms", "return_ms", "has_backlog", "update_ms"),
        "is_first_mode",
    )
}


def _copy_fields(readers: list[_Reader], bodies: Bodies) -> dict[str, Any]:
    return {column: read(bodies[aspect]) for column, aspect, read in readers if aspect in bodies}


def _derive_fields(bodies: Bodies) -> dict[str, Any]:
    """Computes the summary fields that are derived from a node's records rather than copied from them."""
    fields: dict[str, Any] = {}
    spec, actual = bodies.get(NODE_SPEC), bodies.get(ACTUAL_STATE)
    incident, attestation = bodies.get(RECONNECT_INCIDENT), bodies.get(ATTESTATION)
    override, waivers = bodies.get(DESIRED_STATE), bodies.get(DRIFT_WAIVER)
    fields["has_exceptions"] = any(body is not None and body.ByteSize() for body in (override, waivers))
    existence = bodies.get(EXISTENCE)
    if existence is not None and existence.HasField("time"):
        fields["create_ms"] = existence.time.ToMilliseconds()
    if (lifecycle := bodies.get(LIFECYCLE)) is not None:
        fields["recorded_phase"] = lifecycle.phase
        fields["phase"] = display_lifecycle(lifecycle, actual).phase
    declared_hardware = (spec or NODE_SPEC.message()).hardware
    inventory = bodies.get(INVENTORY) or INVENTORY.message()
    fields["reported_serial_hash"] = hash_text(inventory.hardware.serial)
    fields["hardware"] = (
        declared_hardware.batch_id,
        declared_hardware.model,
        declared_hardware.manufacturing_origin,
        inventory.firmware_version,
        inventory.hardware.model,
    )
    if spec is not None:
        fields["tags"] = tuple(sorted(set(spec.tags)))
        fields["labels"] = tuple(sorted(spec.labels.items()))
        fields["serial_hash"] = hash_text(spec.hardware.serial)
    if DROPPED_REPORTS in bodies or (incident is not None and not incident.HasField("resolve_time")):
        fields["incident"] = True
    if attestation is not None:
        fields["integrity"] = int(get_recorded_integrity(attestation))
        if attestation.HasField("expire_time"):
            fields["attested_until_ms"] = attestation.expire_time.ToMilliseconds()
    return fields


def _derive_component_fields(bodies: Bodies) -> dict[str, Any]:
    """Computes the summary fields that describe a node's declared and reported components."""
    fields: dict[str, Any] = {}
    spec, actual = bodies.get(NODE_SPEC), bodies.get(ACTUAL_STATE)
    component_type = spec.component_type if spec is not None else ""
    if (desired := bodies.get(DESIRED_STATE)) is not None:
        fields["declared"] = target_versions(desired, component_type, actual)
    if actual is not None:
        fields["release"] = _get_reported_release(actual, component_type)
        fields["installed"] = list_installed_components(actual)
        if actual.HasField("change_time"):
            fields["change_ms"] = actual.change_time.ToMilliseconds()
        if actual.components:
            fields["usual_update_s"] = find_usual_update_s(actual)
            latest_states = {update.state for component in actual.components for update in component.updates[:1]}
            fields["component_activity"] = read_component_activity(actual)
            if node_pb2.UPDATE_STATE_STUCK in latest_states:
                fields["update_outcome"] = UpdateOutcome.STUCK.value
            elif not latest_states.isdisjoint(UNSUCCESSFUL_STATES):
                fields["update_outcome"] = UpdateOutcome.UNSUCCESSFUL.value
            fields["exposes_secrets"] = any(iter_exposed_files(actual))
            fields["release_rejected"] = any(
                component.verification.HasField("rejected") for component in actual.components
            )
    return fields


def _hash_lineage(lineage: records_pb2.NodeSbom) -> int:
    newest_entries = {
        entry.component: (entry.digest, entry.artifact) for entry in reversed([*lineage.versions, *lineage.releases])
    }
    return hash_text(repr(sorted(newest_entries.items())))


def _get_reported_release(actual: node_pb2.ActualState, component_type: str) -> Release:
    primary_name = find_primary_component(component_type, actual)
    versions = reported_versions(component_type, actual)
    hashes = {component.name: component.config_hash for component in actual.components if component.config_hash}
    return versions, to_component_versions(hashes, primary_name), actual.policy_version


def measured_fields(
    state_view: StateView, domain: str, subject: str, write: Write, limits: DomainLimits
) -> dict[str, Any]:
    """Computes the summary fields that are derived from a report's measurements.

    If a newer report is the only change, and `report_digest` is the same, the caller only has to update these fields
    and advance the `NOT_BEFORE_REPORT` fields to the report time.

    Only the measurement fields of the report are validated, so this function must not interpret any other field.
    """
    report_ms = get_effective_ms(state_view, Key(domain, subject, ACTUAL_STATE), write)
    return _extract_measurements(write.unchecked_body(), report_ms, limits)[0]


def _extract_measurements(
    report: node_pb2.ActualState, report_ms: int, limits: DomainLimits
) -> tuple[dict[str, Any], LimitResults]:
    """Removes the measurements from an unchecked report, and returns `measured_fields` and the limit results."""
    remove_invalid_measurements(report)
    fields = {column: read(report) for column, read in _MEASURED_READERS}
    fields["report_ms"] = report_ms
    reported_ms = optional_ms(report, "report_time")
    fields["clock_ahead_s"] = 0 if reported_ms is None else _seconds_ahead(reported_ms, report_ms)
    limit_results = limits.check(report)
    clear_measurements(report)
    fields["report_digest"] = hash_report(report, limit_results.serialize())
    return fields, limit_results


def _compute_link_fields(
    state_view: StateView, domain: str, subject: str, winners: Winners, report_ms: int | None
) -> dict[str, Any]:
    """Computes the observed fields that depend on the link state. `report_ms` is None if the node has no report.

    Any of them that also depends on the report must be listed in `NOT_BEFORE_REPORT`.
    """
    fields: dict[str, Any] = {}
    link_write = winners.get(LINK_STATE)
    link = None if link_write is None else link_write.body()
    if report_ms is not None:
        fields["unchanged_until_ms"] = unchanged_until_ms(link, report_ms)
    if link is not None:
        bodies: Any = {LINK_STATE: link}
        fields |= _copy_fields(_OBSERVED_READERS, bodies)
        since_ms = get_mode_since_ms(state_view, Key(domain, subject, LINK_STATE), winners[LINK_STATE])
        fields["mode_since_ms"], fields["has_backlog"] = since_ms, get_recorded_backlog(link) > 0
        fields["is_first_mode"] = (
            not winners[LINK_STATE].context
            and len(state_view.siblings(Key(domain, subject, LINK_STATE))) == 1
            and len(get_subject_domains(state_view, subject)) == 1
        )
        if link.HasField("last_seen_time"):
            fields["last_seen_ms"] = link.last_seen_time.ToMilliseconds()
        if link.HasField("return_time"):
            fields["return_ms"] = link.return_time.ToMilliseconds()
    if winners:
        fields["update_ms"] = updated_ms(state_view, domain, subject, winners)
    return fields


def _seconds_ahead(reported_ms: int, effective_at_ms: int) -> int:
    """Returns the clock skew in seconds, rounded away from zero and clamped to the column's range."""
    ahead_ms = reported_ms - effective_at_ms
    seconds = -(-abs(ahead_ms) // 1000)
    return min(seconds, MAX_AHEAD_S) * (1 if ahead_ms > 0 else -1)
