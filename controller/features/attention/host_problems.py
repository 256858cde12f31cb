"""Shares the problems of a replica's own host with the other replicas, through the replica registry.

A new leader cannot see the disk of the previous one. The item therefore stays until the replica that reported the
problem withdraws it, or is deleted.
"""

from collections.abc import Iterable

from controller.features.attention.catalogue import KINDS
from controller.features.attention.conditions import Cause, Condition
from controller.features.attention.probe import ProbeContext
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import AvailabilitySignal
from souverix.v1.replica_pb2 import HostProblem

_KINDS_BY_NAME = {kind.name: kind for kind in KINDS.values()}


def list_host_problems(conditions: Iterable[Condition]) -> list[HostProblem]:
    """Returns the conditions that the other replicas cannot observe."""
    return [
        HostProblem(
            kind=condition.kind.name,
            resource=condition.subject,
            severity=condition.severity,
            message=condition.message,
            next_step=condition.next_step,
        )
        for condition in conditions
        if condition.is_about_host
    ]


def merge_host_problems(context: ProbeContext, conditions: Iterable[Condition]) -> list[Condition]:
    """Adds the other replicas' problems to this replica's conditions. Of those with one cause, the worst is kept."""
    merged = {condition.cause: condition for condition in conditions}
    for signal in context.signals.read(AvailabilitySignal):
        for replica, problem in signal.host_problems:
            kind = _KINDS_BY_NAME.get(problem.kind)
            if kind is None or problem.severity not in Severity:  # A newer release has reported it.
                continue
            cause, severity = Cause(kind, context.domain, problem.resource), Severity(problem.severity)
            if cause not in merged or merged[cause].severity < severity:
                message = f"{problem.message} (reported by replica {replica})"
                merged[cause] = Condition(*cause, severity, context.now_ms, message, problem.next_step)
    return list(merged.values())
