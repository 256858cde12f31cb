"""Changes the cluster: installs, rolls back, restarts and removes a release."""

import contextlib
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from souverix.node.helm.chart import Chart, Rendering
from souverix.node.helm.cluster import Cluster
from souverix.node.helm.crds import CRD_KIND, CrdPlan
from souverix.node.helm.errors import CommandFailed, Rejected, Unavailable
from souverix.node.helm.objects import Object, Snapshot, annotation_of, dig, has_condition, kind_of, title_of
from souverix.node.helm.ownership import RELEASE_NAME, RESOURCE_POLICY, hand_over_fields, is_kept, with_owner
from souverix.node.helm.release import Receipt, ReceiptStore, Release
from souverix.node.helm.staging import read_crd_plan, read_owned_objects, validate
from souverix.node.helm.workloads import (
    WORKLOAD_KINDS,
    can_have_stuck_pods,
    find_blocked_strategy,
    find_missed_restarts,
    hash_template,
    select_stuck_pods,
)

CONTROLLER_TIMEOUT_S = 60.0
"""Time for the cluster's controllers to notice a change."""

POLL_S = 0.5

_KINDS_WITH_DATA = ("PersistentVolumeClaim", "PersistentVolume", "Namespace", CRD_KIND)


def install(release: Release, chart: Chart, receipts: ReceiptStore, *, is_rollback: bool) -> None:
    """Makes the chart the release's last revision. Raises Rejected, Unavailable or CommandFailed."""
    cluster, previous = release.cluster, receipts.read()
    plan = read_crd_plan(release, chart)
    if plan.conflicts and not is_rollback:
        raise Rejected("\n".join(plan.conflicts))
    receipts.write(replace(previous, revision=""))
    _apply_crds(release, plan)
    _recover(release)
    before = _restore(release, chart) if is_rollback else _upgrade(release, chart, is_rollback=False)
    release.refresh()
    after = cluster.read(release.read_manifest())
    _delete_stuck_pods(cluster, after, is_rollback=is_rollback)
    missed_restarts = previous.missed_restarts | find_missed_restarts(before, after)
    receipts.write(
        Receipt(
            revision=release.last_revision,
            crds=plan.satisfied,
            crd_warnings=plan.conflicts + plan.warnings,
            missed_restarts={key: missed_restarts[key] for key in map(hash_template, after) if key in missed_restarts},
        )
    )


def restart(release: Release) -> None:
    """Starts a rolling restart of the release's workloads."""
    workloads = [item for item in release.read_manifest() if kind_of(item) in WORKLOAD_KINDS]
    release.cluster.send(workloads, "rollout", "restart")


def remove(release: Release, *, purge: bool) -> None:
    """Uninstalls the release. Objects that hold data are deleted only if `purge` is set."""
    cluster = release.cluster
    try:
        live = list(cluster.read(release.read_manifest()))
    except CommandFailed:
        if not purge:
            raise
        live = []  # The objects of a failed revision may be unreadable.
    removable = [item for item in live if release.may_change(item) and (purge or kind_of(item) not in _KINDS_WITH_DATA)]
    if len(removable) == len(live):
        cluster.run("helm", "uninstall", release.name, "--ignore-not-found")
    else:  # Helm would delete too much.
        cluster.delete([item for item in removable if not is_kept(item)])
        release.forget()
    if purge:
        claims = cluster.query("persistentvolumeclaims")
        cluster.delete([claim for claim in claims if _is_claim_of(release, claim)])


def _is_claim_of(release: Release, claim: Object) -> bool:
    # The claims that a StatefulSet creates have its labels, but not Helm's annotations.
    instance = dig(claim, "metadata", "labels", "app.kubernetes.io/instance")
    return release.may_change(claim) and (annotation_of(claim, RELEASE_NAME) or instance) == release.name


def _apply_crds(release: Release, plan: CrdPlan) -> None:
    applied = release.cluster.apply(plan.changes, release.crd_manager, dry_run=False)
    crds = [item for item in applied if kind_of(item) == CRD_KIND]
    _wait_for(release.cluster, crds, lambda crd: has_condition(crd, "Established"))


def _recover(release: Release) -> None:
    """Clears the pending revision of a killed Helm."""
    if not release.is_interrupted:
        return
    # By default, Helm would return to the previous revision even if that revision failed.
    if deployed := release.find_revision(status="deployed"):
        _roll_back(release, deployed, runs_hooks=False)
    else:  # `helm uninstall` would delete the volumes that an earlier removal has kept.
        release.forget(release.history[-1]["revision"])
    release.refresh()


