"""Decides from an object's status whether its current specification is serving."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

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


#: The conditions that are true while an object is serving.
_SERVING_CONDITIONS: Final = ("Ready", "Available")

#: What a standard condition says about its object, by type and status. Every other combination is normal.
_CONDITION_PROBLEMS: Final = {
    ("Failed", "True"): Problem("has failed", is_failure=True),
    ("Stalled", "True"): Problem("is stalled", is_failure=True),
    ("Ready", "False"): Problem("is not ready", is_failure=True),
    ("Available", "False"): Problem("is not available", is_failure=True),
    ("Ready", "Unknown"): Problem("is not known to be ready"),
    ("Available", "Unknown"): Problem("is not known to be available"),
    ("Degraded", "True"): Problem("is degraded"),
    ("ReplicaFailure", "True"): Problem("cannot create or delete a pod"),
    ("Reconciling", "True"): Problem("is still being reconciled"),
}

#: The reasons with which `Progressing=False` reports a stuck rollout. With any other, it reports a steady state.
_STUCK_REASONS: Final = ("ProgressDeadlineExceeded", "ReplicaSetCreateError")

#: The endings of the reasons with which `Progressing=True` reports a finished rollout, as in "NewReplicaSetAvailable".
_FINISHED_REASON_SUFFIXES: Final = ("Available", "Complete", "Completed", "Succeeded")


def find_worst_problem(items: Iterable[Object]) -> Problem | None:
    """Returns the first failure, or else the first degradation."""
    return _select_worst(map(find_problem, items))


def find_problem(item: Object) -> Problem | None:
    """Returns the object's problem, or None if the object is healthy or has no notion of health."""
    kind, title = kind_of(item), title_of(item)
    if kind in WORKLOAD_KINDS:
        # Only the pod counts can show that a workload has stopped serving.
        problem = _find_condition_problem(item)
        return _find_workload_problem(item) or (problem and replace(problem, is_failure=False))
    if _is_stale(item, item.get("status")):
        return _build_stale_problem(item)
    if kind == "Pod":
        is_healthy = dig(item, "status", "phase") == "Succeeded" or has_condition(item, "Ready")
        return None if is_healthy else Problem(f"{title} is not ready", is_failure=True)
    problem = _find_condition_problem(item)
    if kind == "Job.batch" and not (problem or has_condition(item, "Complete")):
        return Problem(f"{title} is not complete")
    return problem


def describe_partition(item: Object) -> str:
    """Returns a warning if a StatefulSet's partition keeps pods at an earlier revision, or an empty string."""
    if kind_of(item) != "StatefulSet.apps" or not partition_of(item):
        return ""
    if _count(item, "updatedReplicas") >= _count(item, "replicas"):
        return ""
    return f"the partition of {title_of(item)} keeps pods at an earlier revision"


def describe_unconfirmed_readiness(item: Object) -> str:
    """Returns a warning if nothing shows that a true `Ready` or `Available` condition is current, or else "".

    This is not a `Problem`: a controller that has applied a change need not write the same status again.
    """
    generation = dig(item, "metadata", "generation", default=1)
    condition_type = next((name for name in _SERVING_CONDITIONS if has_condition(item, name)), "")
    if generation == 1 or not condition_type or find_problem(item):
        return ""
    if generation in map(_read_observed_generation, (item["status"], *item["status"]["conditions"])):
        return ""
    spec_time = _find_write_time(item, "f:spec")
    if spec_time and _find_write_time(item, "f:status", "f:conditions") > spec_time:
        return ""
    return f"the {condition_type} condition of {title_of(item)} may describe an earlier generation"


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


def _select_worst(problems: Iterable[Problem | None]) -> Problem | None:
    return max(filter(None, problems), key=lambda problem: problem.is_failure, default=None)


def _find_condition_problem(item: Object) -> Problem | None:
    """Returns the worst problem that the object's standard conditions report."""
    return _select_worst(_judge_condition(item, entry) for entry in dig(item, "status", "conditions", default=()))


def _judge_condition(item: Object, condition: object) -> Problem | None:
    condition_type, status, reason = (str(dig(condition, field)) for field in ("type", "status", "reason"))
    problem = _CONDITION_PROBLEMS.get((condition_type, status))
    # Deployments keep `Progressing` true after a rollout, whereas many operators set it to false.
    if condition_type == "Progressing":
        if status == "False" and reason in _STUCK_REASONS:
            problem = Problem("has stopped progressing")
        elif (
            status == "True" and kind_of(item) not in WORKLOAD_KINDS and not reason.endswith(_FINISHED_REASON_SUFFIXES)
        ):
            problem = Problem("is still progressing")
    # A controller need not rewrite a condition such as `Degraded=False` for each generation.
    if (problem or condition_type in _SERVING_CONDITIONS) and _is_stale(item, condition):
        return _build_stale_problem(item)
    return problem and replace(problem, reason=f"{title_of(item)} {problem.reason}")


def _build_stale_problem(item: Object) -> Problem:
    return Problem(f"the status of {title_of(item)} describes an earlier generation")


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
