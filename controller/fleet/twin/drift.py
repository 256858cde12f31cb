"""Computes a node's drift: the differences between its reported state and its effective desired state.

Drift is computed on demand and never stored. During a rollout, a node's assigned spec lags behind its desired state.
The resulting differences are *unassigned*. They make the node out of date rather than drifting, and do not affect the
score or severity, so waiting for a rollout never raises an alert or quarantines a node. The gate explains why
a difference is unassigned.

An edit without a rollout is unassigned in the same way, until the node receives it, if the node's changes can be
delayed (`can_delay_changes`). This does not depend on whether a window is open, so no alert is raised when it opens.
Upstream of an air gap, every change is delayed.
"""

import sys
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial

from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.redundancy_groups import find_group_rule
from controller.fleet.assignment.report import find_soaking_update
from controller.fleet.assignment.soaks import find_withheld_edits
from controller.fleet.configuration_drift import (
    MISMATCH_SEVERITY,
    ComparisonRules,
    FieldDifference,
    difference_message,
    merge_drift_rules,
)
from controller.fleet.desired.change_rules import ConstraintLevel, can_delay_changes, get_inherited_constraints
from controller.fleet.desired.effective import EffectiveState, PolicyAtRevision, get_policy_to_follow
from controller.fleet.drift_waivers import COMPONENTS_FIELD, MEASURED_FIELD, POLICY_FIELD, Waivers
from controller.fleet.held_reports import find_latest_report
from controller.fleet.state_view import StateView, get_effective_ms, set_duration, set_time, timestamp
from controller.fleet.supply.config_files import FILES_FIELD, get_node_labels
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.twin.compliance import Compliance, ComplianceChecker
from controller.fleet.twin.component_drift import ComponentComparison, DriftObject
from controller.fleet.twin.component_views import ComponentVersions, target_versions
from controller.fleet.twin.hops import is_behind_air_gap
from controller.fleet.twin.node import LocatedNode
from controller.fleet.twin.value_limits import (
    DomainLimits,
    ValueLimits,
    find_measured_value,
    format_limit,
    limit_deadline_ms,
    merge_value_limits,
)
from federation.events.aspects import ACTUAL_STATE, DRIFT_WAIVER, NODE_SPEC
from federation.events.identifiers import Key
from souverix.v1 import drift_pb2, node_pb2

#: The score of one difference, by severity. One high-severity difference outweighs two medium-severity differences.
WEIGHTS: Mapping[int, float] = {
    drift_pb2.DRIFT_SEVERITY_UNSPECIFIED: 0.0,
    drift_pb2.DRIFT_SEVERITY_LOW: 1.0,
    drift_pb2.DRIFT_SEVERITY_MEDIUM: 2.0,
    drift_pb2.DRIFT_SEVERITY_HIGH: 5.0,
    drift_pb2.DRIFT_SEVERITY_CRITICAL: 10.0,
}

