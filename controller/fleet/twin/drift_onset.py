"""Dates a node's drift from the records that prove it. Times are in milliseconds since the epoch.

A difference has two sides, and exists from the later of their times:

- The node's side is `ActualState.change_time`, which later reports of the same content keep.
- The declared side is the time at which the desired value took effect. It does not count if the node had already
  reached that value, because the node has then caused the difference.

For example, a policy is applied at 09:00, the node reports a changed file at 09:10, and the policy gets another
priority at 09:20. The drift started at 09:10.
"""

from collections.abc import Iterator
from itertools import dropwhile, takewhile
from typing import NamedTuple

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.record import Assignment
from controller.fleet.desired.effective import PolicyAtRevision
from controller.fleet.state_view import get_effective_ms, optional_ms, set_time
from controller.fleet.twin.compliance import find_drift_sources
from controller.fleet.twin.component_drift import DriftObject
from controller.fleet.twin.drift import NodeDrift
from controller.fleet.twin.value_limits import DomainLimits
from souverix.v1 import drift_pb2
from souverix.v1.node_pb2 import ActualState
from souverix.v1.policy_pb2 import PolicySpec


def set_change_time(report: ActualState, previous: ActualState | None, limits: DomainLimits, now_ms: int) -> None:
    """Sets the `change_time` of a node's new report, which keeps that of the `previous` one if nothing has changed."""
    change_ms = None
    if previous is not None and _get_content(previous, limits, now_ms) == _get_content(report, limits, now_ms):
        change_ms = optional_ms(previous, "change_time") or optional_ms(previous.runtime, "last_heartbeat_time")
    set_time(report.change_time, change_ms or now_ms)


def _get_content(report: ActualState, limits: DomainLimits, now_ms: int) -> tuple[object, ...]:
    """Returns the parts of a report that are compared with the desired state."""
    components = [
        (state.name, state.version, state.config_hash, state.digest, state.damage, state.updater, state.files)
        for state in report.components
    ]
    # A date such as that of the last backup keeps changing, which matters only if it crosses its limit.
    are_limits_met = [now_ms < deadline_ms for deadline_ms in limits.check(report).deadlines_ms]
    return report.policy, report.policy_version, components, are_limits_met


class DriftOnset(NamedTuple):
    """The declared side of a difference."""

    #: The latest time at which one of the policies took effect or a measured date crossed its limit, if any.
    policies_ms: int | None = None
    #: Whether any of the declarations takes effect per node, as an override or a staged policy does.
    is_per_node: bool = False


def find_drift_onset(drift: NodeDrift) -> DriftOnset:
    """Returns the declared side of a node's oldest difference."""
    return min(_iter_onsets(drift), key=lambda onset: (onset.is_per_node, onset.policies_ms or 0), default=DriftOnset())


def _iter_onsets(drift: NodeDrift) -> Iterator[DriftOnset]:
    node, differences = drift.node, drift.assigned_objects
    if not differences:
        return
    sources, unapplied = find_drift_sources(node.effective, differences), node.unapplied_components()
    declarations = set[tuple[str, frozenset[str]]]()
    for difference in differences:
        if isinstance(difference.detail, drift_pb2.ValueDrift):
            yield DriftOnset(_find_violation_ms(node, difference.detail))
        elif _is_caused_by_node(difference, unapplied):
            yield DriftOnset()
        else:
            declarations.add((difference.governed.component, frozenset(sources[difference.field])))
    for component, names in declarations:
        policies = (policy for policy in node.effective.policies if policy.name in names)
        yield DriftOnset(
            max((_find_declaration_ms(node, policy, component) for policy in policies), default=None),
            not names.isdisjoint((node.subject, *node.assignments.staged)),
        )


def _is_caused_by_node(difference: DriftObject, unapplied_components: set[str]) -> bool:
    component = difference.governed.component
    return bool(component) and component not in unapplied_components


def _find_violation_ms(node: AssignedNode, violation: drift_pb2.ValueDrift) -> int:
    """Returns when a limit was written or a date crossed it, whichever is later. Limits are not part of a revision."""
    times_ms = [
        get_effective_ms(node.state_view, policy.key, write)
        for policy in node.desired.policies
        if policy.name == violation.policy and (write := node.state_view.winner(policy.key)) is not None
    ]
    return max([violation.since_time.ToMilliseconds(), *times_ms])


def _find_declaration_ms(node: AssignedNode, policy: PolicyAtRevision, component: str) -> int:
    """Returns since when a policy's revisions have declared the same for a component, or the same policy version."""
    has_rivals = any(other.domain == policy.domain and other is not policy for other in node.effective.policies)

    def get_declaration(spec: PolicySpec) -> tuple[object, ...]:
        value = spec.components.get(component) if component else spec.version
        return value, spec.configuration_mode, spec.tags, spec.enforced, spec.priority if has_rivals else None

    revisions = node.assignments.histories[policy.name].revisions
    same_revisions = takewhile(
        lambda revision: not revision.is_deletion and get_declaration(revision.spec) == get_declaration(policy.spec),
        dropwhile(lambda revision: revision.id != policy.revision, revisions),
    )
    return min((revision.time_ms for revision in same_revisions), default=policy.time_ms)


def get_step_times_ms(record: Assignment) -> list[int]:
    """Returns the start times of a node's rollout steps. Drift from a staged policy cannot predate the
    policy's step.
    """
    return [step.start_time.ToMilliseconds() for step in record.steps if not step.command_id]


def limit_violations(drift: NodeDrift) -> list[drift_pb2.ValueDrift]:
    """Returns the measured values that violate their limits."""
    return [item.detail for item in drift.objects if isinstance(item.detail, drift_pb2.ValueDrift)]
