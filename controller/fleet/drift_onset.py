"""Finds what a node's drift goes back to. Times are milliseconds since the epoch."""

from __future__ import annotations

from typing import NamedTuple

from controller.fleet.assignment.record import Assignment
from controller.fleet.facts import effective_ms
from controller.fleet.twin.compliance import (
    sources_of_differences,
)
from controller.fleet.twin.drift import NodeDrift
from souverix.v1 import drift_pb2


class Onset(NamedTuple):
    """The declarations that decide the differing fields. Others do not affect the drift."""

    #: When the last of the policies among them was written, or a measured date left its limit. None: there is none.
    policies_ms: int | None
    #: Whether one of them takes effect per node: the node's override, or a staged policy.
    is_own: bool


def onset_of(drift: NodeDrift) -> Onset:
    """Returns what the assigned differences of a node go back to."""
    node, outside = drift.node, values_outside(drift)
    sources = set[str]().union(
        *sources_of_differences(node.effective, drift.assigned_objects).values()
    )
    times_ms = [each.time_ms for each in node.effective.policies if each.name in sources]
    # Limits are not part of a revision. They apply as soon as the policy is written.
    limiting = {each.policy for each in outside}
    times_ms += [
        effective_ms(node.facts, policy.key, write)
        for policy in node.desired.policies
        if policy.name in limiting and (write := node.facts.winner(policy.key)) is not None
    ]
    times_ms += [each.since_time.ToMilliseconds() for each in outside]
    is_own = not sources.isdisjoint((node.subject, *node.assignments.staged))
    return Onset(max(times_ms, default=None), is_own)


def step_times_ms(record: Assignment) -> list[int]:
    """Returns when a node's policy steps started. Drift from a staged policy starts no earlier."""
    return [step.start_time.ToMilliseconds() for step in record.steps if not step.command_id]


def values_outside(drift: NodeDrift) -> list[drift_pb2.ValueDrift]:
    """Returns the measured values that are outside of their limits."""
    return [each.detail for each in drift.objects if isinstance(each.detail, drift_pb2.ValueDrift)]