#: Maximum number of fields listed in a response. The rest are only counted, which keeps the response small even if two
#: documents have nothing in common.
MAX_DETAILS = 100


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
    #: The node's desired and reported policy.
    policy: drift_pb2.PolicyDrift
    #: The versions that the node should run.
    target_versions: ComponentVersions
    #: Whether any value limit applies to the node. If so, its drift also depends on its measured values.
    has_limits: bool
    #: When the next waiver expires or measured date crosses its limit, which changes the drift. `sys.maxsize` if never.
    valid_until_ms: int
    #: The node's desired and assigned state.
    node: AssignedNode
    #: The reason for each component that the assignment guard withholds from the node, by component name.
    guarded: Mapping[str, str]
    #: The guarded components that are held after a restore.
    held: frozenset[str]
    #: The fields of the differences that wait for the delivery of an edit without a rollout.
    undelivered_fields: Container[str]

    @property
    def assigned_objects(self) -> list[DriftObject]:
        """The differences for which the node also deviates from its assigned spec."""
        return [difference for difference in self.objects if difference.is_assigned]

    @property
    def state(self) -> drift_pb2.DriftState:
        """Whether the node is drifting, out of date, in spec, or in an unknown state."""
        if self.assigned_objects:
            return drift_pb2.DRIFT_STATE_DRIFTING
        if self.objects:
            return drift_pb2.DRIFT_STATE_OUT_OF_DATE
        if self.unknown or self.report_ms is None:
            return drift_pb2.DRIFT_STATE_UNKNOWN
        return drift_pb2.DRIFT_STATE_IN_SPEC

    @property
    def score(self) -> float:
        """The drift score: the sum of the severity weights of the differences from the node's assigned spec."""
        return sum(WEIGHTS.get(difference.severity, 0.0) for difference in self.assigned_objects)

    @property
    def severity(self) -> drift_pb2.DriftSeverity:
        """The highest severity among the differences from the node's assigned spec."""
        return _find_highest_severity(difference.severity for difference in self.assigned_objects)

    def to_message(self, *, details: bool, until_ms: int | None = None) -> drift_pb2.Drift:
        """Builds the `Drift` API message.

        Args:
            details: Whether to list the individual differences, in addition to the score and counts.
            until_ms: The latest time at which the report was known to be current. Defaults to the report's effective
                time.
        """
        drift = drift_pb2.Drift(
            state=self.state,
            score=self.score,
            drifting_object_count=len(self.objects),
            unassigned_object_count=len(self.objects) - len(self.assigned_objects),
            severity=self.severity,
            waived_objects=len(self.waived),
            unknown_fields=self.unknown,
            last_evaluated_time=timestamp(self.now_ms),
        )
        self.compliance.fill(drift.compliance)
        if self.report_ms is not None:
            synced_ms = self.report_ms if until_ms is None else until_ms
            set_time(drift.last_sync_time, synced_ms)
            set_duration(drift.stale_by, max(0, self.now_ms - synced_ms))
        if details:
            self._fill_details(drift)
        return drift

    def _fill_details(self, drift: drift_pb2.Drift) -> None:
        differences = []
        for item in self.objects:
            if isinstance(item.detail, drift_pb2.VersionDrift):
                drift.version_drifts.append(item.detail)
            elif isinstance(item.detail, FieldDifference):
                differences.append((item.governed.component, item.detail))
            elif isinstance(item.detail, drift_pb2.ComponentDrift):
                drift.component_drifts.append(item.detail)
        if differences:
            config = drift.config_drift
            config.objects = len(differences)
            config.severity = _find_highest_severity(detail.severity for _, detail in differences)
            config.details.extend(difference_message(*pair) for pair in differences[:MAX_DETAILS])
            config.last_sync_time.CopyFrom(drift.last_sync_time)
            config.stale_by.CopyFrom(drift.stale_by)
        policy_drifts = [entry.detail for entry in self.objects if isinstance(entry.detail, drift_pb2.PolicyDrift)]
        value_drifts = [entry.detail for entry in self.objects if isinstance(entry.detail, drift_pb2.ValueDrift)]
        if policy_drifts or self.compliance.violations:
            policy = drift.policy_drift
            policy.CopyFrom(policy_drifts[0] if policy_drifts else self.policy)
            policy.severity = max(policy.severity, self.compliance.severity)
            policy.violations = self.compliance.violations
            policy.values.extend(value_drifts[:MAX_DETAILS])
            if self.compliance.rules:
                policy.compliance_score = drift.compliance.score
        for waived_difference, waiver in self.waived[:MAX_DETAILS]:
            drift.waived.append(_waived_message(waived_difference, waiver))


