"""Recognizes the changes that workload controllers do not carry out by themselves."""

import hashlib
import json
from collections.abc import Iterable, Iterator

from souverix.node.helm.objects import (
    Object,
    Snapshot,
    annotation_of,
    dig,
    has_condition,
    kind_of,
    name_of,
    namespace_of,
    title_of,
)

WORKLOAD_KINDS = ("Deployment.apps", "StatefulSet.apps", "DaemonSet.apps")

_STRATEGIES_WITHOUT_ROLLING_UPDATE = {
    "Deployment.apps": ("strategy", "Recreate"),
    "StatefulSet.apps": ("updateStrategy", "OnDelete"),
}

_REFERENCE_FIELDS = {
    "ConfigMap": ("configMap", "configMapRef", "configMapKeyRef"),
    "Secret": ("secret", "secretRef", "secretKeyRef"),
}


def is_on_delete(workload: Object) -> bool:
    """Returns whether the workload updates a pod only after someone has deleted it."""
    return bool(dig(workload, "spec", "updateStrategy", "type") == "OnDelete")


def partition_of(workload: Object) -> int:
    """Returns the number of pods that a StatefulSet excludes from updates."""
    return int(dig(workload, "spec", "updateStrategy", "rollingUpdate", "partition", default=0))


def find_blocked_strategy(wanted: Object, live: Object | None) -> str:
    """Returns the name of the strategy field if server-side apply cannot change it, or an empty string.

    No manager owns a defaulted `rollingUpdate`, so an apply keeps it, and the server rejects it with other strategies.
    """
    if kind_of(wanted) not in _STRATEGIES_WITHOUT_ROLLING_UPDATE:
        return ""
    field, strategy = _STRATEGIES_WITHOUT_ROLLING_UPDATE[kind_of(wanted)]
    is_blocked = (
        dig(wanted, "spec", field, "type") == strategy
        and dig(wanted, "spec", field, "rollingUpdate") is None
        and dig(live, "spec", field, "rollingUpdate") is not None
    )
    return field if is_blocked else ""


def can_have_stuck_pods(workload: Object) -> bool:
    """Returns whether Kubernetes waits forever for the workload's broken pods, instead of replacing them."""
    return kind_of(workload) == "StatefulSet.apps" or (kind_of(workload) == "DaemonSet.apps" and is_on_delete(workload))


def select_stuck_pods(workload: Object, pods: Iterable[Object], *, is_rollback: bool) -> list[Object]:
    """Returns the outdated pods that are not ready, for a workload that `can_have_stuck_pods`.

    An upgrade respects `OnDelete`. It also spares a revision that is still serving, whose pod may just be starting.
    """
    status, uid = workload["status"], workload["metadata"]["uid"]
    spared_revisions = {status.get("updateRevision")}
    if not is_rollback:
        if is_on_delete(workload):
            return []
        if status.get("readyReplicas"):
            spared_revisions.add(status.get("currentRevision"))
    first_ordinal = dig(workload, "spec", "ordinals", "start", default=0)

    def is_stuck(pod: Object) -> bool:
        labels: dict[str, str] = dig(pod, "metadata", "labels", default={})
        if kind_of(workload) == "DaemonSet.apps":  # Its status names no revision.
            generation = annotation_of(workload, "deprecated.daemonset.template.generation")
            return labels.get("pod-template-generation") != generation
        revision = labels.get("controller-revision-hash")
        if int(name_of(pod).rpartition("-")[2]) < first_ordinal + partition_of(workload):
            # The controller recreates these pods at the current revision.
            return revision not in (*spared_revisions, status.get("currentRevision"))
        return revision not in spared_revisions

    return [
        pod
        for pod in pods
        if any(owner["uid"] == uid for owner in dig(pod, "metadata", "ownerReferences", default=()))
        and not has_condition(pod, "Ready")
        and is_stuck(pod)
    ]


def hash_template(workload: Object) -> str:
    """Returns a hash that changes whenever the workload has to replace its pods."""
    identity = [dig(workload, "metadata", "uid"), dig(workload, "spec", "template")]
    return hashlib.sha256(json.dumps(identity, sort_keys=True).encode()).hexdigest()


def find_missed_restarts(before: Snapshot, after: Snapshot) -> dict[str, str]:
    """Returns a warning, keyed by `hash_template`, for each workload whose configuration changed without a restart."""
    pairs = [(old, new) for new in after if (old := before.find(new))]
    changed = [
        new
        for old, new in pairs
        if kind_of(new) in _REFERENCE_FIELDS
        and any(old.get(field) != new.get(field) for field in ("data", "binaryData"))
    ]
    return {
        hash_template(workload): (
            f"{title_of(source)} changed, but {title_of(workload)} was not restarted; "
            "add a checksum annotation to its pod template"
        )
        for old, workload in pairs
        if kind_of(workload) in WORKLOAD_KINDS and hash_template(old) == hash_template(workload)
        for source in changed
        if namespace_of(source) == namespace_of(workload)
        and name_of(source) in _iter_references(workload["spec"]["template"], source["kind"])
    }


def _iter_references(value: object, kind: str) -> Iterator[str]:
    if isinstance(value, dict):
        for field in value.keys() & _REFERENCE_FIELDS[kind]:
            yield dig(value, field, "name") or dig(value, field, "secretName")
        value = list(value.values())
    if isinstance(value, list):
        for child in value:
            yield from _iter_references(child, kind)
