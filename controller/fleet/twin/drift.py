"""Computes the drift of a node: how its reported state differs from its effective desired state.

Drift is computed from the facts at each request. Only these inputs are stored, never the result. Configurations are
normalised and compared in `configuration_drift.py`, software in `software_drift.py`, measured values in
`value_limits.py`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from controller.fleet.facts import Facts, effective_ms, set_span, set_time, timestamp
from controller.fleet.supply.admission_policy import AdmissionPolicy, main_component
from controller.fleet.supply.applications import compare_updater
from controller.fleet.supply.config_files import compare_files
from controller.fleet.supply.installed import installed_in, own_installed
from controller.fleet.twin.compliance import Compliance, ComplianceChecker
from controller.fleet.twin.configuration_drift import (
    DIFFERS_SEVERITY,
    ComparisonRules,
    FieldDifference,
    Leaf,
    compare_fields,
    configuration_hash,
    difference_message,
    fields_of,
    join_rules,
)
from controller.fleet.twin.drift_waivers import (
    CONFIGURATION_FIELD,
    MEASURED_FIELD,
    POLICY_FIELD,
    UPDATER_FIELD,
    VERSION_FIELD,
    Waivers,
)
from controller.fleet.twin.effective import (
    EffectiveState,
    PolicyAt,
    declared_in,
    effective_state,
    policies_along,
    policy_to_follow,
)
from controller.fleet.twin.node import NodeAt
from controller.fleet.twin.software_drift import DIGEST_FIELD, software_difference
from controller.fleet.twin.value_limits import (
    Limits,
    format_limit,
    limits_for,
    values_in,
    within_until_ms,
)
from federation.events.aspects import ACTUAL_STATE, DRIFT_WAIVER, NODE_SPEC
from federation.events.identifiers import Key
from souverix.v1 import drift_pb2, node_pb2
from souverix.versions import component_of

#: Score of one difference, by severity. A node with more severe differences ranks first. One difference of high
#: severity ranks above two of medium severity.
WEIGHTS: Mapping[int, float] = {
    drift_pb2.DRIFT_SEVERITY_UNSPECIFIED: 0.0,
    drift_pb2.DRIFT_SEVERITY_LOW: 1.0,
    drift_pb2.DRIFT_SEVERITY_MEDIUM: 2.0,
    drift_pb2.DRIFT_SEVERITY_HIGH: 5.0,
    drift_pb2.DRIFT_SEVERITY_CRITICAL: 10.0,
}

_NO_SEVERITY = drift_pb2.DRIFT_SEVERITY_UNSPECIFIED

#: Most fields that a reply lists. The others are only counted, so that the reply stays small even if two documents have
#: nothing in common.
MAX_DETAILS = 100


@dataclass(frozen=True, slots=True)
class DriftObject:
    """One difference between desired and reported state."""

    #: The field's name, as in waivers: "target_version", "configuration.stir.mode", "measured.gateway.sessions",
    #: "components.agent.target_version".
    field: str
    severity: drift_pb2.DriftSeverity
    actual: Leaf
    detail: (
        drift_pb2.VersionDrift
        | FieldDifference
        | drift_pb2.PolicyDrift
        | drift_pb2.ValueDrift
        | drift_pb2.ComponentDrift
    )

    @property
    def kind(self) -> str:
        """What differs, as in `DomainSummary.drift_kinds`."""
        match self.detail:
            case drift_pb2.PolicyDrift():
                return "policy"
            case drift_pb2.ValueDrift():
                return "limits"
            case FieldDifference():
                return "configuration"
        return "configuration" if self.field.endswith((".configuration", ".files")) else "software"


@dataclass(frozen=True, slots=True)
class NodeDrift:
    """The drift of one node at one point in time. Times are milliseconds since the epoch."""

    now_ms: int
    #: Effective time of the report that was compared; None if the node never reported.
    report_ms: int | None
    objects: tuple[DriftObject, ...]
    waived: tuple[tuple[DriftObject, drift_pb2.DriftWaiver], ...]
    unknown: tuple[str, ...]
    compliance: Compliance
    #: The policy that the node should follow and the one it follows, for `PolicyDrift`.
    policy: drift_pb2.PolicyDrift
    #: The version that the node should run; empty if none is declared.
    target_version: str
    #: The constraints in force, serialized; empty if there are none.
    constraints: bytes
    #: Limits apply to measured values of the node. Then its drift depends on these values, too.
    has_limits: bool
    #: When time alone can change the drift: a waiver ends, or a measured date leaves its limit. `sys.maxsize`: never.
    valid_until_ms: int
    #: What the report was compared with.
    effective: EffectiveState
    #: The components whose configuration files were compared, by the field of these files.
    files: Mapping[str, str]

    @property
    def state(self) -> drift_pb2.DriftState:
        """The result of the comparison."""
        if self.objects:
            return drift_pb2.DRIFT_STATE_DRIFTING
        if self.unknown or self.report_ms is None:
            return drift_pb2.DRIFT_STATE_UNKNOWN
        return drift_pb2.DRIFT_STATE_IN_SPEC

    @property
    def score(self) -> float:
        """Sum of the weights of all differences."""
        return sum(WEIGHTS.get(each.severity, 0.0) for each in self.objects)

    @property
    def severity(self) -> drift_pb2.DriftSeverity:
        """The highest severity of all differences."""
        return _worst(each.severity for each in self.objects)

    def message(self, *, details: bool, until_ms: int | None = None) -> drift_pb2.Drift:
        """Returns the drift as clients see it. Without `details` it holds only what is needed to sort and count.
        `until_ms` is until when the report describes the node, by default until it took effect.
        """
        drift = drift_pb2.Drift(
            state=self.state,
            score=self.score,
            drifting_object_count=len(self.objects),
            severity=self.severity,
            waived_objects=len(self.waived),
            unknown_fields=self.unknown,
            last_evaluated_time=timestamp(self.now_ms),
        )
        self.compliance.fill(drift.compliance)
        if self.report_ms is not None:
            synced_ms = self.report_ms if until_ms is None else until_ms
            set_time(drift.last_sync_time, synced_ms)
            set_span(drift.stale_by, max(0, self.now_ms - synced_ms))
        if details:
            self._fill_details(drift)
        return drift

    def _fill_details(self, drift: drift_pb2.Drift) -> None:
        differences = []
        for each in self.objects:
            if isinstance(each.detail, drift_pb2.VersionDrift):
                drift.version_drifts.append(each.detail)
            elif isinstance(each.detail, FieldDifference):
                differences.append(each.detail)
            elif isinstance(each.detail, drift_pb2.ComponentDrift):
                drift.component_drifts.append(each.detail)
        if differences:
            config = drift.config_drift
            config.objects = len(differences)
            config.severity = _worst(each.severity for each in differences)
            config.details.extend(map(difference_message, differences[:MAX_DETAILS]))
            config.last_sync_time.CopyFrom(drift.last_sync_time)
            config.stale_by.CopyFrom(drift.stale_by)
        in_force = [e.detail for e in self.objects if isinstance(e.detail, drift_pb2.PolicyDrift)]
        values = [e.detail for e in self.objects if isinstance(e.detail, drift_pb2.ValueDrift)]
        if in_force or self.compliance.violations:
            policy = drift.policy_drift
            policy.CopyFrom(in_force[0] if in_force else self.policy)
            policy.severity = max(policy.severity, self.compliance.severity)
            policy.violations = self.compliance.violations
            policy.values.extend(values[:MAX_DETAILS])
            if self.compliance.rules:
                policy.compliance_score = drift.compliance.score
        for waived, waiver in self.waived[:MAX_DETAILS]:
            drift.waived.append(_waived_message(waived, waiver))


class DriftAnalyzer:
    """Computes the drift of many nodes at one point in time. Data that the nodes of a domain share is read only once.
    `now_ms` is milliseconds since the epoch.
    """

    def __init__(self, facts: Facts, now_ms: int) -> None:
        self.now_ms = now_ms
        self._facts = facts
        self._policies_by_domain: dict[str, list[PolicyAt]] = {}
        #: Domains with limits for measured values. Nodes of other domains skip this check.
        self._domains_with_limits: set[str] = set()
        self._supply_policy = AdmissionPolicy(facts, now_ms)
        self._compliance = ComplianceChecker()

    def policies_along(self, domain: str) -> list[PolicyAt]:
        """Returns all policies on the path of a domain, from the root down."""
        policies = self._policies_by_domain.get(domain)
        if policies is None:
            policies = self._policies_by_domain[domain] = policies_along(self._facts, domain)
            if any(policy.spec.value_limits for policy in policies):
                self._domains_with_limits.add(domain)
        return policies

    def drift_of(self, node_at: NodeAt, effective: EffectiveState | None = None) -> NodeDrift:
        """Returns the drift of a node. `effective` is its effective desired state, if the caller has it."""
        facts, domain, subject = self._facts, node_at.home.domain, node_at.subject
        path_policies = self.policies_along(domain)
        if effective is None:
            effective = effective_state(facts, domain, subject, path_policies, self._supply_policy)
        policies = effective.policies
        key = Key(domain, subject, ACTUAL_STATE)
        report = facts.winner(key)
        actual: node_pb2.ActualState | None = report.body() if report is not None else None
        report_ms = effective_ms(facts, key, report) if report is not None else None
        policy = self._policy_to_follow(effective, actual)
        unknown: list[str] = []
        differences: list[DriftObject] = []
        if effective.desired.target_version:
            differences, unknown = self._version(node_at, effective.desired.target_version, actual)
        if effective.desired.HasField("configuration"):
            if actual is None:
                unknown.append(CONFIGURATION_FIELD)
            else:
                for difference in _differences(effective.desired, actual, policies):
                    name = f"{CONFIGURATION_FIELD}.{difference.field}"
                    differences.append(
                        DriftObject(name, difference.severity, difference.actual, difference)
                    )
        if effective.desired.components:
            differing, missing = _compare_components(
                self._supply_policy, domain, effective.desired, actual
            )
            differences.extend(differing)
            unknown.extend(missing)
        files = {}
        if actual is not None:
            compared = compare_files(
                self._supply_policy, domain, subject, effective.desired, actual
            )
            for component, file in compared:
                files[file.field] = component
                if file.impact:
                    differences.append(DriftObject(file.field, file.severity, file.actual, file))
        bundle = effective.desired.policy
        if (policy.policy and actual is None) or (bundle and not policy.policy):
            unknown.append(POLICY_FIELD)
        elif actual is not None:
            differences.extend(_policy_object(policy, actual))
        limits = limits_for(policies) if domain in self._domains_with_limits else {}
        next_ms = sys.maxsize
        if limits and actual is None:
            unknown.append(MEASURED_FIELD)
        elif limits and actual is not None:
            outside, next_ms = self._values(limits, actual, policies)
            differences.extend(outside)
        waivers = Waivers(DRIFT_WAIVER.read(facts, domain, subject), self.now_ms)
        objects, waived = [], []
        for each in differences:
            waiver = waivers.accepting(each.field, each.actual)
            if waiver is None:
                objects.append(each)
            else:
                waived.append((each, waiver))
        severities = {each.field: each.severity for each in objects}
        return NodeDrift(
            self.now_ms,
            report_ms,
            tuple(objects),
            tuple(waived),
            tuple(unknown),
            self._compliance.check(effective, severities, unknown, files, limits),
            policy,
            effective.desired.target_version,
            effective.desired.constraints.SerializeToString(deterministic=True),
            bool(limits),
            min(next_ms, waivers.next_end_ms()),
            effective,
            files,
        )

    def _version(
        self, node_at: NodeAt, desired: str, actual: node_pb2.ActualState | None
    ) -> tuple[list[DriftObject], list[str]]:
        """Compares the node's own software. Returns the difference, and the field that is not known."""
        if actual is None or not actual.reported_version:
            return [], [VERSION_FIELD]
        domain = node_at.home.domain
        component = main_component(NODE_SPEC.read(self._facts, domain, node_at.subject), actual)
        installed = own_installed(actual, component)
        difference = software_difference(self._supply_policy, domain, desired, installed)
        if not difference.severity:
            return [], [DIGEST_FIELD] * difference.is_content_unknown
        drift = drift_pb2.VersionDrift(
            component=component or component_of(desired, actual.reported_version),
            desired=desired,
            actual=actual.reported_version,
            severity=difference.severity,
            impact=difference.impact,
        )
        return [DriftObject(VERSION_FIELD, difference.severity, difference.actual, drift)], []

    def _values(
        self, limits: Limits, actual: node_pb2.ActualState, policies: Sequence[PolicyAt]
    ) -> tuple[list[DriftObject], int]:
        """Returns the measured values that are outside of their limits, and when the next one leaves its limit."""
        measured, rules = values_in(actual), _rules_of(policies)
        violations, next_ms = [], sys.maxsize
        for name, (policy, limit) in sorted(limits.items()):
            value = measured.get(name)
            until_ms = within_until_ms(limit, value)
            if until_ms > self.now_ms:
                next_ms = min(next_ms, until_ms)
                continue
            severity = rules.severity_of((MEASURED_FIELD, *name.split(".")), DIFFERS_SEVERITY)
            drift = drift_pb2.ValueDrift(
                value=name,
                limit=format_limit(limit),
                actual=value,
                severity=severity,
                policy=policy.name,
                since_time=timestamp(until_ms) if until_ms else None,
            )
            violations.append(DriftObject(f"{MEASURED_FIELD}.{name}", severity, value, drift))
        return violations, next_ms

    def _policy_to_follow(
        self, effective: EffectiveState, actual: node_pb2.ActualState | None
    ) -> drift_pb2.PolicyDrift:
        nearest = policy_to_follow(effective)
        drift = drift_pb2.PolicyDrift()
        if actual is not None:
            drift.actual_version = actual.policy_version
            drift.actual_policy = actual.policy
        if nearest is not None:
            drift.policy = nearest.policy
            drift.policy_version = nearest.spec.version
            written = self._facts.winner(nearest.key)
            if written is not None:
                since_ms = effective_ms(self._facts, nearest.key, written)
                drift.stale_by.FromMilliseconds(max(0, self.now_ms - since_ms))
        return drift


