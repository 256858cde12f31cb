"""Decides from an object's status whether its current specification is serving."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from souverix.node.helm.objects import (
    Object,
    dig,
    find_condition,
    has_condition,
    kind_of,
    managers_of,
    name_of,
    title_of,
)
from souverix.node.helm.workloads import WORKLOAD_KINDS, is_on_delete, partition_of


@dataclass(frozen=True)
class Problem:
    """The reason why a component is degraded, or has failed."""

    reason: str
    is_failure: bool = False


def find_worst_problem(items: Iterable[Object]) -> Problem | None:
    """Returns the first failure, or else the first degradation."""
    problems = [problem for item in items if (problem := find_problem(item))]
    return max(problems, key=lambda problem: problem.is_failure, default=None)


def find_problem(item: Object) -> Problem | None:
    """Returns the object's problem, or None if the object is healthy or has no notion of health."""
    kind, title = kind_of(item), title_of(item)
    if kind in WORKLOAD_KINDS:
        return _find_workload_problem(item)
    condition = find_condition(item, "Failed" if has_condition(item, "Failed") else "Ready")
    if _is_stale(item, item.get("status")) or _is_stale(item, condition):
        return Problem(f"the status of {title} describes an earlier generation")
    if has_condition(item, "Failed"):
        return Problem(f"{title} has failed", is_failure=True)
    if kind == "Job.batch":
        return None if has_condition(item, "Complete") else Problem(f"{title} is not complete")
    if dig(item, "status", "phase") == "Succeeded" or has_condition(item, "Ready"):
        return None
    return Problem(f"{title} is not ready", is_failure=True) if condition or kind == "Pod" else None


def describe_partition(item: Object) -> str:
    """Returns a warning if a StatefulSet's partition keeps pods at an earlier revision, or an empty string."""
    if kind_of(item) != "StatefulSet.apps" or not partition_of(item):
        return ""
    if _count(item, "updatedReplicas") >= _count(item, "replicas"):
        return ""
    return f"the partition of {title_of(item)} keeps pods at an earlier revision"


def describe_unconfirmed_readiness(item: Object) -> str:
    """Returns a warning if nothing shows that a true `Ready` condition is current, or an empty string.

    This is not a `Problem`: a controller that has applied a change need not write the same status again.
    """
    generation = dig(item, "metadata", "generation", default=1)
    if generation == 1 or not has_condition(item, "Ready") or find_problem(item):
        return ""
    if generation in map(_read_observed_generation, (item["status"], *item["status"]["conditions"])):
        return ""
    spec_time = _find_write_time(item, "f:spec")
    if spec_time and _find_write_time(item, "f:status", "f:conditions") > spec_time:
        return ""
    return f"the Ready condition of {title_of(item)} may describe an earlier generation"


def describe_unready_pod(pod: Object) -> str:
    """Returns the reason why a pod is not ready, or an empty string. Messages are omitted: they can quote secrets."""
    if has_condition(pod, "Ready") or dig(pod, "status", "phase") in ("Succeeded", "Failed"):
        return ""
    reasons = [
        dig(container, "state", "waiting", "reason")
        for field in ("initContainerStatuses", "containerStatuses")
        for container in dig(pod, "status", field, default=[])
    ]
    reasons.append(dig(find_condition(pod, "PodScheduled"), "reason"))
    reasons.append(dig(find_condition(pod, "Ready"), "reason"))
    return next((f"pod {name_of(pod)} reports {reason}" for reason in reasons if reason), "")


def _is_stale(item: Object, status: object) -> bool:
    generation: int = dig(item, "metadata", "generation", default=0)
    return 0 < _read_observed_generation(status) < generation


def _read_observed_generation(status: object) -> int:
    """Returns zero if the controller does not track generations. Some controllers write the number as a string."""
    observed = str(dig(status, "observedGeneration"))
    return int(observed) if observed.isdecimal() else 0


def _find_write_time(item: Object, *path: str) -> str:
    """Returns when a manager of the field last wrote, or an empty string. The server's timestamps sort as strings."""
    entries = (entry for entry in managers_of(item) if dig(entry, "fieldsV1", *path) is not None)
    return max((str(entry.get("time", "")) for entry in entries), default="")


def _count(item: Object, field: str) -> int:
    return int(dig(item, "status", field, default=0))


def _find_workload_problem(item: Object) -> Problem | None:
    title = title_of(item)
    if item["kind"] == "DaemonSet":
        wanted = total = _count(item, "desiredNumberScheduled")
        ready, updated = _count(item, "numberAvailable"), _count(item, "updatedNumberScheduled")
    else:
        wanted, total = item["spec"]["replicas"], _count(item, "replicas")
        ready, updated = _count(item, "availableReplicas"), _count(item, "updatedReplicas")
    if ready < wanted:
        return Problem(f"{title} has {ready} of {wanted} pods ready", is_failure=ready == 0)
    reason = f"{title} is not rolled out"
    if _count(item, "observedGeneration") != item["metadata"]["generation"]:
        return Problem(reason)
    # Ready pods may run the previous version. A partition excuses some of them, but never all.
    if total == 0 or updated >= max(1, total - partition_of(item)):
        return None
    if is_on_delete(item):
        reason += ": its update strategy is OnDelete, so its old pods must be deleted"
    elif dig(item, "spec", "paused"):
        reason += ": it is paused"
    elif partition_of(item) >= total:
        reason += ": its partition excludes every pod"
    return Problem(reason)