def _restore(release: Release, chart: Chart) -> Snapshot:
    """Returns to an earlier chart, and returns the previous state of its objects."""
    try:
        if revision := release.find_revision(description=chart.describe()):
            return _roll_back(release, revision)
        return _upgrade(release, chart, is_rollback=True)
    except CommandFailed:
        # Some changes are permanent, such as a volume's growth. Helm has still restored the other objects.
        with contextlib.suppress(CommandFailed):
            live = release.cluster.read(release.read_manifest())
            _delete_stuck_pods(release.cluster, filter(release.may_change, live), is_rollback=True)
        raise


def _roll_back(release: Release, revision: int, *, runs_hooks: bool = True) -> Snapshot:
    """Restores a revision, and returns the previous state of its objects."""
    wanted = release.read_manifest(revision)
    hooks = release.read_rollback_hooks(revision) if runs_hooks else []
    live = read_owned_objects(release, Rendering(wanted, hooks))
    _keep_dropped_data(release, live)
    _prepare_objects(release.cluster, wanted, live)
    # Without `--force-conflicts`, the rollback fails on a field that was changed by hand. A failed rollback is a
    # revision too, so a retry that named no revision would return to the bad one.
    release.cluster.run(
        "helm",
        "rollback",
        release.name,
        str(revision),
        "--server-side=true",
        "--force-conflicts",
        f"--no-hooks={not runs_hooks}",
    )
    return live


def _upgrade(release: Release, chart: Chart, *, is_rollback: bool) -> Snapshot:
    """Creates a revision, and returns the previous state of its objects."""
    cluster, rendering = release.cluster, chart.render()
    # Helm's `--create-namespace` would also overwrite an existing namespace.
    if namespace := cluster.find_missing_namespace():
        if title_of(namespace) in map(title_of, rendering.objects):
            namespace = with_owner(namespace, cluster.namespace, release.name)
        cluster.send([namespace], "create", "--field-manager=souverix")
    live = read_owned_objects(release, rendering)
    if not is_rollback:  # A rollback restores as much as it can.
        validate(release, rendering, live)
    _keep_dropped_data(release, live)
    _prepare_objects(cluster, rendering.objects, live)
    chart.install()
    return live


def _keep_dropped_data(release: Release, remaining: Snapshot) -> None:
    """Stops Helm from deleting data, which no rollback can restore and which may belong to other releases."""
    cluster = release.cluster
    for item in release.read_installed_manifests():
        if kind_of(item) not in _KINDS_WITH_DATA or remaining.find(item):
            continue
        try:
            live = cluster.read([item]).find(item)
        except CommandFailed as error:
            if error.is_forbidden:
                continue  # Helm does not delete what it cannot read.
            raise
        # An unbound claim is empty, and its immutable fields would block a corrected chart.
        if live and not is_kept(live) and dig(live, "status", "phase") != "Pending":
            cluster.patch(live, {"metadata": {"annotations": {RESOURCE_POLICY: "keep"}}})


def _prepare_objects(cluster: Cluster, wanted: Sequence[Object], snapshot: Snapshot) -> None:
    """Deals with the fields that Helm's server-side apply would leave behind."""
    for item in wanted:
        live = snapshot.find(item)
        if live and (field := find_blocked_strategy(item, live)):
            # The patch counts as a manual edit, so the next step hands the field over to Helm.
            cluster.patch(live, {"spec": {field: {**item["spec"][field], "rollingUpdate": None}}})
            live = cluster.read([item]).find(item)
        if live and (managers := hand_over_fields(live, item)):
            cluster.patch(live, {"metadata": {"managedFields": managers}})


def _delete_stuck_pods(cluster: Cluster, live: Iterable[Object], *, is_rollback: bool) -> None:
    def is_observed(item: Object) -> bool:
        return bool(dig(item, "status", "observedGeneration") == item["metadata"]["generation"])

    # Until the controller has seen the new template, it would recreate a pod from the broken one.
    for workload in _wait_for(cluster, list(filter(can_have_stuck_pods, live)), is_observed):
        pods = cluster.list_pods(workload)
        cluster.delete(select_stuck_pods(workload, pods, is_rollback=is_rollback))


def _wait_for(cluster: Cluster, items: list[Object], condition: Callable[[Object], bool]) -> list[Object]:
    """Returns the live objects once they all meet the condition. Raises Unavailable."""
    deadline_s = time.monotonic() + CONTROLLER_TIMEOUT_S
    while waiting := [item for item in items if not condition(item)]:
        if time.monotonic() > deadline_s:
            raise Unavailable(f"the cluster has not processed {title_of(waiting[0])} yet")
        time.sleep(POLL_S)
        items = list(cluster.read(items))
    return items