class DriftAnalyzer:
    """Computes the drift of many nodes as of `now_ms`, reading the data that a domain's nodes share only once."""

    def __init__(self, state_view: StateView, now_ms: int) -> None:
        self.now_ms = now_ms
        self._state_view = state_view
        self._assignments: dict[str, Assignments] = {}
        self._limits: dict[str, DomainLimits] = {}
        self._supply_policy = SupplyPolicyEvaluator(state_view, now_ms)
        self._compliance = ComplianceChecker()
        self._get_constraints = cache(partial(get_inherited_constraints, state_view))
        self._find_group_rule = cache(partial(find_group_rule, state_view))
        self._is_behind_air_gap = cache(partial(is_behind_air_gap, state_view))

    def assignments(self, domain: str) -> Assignments:
        """Returns the cached reader for the desired and assigned state of a domain's nodes."""
        if domain not in self._assignments:
            self._assignments[domain] = Assignments(self._state_view, domain, self._supply_policy)
        return self._assignments[domain]

    def get_limits(self, domain: str) -> DomainLimits:
        """Returns the value limits that may apply to a domain's nodes."""
        if domain not in self._limits:
            self._limits[domain] = DomainLimits(self.assignments(domain).histories.values())
        return self._limits[domain]

    def compute_drift(self, located_node: LocatedNode) -> NodeDrift:
        """Computes a node's drift."""
        state_view, domain, subject = self._state_view, located_node.placement.domain, located_node.subject
        node = self.assignments(domain).read_node(subject)
        desired, rendered, actual = node.desired, node.rendered, node.report.actual
        spec = NODE_SPEC.read(state_view, domain, subject) or node_pb2.NodeSpec()
        key = Key(domain, subject, ACTUAL_STATE)
        report, rules = find_latest_report(state_view, domain, subject), _comparison_rules(desired.policies)
        compare = partial(
            ComponentComparison,
            actual=actual,
            labels=get_node_labels(domain, subject, spec),
            rules=rules,
            supply_policy=self._supply_policy,
            domain=domain,
        )

        components = compare(desired.desired.components)
        policy = self._build_policy_to_follow(desired, actual)
        differences = components.differences + _compare_policy(policy, actual)
        if differences and (rendered.guarded or node.awaits_pins or node.outdated_policies()):
            assigned_differences = compare(rendered.components).differences
            assigned_differences += _compare_policy(self._build_policy_to_follow(node.effective, actual), actual)
            assigned_fields = {item.field for item in assigned_differences}
            differences = [item._replace(is_assigned=item.field in assigned_fields) for item in differences]
        undelivered_fields = self._find_undelivered_fields(node, differences)
        differences = [
            item._replace(is_assigned=False) if item.field in undelivered_fields else item for item in differences
        ]

        unknown = [*map(str, components.unknown)]
        if policy.policy and report is None:
            unknown.append(POLICY_FIELD)
        limits = merge_value_limits(desired.policies)
        next_violation_ms = sys.maxsize
        if limits and report is None:
            unknown.append(MEASURED_FIELD)
        elif limits:
            limit_violations, next_violation_ms = self._check_value_limits(limits, actual, rules)
            differences.extend(limit_violations)

        waivers = Waivers(DRIFT_WAIVER.read(state_view, domain, subject), self.now_ms)
        unwaived_differences, waived_differences = [], []
        for difference in differences:
            waiver = waivers.find_matching(difference.field, difference.actual)
            if waiver is None:
                unwaived_differences.append(difference)
            else:
                waived_differences.append((difference, waiver))
        if rendered.held:
            # The lost write may have declared anything, so a held component is not in spec even without a difference.
            names = rendered.held.difference(item.governed.component for item in unwaived_differences)
            unknown += (f"{COMPONENTS_FIELD}.{name}" for name in sorted(names))
        severities = {
            violation.field: violation.severity
            for violation in _violations(node, unwaived_differences, rendered.guarded)
        }
        return NodeDrift(
            self.now_ms,
            None if report is None else get_effective_ms(state_view, key, report),
            tuple(unwaived_differences),
            tuple(waived_differences),
            tuple(unknown),
            self._compliance.check(desired, components.fields, severities, unknown, limits),
            policy,
            target_versions(desired.desired, spec.component_type, actual),
            bool(limits),
            min(next_violation_ms, waivers.next_expiry_ms()),
            node,
            rendered.guarded,
            rendered.held,
            undelivered_fields,
        )

    def _find_undelivered_fields(self, node: AssignedNode, differences: Sequence[DriftObject]) -> set[str]:
        """Returns the fields that differ only because the node has not received an edit that can be delayed."""
        if not differences:
            return set()
        is_node_delayed = can_delay_changes(
            [*self._get_constraints(node.domain), ConstraintLevel(node.subject, node.desired.desired.constraints)],
            has_groups=bool(self._find_group_rule(node.domain)),
            is_air_gapped=self._is_behind_air_gap(node.domain),
        )
        soaking_names = {state.name for state in node.report.actual.components if find_soaking_update(state)}
        if not (is_node_delayed or soaking_names):
            return set()
        components = set(filter(node.report.is_at_last_spec, node.unapplied_components()))
        components -= find_withheld_edits(node).keys()
        if not is_node_delayed:
            components &= soaking_names
        # A node does not repeat a failed update, so no report shows that it has received such an edit.
        components -= {
            expected.name
            for expected in node.expected_components(node.rendered, components)
            if node.report.has_failed_to_reach(expected)
        }
        return {
            item.field
            for item in differences
            if item.is_assigned
            and ((item.field == POLICY_FIELD and is_node_delayed) or item.governed.component in components)
            and not _is_content_difference(item)
        }

    def _check_value_limits(
        self, limits: ValueLimits, actual: node_pb2.ActualState, rules: ComparisonRules
    ) -> tuple[list[DriftObject], int]:
        """Returns the measured values that violate their limits, and the time at which the next value will cross its
        limit.
        """
        violations, next_violation_ms = [], sys.maxsize
        for name, (policy, limit) in sorted(limits.items()):
            value = find_measured_value(actual, name)
            until_ms = limit_deadline_ms(limit, value)
            if until_ms > self.now_ms:
                next_violation_ms = min(next_violation_ms, until_ms)
                continue
            severity = rules.get_severity((MEASURED_FIELD, *name.split(".")), MISMATCH_SEVERITY)
            drift = drift_pb2.ValueDrift(
                value=name,
                limit=format_limit(limit),
                actual=value,
                severity=severity,
                policy=policy.name,
                since_time=timestamp(until_ms) if until_ms else None,
            )
            violations.append(DriftObject(f"{MEASURED_FIELD}.{name}", value, drift))
        return violations, next_violation_ms

    def _build_policy_to_follow(self, effective: EffectiveState, actual: node_pb2.ActualState) -> drift_pb2.PolicyDrift:
        """Builds a `PolicyDrift` message with the node's expected policy and its reported policy."""
        nearest_policy = get_policy_to_follow(effective)
        drift = drift_pb2.PolicyDrift(actual_version=actual.policy_version, actual_policy=actual.policy)
        if nearest_policy is not None:
            drift.policy = nearest_policy.policy
            drift.policy_version = nearest_policy.spec.version
            drift.stale_by.FromMilliseconds(max(0, self.now_ms - nearest_policy.time_ms))
        return drift


