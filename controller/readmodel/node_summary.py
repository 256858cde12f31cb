"""Summarises one node: all values by which nodes are found, counted and ordered.

A summary does not depend on the time at which it is made, with one exception: an expired waiver changes the drift, and
so does a measured date that leaves its limit. `valid_until_ms` tells when. The age of a report, and whether a mode is
still valid, are computed when it is read. Saved summaries are loaded at the next start. So all releases with the same
`SUMMARY_VERSION` must make the same summary from the same facts.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from controller.fleet.attestation.record import state_in
from controller.fleet.facts import (
    Facts,
    conflicted,
    effective_ms,
    held_of,
    optional_ms,
    updated_ms,
    winners_of,
)
from controller.fleet.supply.admission_policy import main_component
from controller.fleet.twin.change_rules import DEFAULT_UPDATE_S, usual_update_s
from controller.fleet.twin.connectivity import unchanged_until_ms
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import NODE_ASPECTS, NodeAt, any_unconfirmed
from controller.readmodel.drift_cache import (
    ALONE,
    Basis,
    Comparison,
    Comparisons,
    DomainInputs,
    DomainInputsCache,
    comparison_of,
    inputs_of,
)
from federation.events.aspects import (
    ACTUAL_STATE,
    ATTESTATION,
    DESIRED_STATE,
    DRIFT_WAIVER,
    DROPPED_REPORTS,
    EXISTENCE,
    LIFECYCLE,
    LINK_STATE,
    NODE_SPEC,
    RETURN_INCIDENT,
)
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.state.state import State
from souverix.internal.v1 import snapshot_pb2
from souverix.v1 import node_pb2

#: Increase this whenever the same facts lead to another summary, for instance after a change of the drift rules.
SUMMARY_VERSION = 4

#: Marks an unknown time.
NEVER = -(2**63)

#: Largest difference of a node's clock that is kept. It is 68 years, and far beyond any limit.
MAX_AHEAD_S = 2**31 - 1

#: What a node runs: version, hash of the configuration, version of the policy.
Release = tuple[str, str, str]

NO_RELEASE: Release = ("", "", "")

#: Fields of a summary that hold times. They can be `NEVER`.
TIMES = (
    "mode_since_ms", "unchanged_until_ms", "create_ms", "update_ms", "attested_until_ms",
)  # fmt: skip


class NodeSummary(NamedTuple):
    """One node. Times are milliseconds since the epoch, or `NEVER`."""

    domain: str
    kind: int = 0
    region: str = ""
    zone: str = ""
    component_type: str = ""
    tags: tuple[str, ...] = ()
    labels: tuple[tuple[str, str], ...] = ()
    mode: int = 0
    mode_since_ms: int = NEVER
    phase: int = 0
    lifecycle_state: str = ""
    health: int = 0
    #: The release that the node reports.
    release: Release = NO_RELEASE
    #: Declared for this node itself, not by a policy.
    policy: str = ""
    target_version: str = ""
    #: From here to `drift_unknown`: the fields of `Comparison`.
    effective_version: str = ""
    constraints: bytes = b""
    governing_policy: str = ""
    drift_state: int = 0
    drift_score: float = 0.0
    drift_severity: int = 0
    drift_objects: int = 0
    drift_waived: int = 0
    drift_unknown: int = 0
    #: Until when the last report describes the node, as `controller/fleet/twin/connectivity.py` says.
    unchanged_until_ms: int = NEVER
    #: How far the node's clock was ahead when its last report took effect, in whole seconds away from zero.
    clock_ahead_s: int = 0
    create_ms: int = NEVER
    update_ms: int = NEVER
    unconfirmed: bool = False
    conflicted: bool = False
    #: The node has an unresolved incident, or reports of it were dropped at some time.
    incident: bool = False
    #: The recorded state. `Snapshot` computes whether it has expired.
    integrity: int = 0
    attested_until_ms: int = NEVER
    #: When time alone can change the drift, as in `NodeDrift`. `sys.maxsize` means never.
    valid_until_ms: int = sys.maxsize
    #: Of the registered hardware. Serial numbers are kept as hashes, because all of them are distinct.
    serial_hash: int = 0
    batch_id: str = ""
    #: The last update of a component failed, and the previous version could not be put back.
    update_stuck: bool = False
    #: 100 without a battery.
    battery_pct: int = 100
    usual_update_s: int = DEFAULT_UPDATE_S
    #: The component to which the node's version belongs; empty if it is not known.
    main_component: str = ""


def hash_of(text: str) -> int:
    """Returns a hash that is practically certain to be another one for another text, or 0 for an empty text."""
    digest = hashlib.blake2b(text.encode(), digest_size=8).digest()
    return int.from_bytes(digest, signed=True) if text else 0


def summarise(
    facts: Facts,
    analyzer: DriftAnalyzer,
    at: NodeAt,
    compare: Callable[[dict[str, Any]], tuple[Comparison, int]] | None = None,
) -> NodeSummary:
    """Returns the summary of an existing node. `compare` may give its comparison from the bodies of its aspects, and
    until when it is valid.
    """
    domain, subject = at.home.domain, at.subject
    held = held_of(facts, domain, subject, NODE_ASPECTS)
    winners = winners_of(facts, held)
    bodies = {aspect: write.body() for aspect, write in winners.items() if aspect in _READ_ASPECTS}
    if compare is not None:
        compared, valid_until_ms = compare(bodies)
    else:
        drift = analyzer.drift_of(at)
        compared, valid_until_ms = comparison_of(drift), drift.valid_until_ms
    fields = _declared(bodies) | _reported(bodies) | _times(facts, domain, subject, winners, bodies)
    return NodeSummary(
        domain=domain,
        unconfirmed=any_unconfirmed(facts, domain, winners),
        conflicted=at.home.disputed or bool(conflicted(facts, held)),
        valid_until_ms=valid_until_ms,
        main_component=main_component(bodies.get(NODE_SPEC), bodies.get(ACTUAL_STATE)),
        **fields,
        **compared._asdict(),
    )


class Summariser:
    """Summarises nodes in their current state. Equal nodes share one comparison."""

    def __init__(self, state: State) -> None:
        self.domain_inputs = DomainInputsCache(state)
        self.comparisons = Comparisons()

    def summarise(
        self, facts: Facts, analyzer: DriftAnalyzer, at: NodeAt
    ) -> tuple[NodeSummary, Basis]:
        """Returns the summary of an existing node, and what it was computed from."""
        domain_inputs = self.domain_inputs.of(at.home.domain)
        inputs = ALONE

        def compare(bodies: dict[str, Any]) -> tuple[Comparison, int]:
            nonlocal inputs
            inputs = ALONE if domain_inputs.is_gated else inputs_of(bodies)
            spec = bodies.get(NODE_SPEC)
            alike = self.domain_inputs.alike(
                domain_inputs, inputs, sorted(set(spec.tags)) if spec is not None else ()
            )
            made = self.comparisons.get(alike)
            if made is not None:
                return made, sys.maxsize
            drift = analyzer.drift_of(at)
            made = comparison_of(drift)
            if drift.has_limits:
                inputs = ALONE
            else:
                self.comparisons.put(alike, made)
            return made, drift.valid_until_ms

        summary = summarise(facts, analyzer, at, compare)
        return summary, Basis(domain_inputs, inputs)


_READ_ASPECTS = frozenset({
    EXISTENCE, NODE_SPEC, DESIRED_STATE, ACTUAL_STATE, LIFECYCLE, LINK_STATE,
    DRIFT_WAIVER, RETURN_INCIDENT, ATTESTATION, DROPPED_REPORTS,
})  # fmt: skip


def _declared(bodies: dict[str, Any]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    spec, desired = bodies.get(NODE_SPEC), bodies.get(DESIRED_STATE)
    if spec is not None:
        fields.update(
            kind=spec.kind,
            region=spec.region,
            zone=spec.zone,
            component_type=spec.component_type,
            tags=tuple(sorted(set(spec.tags))),
            labels=tuple(sorted(spec.labels.items())),
            serial_hash=hash_of(spec.hardware.serial),
            batch_id=spec.hardware.batch_id,
        )
    if desired is not None:
        fields.update(policy=desired.policy, target_version=desired.target_version)
    return fields


def _reported(bodies: dict[str, Any]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    actual, lifecycle = bodies.get(ACTUAL_STATE), bodies.get(LIFECYCLE)
    link, attested = bodies.get(LINK_STATE), bodies.get(ATTESTATION)
    if actual is not None:
        release = (actual.reported_version, actual.config_hash, actual.policy_version)
        fields.update(release=release, health=actual.runtime.health)
        if actual.runtime.HasField("battery_pct"):
            fields["battery_pct"] = min(actual.runtime.battery_pct, 100)
        if actual.components:
            fields["usual_update_s"] = usual_update_s(actual)
            last = (update for each in actual.components for update in each.updates[:1])
            fields["update_stuck"] = any(u.state == node_pb2.UPDATE_STATE_STUCK for u in last)
    if lifecycle is not None:
        fields.update(phase=lifecycle.phase, lifecycle_state=lifecycle.state)
    if link is not None:
        fields.update(mode=link.mode)
    incident = bodies.get(RETURN_INCIDENT)
    if incident is not None:
        fields.update(incident=not incident.HasField("resolve_time"))
    if DROPPED_REPORTS in bodies:
        fields.update(incident=True)
    if attested is not None:
        fields.update(integrity=int(state_in(attested)))
        if attested.HasField("expire_time"):
            fields["attested_until_ms"] = attested.expire_time.ToMilliseconds()
    return fields


def _times(
    facts: Facts, domain: str, subject: str, winners: dict[str, Write], bodies: dict[str, Any]
) -> dict[str, int]:
    times: dict[str, int] = {}
    link, existence = bodies.get(LINK_STATE), bodies.get(EXISTENCE)
    report = winners.get(ACTUAL_STATE)
    if report is not None:
        report_ms = effective_ms(facts, Key(domain, subject, ACTUAL_STATE), report)
        times["unchanged_until_ms"] = unchanged_until_ms(link, report_ms)
        made_ms = optional_ms(bodies[ACTUAL_STATE], "report_time")
        times["clock_ahead_s"] = _seconds_ahead(made_ms, report_ms) if made_ms is not None else 0
    if link is not None:
        since_ms = optional_ms(link, "since")
        if since_ms is None:
            key = Key(domain, subject, LINK_STATE)
            since_ms = effective_ms(facts, key, winners[LINK_STATE])
        times["mode_since_ms"] = since_ms
    if existence is not None and existence.HasField("time"):
        times["create_ms"] = existence.time.ToMilliseconds()
    if winners:
        times["update_ms"] = updated_ms(facts, domain, subject, winners)
    return times


def _seconds_ahead(made_ms: int, came_ms: int) -> int:
    """Returns the difference in seconds, rounded away from zero, and limited to what a column holds."""
    ahead_ms = made_ms - came_ms
    seconds = -(-abs(ahead_ms) // 1000)
    return min(seconds, MAX_AHEAD_S) * (1 if ahead_ms > 0 else -1)


#: Fields that are the same in the summary and in its stored form.
_ALIKE = (
    "kind", "region", "zone", "component_type", "tags", "mode", "phase", "lifecycle_state",
    "health", "policy", "target_version", "effective_version", "governing_policy", "drift_state",
    "drift_score", "drift_severity", "drift_objects", "drift_waived", "drift_unknown",
    "unconfirmed", "conflicted", "incident", "integrity", "serial_hash", "batch_id",
    "update_stuck", "battery_pct", "constraints", "usual_update_s", "clock_ahead_s", "main_component",
)  # fmt: skip


_STORED = [(field.name, field.number) for field in snapshot_pb2.StoredSummary.DESCRIPTOR.fields]
_RULES = repr((SUMMARY_VERSION, NodeSummary._fields, _STORED))

#: Name of the format. It changes with the stored fields and their meaning. Summaries of another format cannot be used.
FORM = hashlib.sha256(_RULES.encode()).hexdigest()[:16]


def pack(summary: NodeSummary | None, basis: Basis) -> bytes:
    """Returns the stored form of a summary, or b"" for a node that does not exist."""
    if summary is None:
        return b""
    fields: dict[str, Any] = {name: getattr(summary, name) for name in _ALIKE}
    for name in TIMES:
        if getattr(summary, name) != NEVER:
            fields[name] = getattr(summary, name)
    if summary.valid_until_ms != sys.maxsize:
        fields["valid_until_ms"] = summary.valid_until_ms
    version, config_hash, policy_version = summary.release
    return snapshot_pb2.StoredSummary(
        labels=[text for label in summary.labels for text in label],
        reported_version=version,
        config_hash=config_hash,
        policy_version=policy_version,
        inputs=basis.inputs,
        policies=basis.domain_inputs.policies,
        admissions=basis.domain_inputs.timestamp_caps,
        gated=basis.domain_inputs.is_gated,
        **fields,
    ).SerializeToString()


def unpack(domain: str, data: bytes) -> tuple[NodeSummary, Basis]:
    """Returns the summary from its stored form. Raises `DecodeError`."""
    m = snapshot_pb2.StoredSummary.FromString(data)
    labels = m.labels
    summary = NodeSummary(
        domain,
        m.kind,
        m.region,
        m.zone,
        m.component_type,
        tuple(m.tags),
        tuple(zip(labels[::2], labels[1::2], strict=True)) if labels else (),
        m.mode,
        m.mode_since_ms if m.HasField("mode_since_ms") else NEVER,
        m.phase,
        m.lifecycle_state,
        m.health,
        (m.reported_version, m.config_hash, m.policy_version),
        m.policy,
        m.target_version,
        m.effective_version,
        m.constraints,
        m.governing_policy,
        m.drift_state,
        m.drift_score,
        m.drift_severity,
        m.drift_objects,
        m.drift_waived,
        m.drift_unknown,
        m.unchanged_until_ms if m.HasField("unchanged_until_ms") else NEVER,
        m.clock_ahead_s,
        m.create_ms if m.HasField("create_ms") else NEVER,
        m.update_ms if m.HasField("update_ms") else NEVER,
        m.unconfirmed,
        m.conflicted,
        m.incident,
        m.integrity,
        m.attested_until_ms if m.HasField("attested_until_ms") else NEVER,
        m.valid_until_ms if m.HasField("valid_until_ms") else sys.maxsize,
        m.serial_hash,
        m.batch_id,
        m.update_stuck,
        m.battery_pct,
        m.usual_update_s,
        m.main_component,
    )
    return summary, Basis(DomainInputs(m.policies, m.admissions, m.gated), m.inputs)
