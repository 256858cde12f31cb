"""Reads a release's health, drift and warnings from the cluster."""

import contextlib
from dataclasses import dataclass, replace

from souverix.node.helm.crds import find_missing_feature
from souverix.node.helm.drift import find_missing, has_drifted, was_scaled
from souverix.node.helm.errors import CommandFailed, Unavailable
from souverix.node.helm.health import (
    Problem,
    describe_partition,
    describe_unconfirmed_readiness,
    describe_unready_pod,
    find_problem,
    find_worst_problem,
)
from souverix.node.helm.objects import Object, Snapshot, kind_of, namespace_of, title_of
from souverix.node.helm.ownership import is_edited, with_owner
from souverix.node.helm.release import Receipt, Release
from souverix.node.helm.workloads import WORKLOAD_KINDS, hash_template


@dataclass(frozen=True)
class Inspection:
    """The state of a release."""

    problem: Problem | None
    #: The first difference that needs a repair, or empty.
    drift: str
    #: The parts of the chart that may not be in effect, although no repair is needed.
    warnings: tuple[str, ...] = ()


def inspect(release: Release, receipt: Receipt) -> Inspection:
    """Compares the cluster with the last installation. Raises CommandFailed or Unavailable if the state is unknown."""
    if not release.history:
        reason = "Helm has no such release"
        return Inspection(Problem(reason, is_failure=True), reason)
    wanted = release.read_manifest()
    live = release.cluster.read([*receipt.crds, *wanted])
    problem, drift = _diagnose(release, live), ""
    if missing := find_missing([*receipt.crds, *wanted], live):
        drift = f"{title_of(missing)} is missing"
        problem = Problem(drift, is_failure=True)
    if release.last_revision != receipt.revision:
        last = release.history[-1]
        drift = (
            f"revision {last['revision']} is {last['status']}, and does not match the revision that Souverix installed"
        )
    warnings = [
        *(receipt.missed_restarts.get(hash_template(item), "") for item in live),
        *map(describe_partition, live),
        *map(describe_unconfirmed_readiness, live),
        *receipt.crd_warnings,
    ]
    drift = drift or _find_crd_change(receipt.crds, live) or _find_change(release, wanted, live)
    return Inspection(problem, drift, tuple(filter(None, warnings)))


def _diagnose(release: Release, live: Snapshot) -> Problem | None:
    """Returns the worst problem, with the state of an affected pod, which a rollback will soon delete."""
    problem = find_worst_problem(live)
    if problem is None:
        return None
    culprit = next(item for item in live if find_problem(item) == problem)
    if kind_of(culprit) in WORKLOAD_KINDS:
        with contextlib.suppress(CommandFailed, Unavailable):  # The health is known either way.
            for pod in release.cluster.list_pods(culprit):
                if cause := describe_unready_pod(pod):
                    return replace(problem, reason=f"{problem.reason}; {cause}")
    return problem


def _find_crd_change(crds: list[Object], snapshot: Snapshot) -> str:
    for crd in crds:
        if (live := snapshot.find(crd)) and (feature := find_missing_feature(crd, live)):
            return f"{title_of(crd)} lacks {feature}"
    return ""


def _find_change(release: Release, wanted: list[Object], snapshot: Snapshot) -> str:
    cluster = release.cluster
    for item in wanted:
        if (live := snapshot.find(item)) and is_edited(live):
            return f"{title_of(item)} was changed"
    existing = [with_owner(item, cluster.namespace, release.name) for item in wanted if snapshot.find(item)]
    try:
        results = cluster.apply(existing, "souverix", dry_run=True)
    except CommandFailed as error:
        if " is invalid" not in error.stderr:
            raise
        return f"an object no longer accepts the chart's fields: {error}"
    for applied in results:
        if (live := snapshot.find(applied)) and has_drifted(applied, live):
            namespace = f"--namespace={namespace_of(live)}"
            autoscalers = cluster.query("horizontalpodautoscalers", namespace) if was_scaled(live) else []
            if has_drifted(applied, live, autoscalers):
                return f"{title_of(live)} was changed"
    return ""