def _is_content_difference(difference: DriftObject) -> bool:
    """Returns whether files or a release's content differ, which no edit of a spec explains."""
    detail = difference.detail
    if isinstance(detail, drift_pb2.VersionDrift):
        return detail.actual == detail.desired
    return difference.governed.name == FILES_FIELD


def _violations(
    node: AssignedNode, differences: list[DriftObject], withheld_components: Container[str]
) -> list[DriftObject]:
    """Returns the differences that are compliance violations. A node waiting for its rollout wave is still
    compliant.
    """
    due_differences = [
        item for item in differences if item.is_assigned or item.governed.component in withheld_components
    ]
    if len(due_differences) == len(differences):
        return differences
    pending_revisions = (node.assignments.staged[policy].current for policy in node.outdated_policies())
    is_overdue = any(revision and (revision.is_stable or revision.is_aborted) for revision in pending_revisions)
    return differences if is_overdue else due_differences


def _find_highest_severity(severities: Iterable[drift_pb2.DriftSeverity]) -> drift_pb2.DriftSeverity:
    return max(severities, default=drift_pb2.DRIFT_SEVERITY_UNSPECIFIED)


def _comparison_rules(policies: Sequence[PolicyAtRevision]) -> ComparisonRules:
    return merge_drift_rules(
        (policy.spec.drift_rules, policy.spec.enforced) for policy in policies if policy.spec.HasField("drift_rules")
    )


def _compare_policy(policy: drift_pb2.PolicyDrift, actual: node_pb2.ActualState) -> list[DriftObject]:
    """Returns the difference between the desired and reported policy, as a list of at most one item.

    A policy name or version that the node does not report is not treated as a difference.
    """
    is_wrong_policy = actual.policy not in ("", policy.policy)
    version = policy.policy_version
    is_wrong_version = version and actual.policy_version not in ("", version)
    if not policy.policy or not (is_wrong_policy or is_wrong_version):
        return []
    severity = drift_pb2.DRIFT_SEVERITY_HIGH if is_wrong_policy else drift_pb2.DRIFT_SEVERITY_MEDIUM
    drift = drift_pb2.PolicyDrift()
    drift.CopyFrom(policy)
    drift.severity = severity
    actual_value = f"{actual.policy}/{actual.policy_version}"
    return [DriftObject(POLICY_FIELD, actual_value, drift)]


def _waived_message(difference: DriftObject, waiver: drift_pb2.DriftWaiver) -> drift_pb2.WaivedDrift:
    if isinstance(difference.detail, drift_pb2.VersionDrift):
        return drift_pb2.WaivedDrift(waiver=waiver, version=difference.detail)
    if isinstance(difference.detail, drift_pb2.PolicyDrift):
        return drift_pb2.WaivedDrift(waiver=waiver, policy=difference.detail)
    if isinstance(difference.detail, drift_pb2.ValueDrift):
        return drift_pb2.WaivedDrift(waiver=waiver, value=difference.detail)
    if isinstance(difference.detail, drift_pb2.ComponentDrift):
        return drift_pb2.WaivedDrift(waiver=waiver, component=difference.detail)
    return drift_pb2.WaivedDrift(
        waiver=waiver, configuration=difference_message(difference.governed.component, difference.detail)
    )
