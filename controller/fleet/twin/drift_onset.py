"""Determines when the declarations behind a node's drift took effect. Times are in milliseconds since the epoch."""

from typing import NamedTuple

from controller.fleet.assignment.record import Assignment
from controller.fleet.state_view import get_effective_ms
from controller.fleet.twin.compliance import find_drift_sources
from controller.fleet.twin.drift import NodeDrift
from souverix.v1 import drift_pb2


class DriftOnset(NamedTuple):
    """Timing information about the declarations that set a node's drifting fields."""

    #: The latest time at which one of the policies took effect or a measured date crossed its limit, if any.
    policies_ms: int | None
    #: Whether any of the declarations takes effect per node, as an override or a staged policy does.
    is_per_node: bool


def find_drift_onset(drift: NodeDrift) -> DriftOnset:
    """Returns timing information about the policies and overrides that a node has drifted from."""
    node, violations = drift.node, limit_violations(drift)
    sources = set[str]().union(*find_drift_sources(node.effective, drift.assigned_objects).values())
    times_ms = [policy.time_ms for policy in node.effective.policies if policy.name in sources]
    # Limits are not part of a revision. They apply as soon as the policy is written.
    limit_policies = {violation.policy for violation in violations}
    times_ms += [
        get_effective_ms(node.state_view, policy.key, write)
        for policy in node.desired.policies
        if policy.name in limit_policies and (write := node.state_view.winner(policy.key)) is not None
    ]
    times_ms += [violation.since_time.ToMilliseconds() for violation in violations]
    is_per_node = not sources.isdisjoint((node.subject, *node.assignments.staged))
    return DriftOnset(max(times_ms, default=None), is_per_node)


def get_step_times_ms(record: Assignment) -> list[int]:
    """Returns the start times of a node's rollout steps. Drift from a staged policy cannot predate the
    policy's step.
    """
    return [step.start_time.ToMilliseconds() for step in record.steps if not step.command_id]


def limit_violations(drift: NodeDrift) -> list[drift_pb2.ValueDrift]:
    """Returns the measured values that violate their limits."""
    return [item.detail for item in drift.objects if isinstance(item.detail, drift_pb2.ValueDrift)]
