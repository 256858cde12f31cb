"""Reads data about nodes from the facts of their digital twins.

An instance serves one slice of work and is then dropped, because it caches the policies along a domain's path.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

from google.protobuf.message import Message

from controller.features.attention.nodes import (
    UNSUCCESSFUL_UPDATES,
    AttestationSignal,
    DriftSignal,
    NodeSignals,
    UpdateSignal,
    WaiverSignal,
)
from controller.fleet.attention.conditions import Severity
from controller.fleet.attestation.policy import expected_in
from controller.fleet.attestation.record import format_findings, state_at, state_in
from controller.fleet.attestation.states import Integrity
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.facts import Facts, domains_of, effective_ms, optional_ms, stated_ms
from controller.fleet.lifecycle.stages import stage_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.twin.drift import WEIGHTS, DriftAnalyzer, DriftObject, NodeDrift
from controller.fleet.twin.drift_waivers import POLICY_FIELD
from controller.fleet.twin.effective import (
    component_type_of,
    effective_state,
    policy_to_follow,
    versions_in,
)
from controller.fleet.twin.node import NodeAt, find_node
from federation.events.aspects import (
    ACTUAL_STATE,
    ATTESTATION,
    DESIRED_STATE,
    DROPPED_REPORTS,
    LIFECYCLE,
    LINK_STATE,
    PLACEMENT,
    RETURN_INCIDENT,
)
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.state.scan import Scan
from federation.state.state import State
from souverix.formatting import enum_name
from souverix.v1 import (
    artifact_pb2,
    attestation_pb2,
    connectivity_pb2,
    drift_pb2,
    lifecycle_pb2,
    node_pb2,
    reconnect_pb2,
)

#: How many connectivity changes are read. More would make no difference in any window.
RECENT_CHANGES = 32

_MODES: frozenset[int] = frozenset(Mode)


#: Returns the transitions of a subject's aspect, in order.
History = Callable[[str, str], Sequence[Write]]

M = TypeVar("M", bound=Message)


class TwinSignals:
    """Data about nodes from the facts of one log, present or past. Connectivity changes are read only if the last one
    is not older than `flap_window_s`, because they may be on disk.
    """

    def __init__(self, facts: Facts, history: History, flap_window_s: float, now_ms: int) -> None:
        #: For the present, a scan, so that reading a node does not put it into the cache.
        self._facts: Facts = Scan(facts) if isinstance(facts, State) else facts
        self._history = history
        self._now_ms = now_ms
        self._flaps_from_ms = now_ms - int(flap_window_s * 1000)
        self._analyzer = DriftAnalyzer(self._facts, now_ms)
        self._gate = AdmissionPolicy(self._facts, now_ms)

    def signals(self, subject: str) -> NodeSignals | None:
        """Returns the data about a node, or None if it does not exist."""
        at = find_node(self._facts, subject)
        if at is None:
            return None
        domain = at.home.domain
        link, mode_since_ms = self._read(at, LINK_STATE, connectivity_pb2.LinkState(), "since")
        lifecycle, stage_since_ms = self._read(
            at, LIFECYCLE, lifecycle_pb2.LifecycleState(), "last_transition_time"
        )
        incident, refused_ms = self._read(
            at, RETURN_INCIDENT, reconnect_pb2.ReturnIncident(), "time"
        )
        report = ACTUAL_STATE.read(self._facts, domain, subject) or node_pb2.ActualState()
        drift = self._analyzer.drift_of(at)
        health = report.runtime.health
        refusal_reason = ""
        if refused_ms and not incident.HasField("resolve_time"):
            kind = enum_name(reconnect_pb2.IncidentKind.DESCRIPTOR, incident.kind)
            refusal_reason = f"{kind}, {incident.evidence}"
        runs, wants = self._unverified(domain, subject, report.reported_version)
        return NodeSignals(
            subject=subject,
            domain=domain,
            mode=Mode(link.mode) if link.mode in _MODES else Mode.UNKNOWN,
            mode_since_ms=mode_since_ms,
            mode_reason=", ".join(filter(None, (link.reason, link.evidence))),
            backlog=link.backlog_messages,
            mode_changes_ms=self._mode_changes(at) if mode_since_ms > self._flaps_from_ms else (),
            stage=stage_of(lifecycle),
            stage_since_ms=stage_since_ms,
            stage_reason=lifecycle.reason,
            exit_condition=lifecycle.exit_condition,
            wipe_not_confirmed=lifecycle.wipe_not_confirmed,
            stage_end_ms=optional_ms(lifecycle, "expire_time"),
            degraded=health == node_pb2.RUNTIME_HEALTH_DEGRADED,
            failed=health == node_pb2.RUNTIME_HEALTH_FAILED,
            health_reason=report.runtime.health_reason,
            report_ms=drift.report_ms,
            node_clock_ms=optional_ms(report, "report_time"),
            drift=self._drift(at, drift, report),
            drift_until_ms=drift.valid_until_ms if drift.valid_until_ms < sys.maxsize else None,
            waiver=_next_to_end(drift),
            update=_failed_update(report, drift),
            refused_ms=refused_ms if refusal_reason else None,
            refusal_reason=refusal_reason,
            dropped=DROPPED_REPORTS.read(self._facts, domain, subject),
            claimed_twice_ms=self._claimed_twice_ms(subject) if at.home.disputed else None,
            attestation=self._attestation(domain, subject),
            runs_unverified=runs,
            wants_unverified=wants,
        )

    def _read(self, at: NodeAt, aspect: str, empty: M, dated_by: str) -> tuple[M, int]:
        """Returns a value of the node and since when it holds; `empty` and 0 if there is none."""
        key = Key(at.home.domain, at.subject, aspect)
        write = self._facts.winner(key)
        if write is None:
            return empty, 0
        return write.body(), stated_ms(self._facts, key, write, dated_by)

    def _unverified(self, domain: str, subject: str, reported: str) -> tuple[str, str]:
        """Describes the version that runs and the one that should run, if no verified artifact covers them."""
        gate = self._gate
        if gate.mode(domain) <= artifact_pb2.ENFORCEMENT_MODE_OFF:
            return "", ""
        component = component_type_of(self._facts, domain, subject)
        along = self._analyzer.policies_along(domain)
        effective = effective_state(self._facts, domain, subject, along, gate)
        held_back = ((version, at.component) for (_, at), version in effective.held_back.items())
        desired = (
            (version, at.component) for at, version in versions_in(effective.desired).items()
        )

        def first(versions: Iterable[tuple[str, str]]) -> str:
            """Describes the first version that no verified artifact covers. Each comes with its component."""
            standings = (gate.standing(domain, v, each or component) for v, each in versions if v)
            return next((each.message for each in standings if not each.is_verified), "")

        return first([(reported, "")]), first([*sorted(held_back), *desired])

    def _attestation(self, domain: str, subject: str) -> AttestationSignal | None:
        recorded = ATTESTATION.read(self._facts, domain, subject)
        expected = expected_in(self._facts, domain)
        if (
            recorded is None
            or not expected.is_anything
            or expected.on_failure < attestation_pb2.FAILURE_ACTION_ATTENTION
        ):
            return None
        state = state_at(recorded, self._now_ms)
        if state is Integrity.VERIFIED:
            return None
        since = recorded.transition_time if state is state_in(recorded) else recorded.expire_time
        message = format_findings(recorded) if state is Integrity.FAILED else state.name
        return AttestationSignal(state is Integrity.FAILED, since.ToMilliseconds(), message)

    def _mode_changes(self, at: NodeAt) -> Sequence[int]:
        key = Key(at.home.domain, at.subject, LINK_STATE)
        changes = self._history(at.subject, LINK_STATE)[-RECENT_CHANGES:]
        return [effective_ms(self._facts, key, write) for write in changes]

    def _drift(
        self, at: NodeAt, drift: NodeDrift, report: node_pb2.ActualState
    ) -> DriftSignal | None:
        if not drift.objects:
            return None
        worst_first = sorted(drift.objects, key=lambda each: (-each.severity, each.field))
        severity = worst_first[0].severity
        return DriftSignal(
            # Drift without a severity has no weight, but should still be reported.
            Severity(max(severity, Severity.LOW)),
            drift.score,
            WEIGHTS.get(severity, 0.0),
            tuple(map(_format_drift, worst_first)),
            self._drift_since_ms(at, drift, report),
        )

    def _drift_since_ms(self, at: NodeAt, drift: NodeDrift, report: node_pb2.ActualState) -> int:
        """Returns when the drift can have begun. That is when the declarations it differs from were written, or when
        the node last applied something, or when a measured date left its limit. These times do not change with every
        report.
        """
        times = [
            effective_ms(self._facts, key, write)
            for key in self._differs_from(at, drift)
            if (write := self._facts.winner(key)) is not None
        ]
        times += [each.since_time.ToMilliseconds() for each in _values_outside(drift)]
        reported_ms = drift.report_ms or 0
        if report.HasField("last_applied_time"):
            # The node's clock may be wrong, so this is limited to the time when the report took effect.
            times.append(min(reported_ms, report.last_applied_time.ToMilliseconds()))
        return max(times, default=reported_ms)

    def _differs_from(self, at: NodeAt, drift: NodeDrift) -> set[Key]:
        """Returns the declarations that decide the differing fields. Others do not affect the drift."""
        domain, subject = at.home.domain, at.subject
        along = self._analyzer.policies_along(domain)
        effective = effective_state(self._facts, domain, subject, along, self._gate)
        keys = {policy.name: policy.key for policy in effective.policies}
        keys[subject] = Key(domain, subject, DESIRED_STATE)
        differing = {each.field for each in drift.objects}
        differing |= {field.partition(".")[0] for field in differing}
        deciding = {effective.decided_by[name] for name in differing & effective.decided_by.keys()}
        followed = policy_to_follow(effective)
        if POLICY_FIELD in differing and followed is not None:
            deciding.add(followed.name)
        deciding.update(each.policy for each in _values_outside(drift))
        return {keys[name] for name in deciding}

    def _claimed_twice_ms(self, subject: str) -> int:
        placements = [
            effective_ms(self._facts, key, write)
            for domain in domains_of(self._facts, subject)
            if (write := self._facts.winner(key := Key(domain, subject, PLACEMENT))) is not None
        ]
        return max(placements, default=0)


def _values_outside(drift: NodeDrift) -> list[drift_pb2.ValueDrift]:
    return [each.what for each in drift.objects if isinstance(each.what, drift_pb2.ValueDrift)]


def _format_drift(each: DriftObject) -> str:
    """Names a field that differs. A limit is not declared in the node's desired state, so the text says what it is."""
    if not isinstance(each.what, drift_pb2.ValueDrift):
        return each.field
    actual = each.what.actual if each.what.HasField("actual") else "missing"
    policy = "/".join(each.what.policy.split("/")[1::2])
    return f"{each.field} ({actual}; limit of policy {policy}: {each.what.limit})"


def _failed_update(report: node_pb2.ActualState, drift: NodeDrift) -> UpdateSignal | None:
    """Returns the unsuccessful update of a component, a stuck one first. Others matter as long as the node differs from
    its desired state: otherwise nobody wants the update any more. Measured values are no part of that state.
    """
    report_ms, stuck = drift.report_ms or 0, node_pb2.UPDATE_STATE_STUCK
    is_as_desired = len(drift.objects) == len(_values_outside(drift))
    matters = {stuck} if is_as_desired else UNSUCCESSFUL_UPDATES.keys()
    failed = [
        UpdateSignal(
            last.state,
            # The node's clock may be wrong, so this is limited to the time when the report took effect.
            min(report_ms, optional_ms(last, "update_time") or report_ms),
            component.name,
            last.version,
            last.reason,
        )
        for component in report.components
        for last in component.updates[:1]
        if last.state in matters
    ]
    return max(failed, key=lambda update: update.state == stuck, default=None)


def _next_to_end(drift: NodeDrift) -> WaiverSignal | None:
    """Returns the waiver that expires first, among those whose drift still exists."""
    ends = [(w.expire_time.ToMilliseconds(), w.field, w.reason) for _, w in drift.waived]
    return WaiverSignal(*min(ends)) if ends else None