def _worst(severities: Iterable[drift_pb2.DriftSeverity]) -> drift_pb2.DriftSeverity:
    return max(severities, default=drift_pb2.DRIFT_SEVERITY_UNSPECIFIED)


def _differences(
    desired: node_pb2.DesiredState, actual: node_pb2.ActualState, policies: Sequence[PolicyAt]
) -> list[FieldDifference]:
    if desired.config_hash and desired.config_hash == actual.config_hash:
        return []
    wanted, found = fields_of(desired.configuration), fields_of(actual.configuration)
    return compare_fields(wanted, found, _rules_of(policies))


def _compare_components(
    supply_policy: AdmissionPolicy,
    domain: str,
    desired: node_pb2.DesiredState,
    actual: node_pb2.ActualState | None,
) -> tuple[list[DriftObject], list[str]]:
    """Compares the node's other components. Returns the differences, and the fields that the node has not reported."""
    reported = {each.name: each for each in actual.components} if actual is not None else {}
    differences, unknown = [], []
    for declared in declared_in(desired):
        if not declared.component:
            continue
        spec = declared.holder_in(desired)
        component = reported.get(
            declared.component, node_pb2.ComponentState(name=declared.component)
        )
        drift = drift_pb2.ComponentDrift(field=str(declared))
        if declared.name == UPDATER_FIELD:
            drift.desired = spec.updater
            if actual is None or not compare_updater(actual, component, drift):
                unknown.append(drift.field)
            elif drift.severity:
                differences.append(DriftObject(drift.field, drift.severity, drift.actual, drift))
            continue
        if declared.name == VERSION_FIELD:
            drift.desired, drift.actual = spec.target_version, component.version
            difference = software_difference(
                supply_policy, domain, drift.desired, installed_in(component)
            )
            drift.severity, drift.impact, found, is_content_unknown = difference
            if is_content_unknown:
                unknown.append(str(declared._replace(name=DIGEST_FIELD)))
        else:
            drift.desired = configuration_hash(spec.configuration)
            drift.actual = found = component.config_hash
            drift.severity = _NO_SEVERITY if drift.desired == drift.actual else DIFFERS_SEVERITY
        # A component can be installed without a configuration, but not without a version.
        if not drift.actual and (declared.name == VERSION_FIELD or not component.version):
            unknown.append(drift.field)
        elif drift.severity:
            differences.append(DriftObject(drift.field, drift.severity, found or None, drift))
    return differences, unknown


def _rules_of(policies: Sequence[PolicyAt]) -> ComparisonRules:
    return join_rules(
        (policy.spec.drift_rules, policy.spec.enforced)
        for policy in policies
        if policy.spec.HasField("drift_rules")
    )


def _policy_object(
    policy: drift_pb2.PolicyDrift, actual: node_pb2.ActualState
) -> list[DriftObject]:
    """Returns the policy difference, if any. If the node does not report which policy it follows, only the policy's
    rules are checked, not its name and version.
    """
    other_bundle = actual.policy not in ("", policy.policy)
    version = policy.policy_version
    other_version = version and actual.policy_version not in ("", version)
    if not policy.policy or not (other_bundle or other_version):
        return []
    severity = drift_pb2.DRIFT_SEVERITY_HIGH if other_bundle else drift_pb2.DRIFT_SEVERITY_MEDIUM
    drift = drift_pb2.PolicyDrift()
    drift.CopyFrom(policy)
    drift.severity = severity
    actual_value = f"{actual.policy}/{actual.policy_version}"
    return [DriftObject(POLICY_FIELD, severity, actual_value, drift)]


def _waived_message(each: DriftObject, waiver: drift_pb2.DriftWaiver) -> drift_pb2.WaivedDrift:
    if isinstance(each.detail, drift_pb2.VersionDrift):
        return drift_pb2.WaivedDrift(waiver=waiver, version=each.detail)
    if isinstance(each.detail, drift_pb2.PolicyDrift):
        return drift_pb2.WaivedDrift(waiver=waiver, policy=each.detail)
    if isinstance(each.detail, drift_pb2.ValueDrift):
        return drift_pb2.WaivedDrift(waiver=waiver, value=each.detail)
    if isinstance(each.detail, drift_pb2.ComponentDrift):
        return drift_pb2.WaivedDrift(waiver=waiver, component=each.detail)
    return drift_pb2.WaivedDrift(waiver=waiver, configuration=difference_message(each.detail))
