"""Finds out whether the cluster would accept a chart, without changing anything.

Helm's `--dry-run=server` does not send the objects to the server, so this module does. Some objects cannot be checked
conclusively until their namespace or CRD exists. The installation creates those first, and then validates again.
"""

import re
import secrets
from collections.abc import Iterable
from dataclasses import dataclass

from souverix.node.helm.chart import Chart, Rendering
from souverix.node.helm.cluster import Cluster
from souverix.node.helm.crds import CRD_KIND, CrdPlan, defined_kind, is_current, plan_crds
from souverix.node.helm.errors import CommandFailed, Rejected, Unavailable
from souverix.node.helm.objects import Object, Snapshot, kind_of, name_of, namespace_of, title_of, with_metadata
from souverix.node.helm.ownership import HELM_MANAGER, RESOURCE_POLICY, is_edited, is_kept, owner_of, with_owner
from souverix.node.helm.release import Release
from souverix.node.helm.workloads import find_blocked_strategy

STAND_IN_NAMESPACE = "default"
"""Receives the dry runs for namespaces that do not exist yet."""

_IMMUTABLE_FIELD_ERROR = re.compile(
    "immutable|may not change|cannot change|updates to statefulset spec|can not be less than"
)


def stage(release: Release, chart: Chart) -> None:
    """Raises Rejected if the installation would fail, or Unavailable if the cluster cannot tell now."""
    cluster = release.cluster
    try:
        plan = read_crd_plan(release, chart)
        if plan.conflicts:
            raise Rejected("\n".join(plan.conflicts))
        cluster.apply(plan.changes, release.crd_manager, dry_run=True)
        prerequisites = list(plan.changes)
        if namespace := cluster.find_missing_namespace():
            cluster.send([namespace], "create", "--dry-run=server")
            prerequisites.append(namespace)
        rendering = _render(release, chart, plan)
        validate(release, rendering, read_owned_objects(release, rendering), prerequisites)
    except (CommandFailed, Rejected) as error:
        release.refresh()  # An unreachable cluster is a temporary failure, and not the chart's fault.
        raise Rejected(str(error)) from error


def read_crd_plan(release: Release, chart: Chart) -> CrdPlan:
    """Compares the chart's CRDs with the cluster's. A user who may not read CRDs only needs their kinds to exist."""
    crds = chart.list_crds()
    try:
        return plan_crds(crds, release.cluster.read(crds), release.crd_manager)
    except CommandFailed as error:
        if not error.is_forbidden:
            raise
    served_kinds = release.cluster.discover()
    return CrdPlan(
        warnings=["the chart's CRDs were not checked, because the user may not read CRDs"],
        conflicts=[
            f"{title_of(crd)} is missing, and must be installed by a cluster administrator"
            for crd in crds
            if kind_of(crd) == CRD_KIND and defined_kind(crd) not in served_kinds
        ],
    )


def read_owned_objects(release: Release, rendering: Rendering) -> Snapshot:
    """Returns the live state of the rendered objects. Raises Rejected if Helm would touch another release's object.

    Helm checks only the objects that are new to a release, and neither hooks nor objects whose owner has changed.
    """
    live = release.cluster.read([*rendering.objects, *rendering.hooks])
    for item in live:
        if not release.may_change(item):
            raise Rejected(f"{title_of(item)} belongs to Helm release {owner_of(item)}")
    try:
        dropped = release.cluster.read(item for item in release.read_installed_manifests() if not live.find(item))
    except CommandFailed:
        return live  # The objects of a failed revision may be unreadable, which must not block a rollback.
    for item in dropped:
        if not (release.may_change(item) or is_kept(item)):
            raise Rejected(
                f"{title_of(item)} has moved to Helm release {owner_of(item)}; "
                f"annotate it with {RESOURCE_POLICY}=keep, so that this release does not delete it"
            )
    return live


def validate(release: Release, rendering: Rendering, live: Snapshot, prerequisites: Iterable[Object] = ()) -> None:
    """Sends the objects to the server in a dry run. Raises Rejected or Unavailable.

    `prerequisites` are the namespace and the CRDs that the installation has yet to apply.
    """
    cluster = release.cluster
    items = [*prerequisites, *rendering.objects, *rendering.hooks]
    new_items = [item for item in items if not live.find(item)]
    new_namespaces = {name_of(item) for item in new_items if kind_of(item) == "Namespace"}
    changing_kinds = {
        defined_kind(item) for item in items if kind_of(item) == CRD_KIND and not is_current(item, live.find(item))
    }
    probes = [
        _probe_object(with_owner(item, cluster.namespace, release.name), live.find(item)) for item in rendering.objects
    ]
    # Helm recreates hooks, so their immutable fields may change.
    probes += [_Probe(hook, is_created_anew=True) for hook in rendering.hooks]
    probes = [
        _move_to_stand_in(probe) if (namespace_of(probe.item) or cluster.namespace) in new_namespaces else probe
        for probe in probes
        if kind_of(probe.item) not in changing_kinds
    ]
    if not _dry_run(cluster, *(probe.item for probe in probes)):
        return
    for probe in probes:
        error = _dry_run(cluster, probe.item)
        if error and _deserves_retry(cluster, probe, error):
            error = _dry_run(cluster, _rename(probe.item))
        if error is None or _is_inconclusive(error, probe, new_items, is_exact=rendering.is_exact):
            continue
        if "failed calling webhook" in error.stderr:
            raise Unavailable(str(error))
        raise Rejected(f"the cluster rejects {cluster.masker.mask(title_of(probe.item))}: {error}")


def _render(release: Release, chart: Chart, plan: CrdPlan) -> Rendering:
    try:
        return chart.render()
    except CommandFailed as error:
        if not (plan.changes or release.is_interrupted):
            raise
        may_need_lookup = error.is_unknown_kind or release.is_interrupted
    try:
        return chart.render_offline(plan.changes)
    except CommandFailed:
        if not may_need_lookup:
            raise
        return Rendering([], [], is_exact=False)


@dataclass(frozen=True)
class _Probe:
    """An object as it is sent in the dry run."""

    item: Object
    #: Whether a live object of the same name is irrelevant to the installation.
    is_created_anew: bool = False
    #: Whether the live object has manual edits, which the installation reverts.
    is_edited: bool = False
    is_in_stand_in: bool = False


def _probe_object(item: Object, live: Object | None) -> _Probe:
    """Anticipates that the installation first switches a blocked strategy, and reverts manual edits."""
    if field := find_blocked_strategy(item, live):
        item = {**item, "spec": {**item["spec"], field: {"type": "RollingUpdate"}}}
    return _Probe(item, is_edited=live is not None and is_edited(live))


def _move_to_stand_in(probe: _Probe) -> _Probe:
    item = with_metadata(probe.item, namespace=STAND_IN_NAMESPACE)
    return _Probe(item, is_created_anew=True, is_in_stand_in=True)


def _deserves_retry(cluster: Cluster, probe: _Probe, error: CommandFailed) -> bool:
    """Returns whether a rejected object gets a second dry run under an unused name."""
    if probe.is_edited:  # Reverting the edits does not make an immutable field mutable.
        return not _IMMUTABLE_FIELD_ERROR.search(error.stderr)
    try:
        return probe.is_created_anew and (not name_of(probe.item) or any(cluster.read([probe.item])))
    except CommandFailed:
        return False


def _rename(item: Object) -> Object:
    return with_metadata(item, name=f"dry-run-{secrets.token_hex(4)}")


def _dry_run(cluster: Cluster, *items: Object) -> CommandFailed | None:
    try:
        cluster.apply(items, HELM_MANAGER, dry_run=True)
    except CommandFailed as error:
        return error
    return None


def _is_inconclusive(error: CommandFailed, probe: _Probe, new_items: Iterable[Object], *, is_exact: bool) -> bool:
    """Returns whether the error may be caused by the dry run's circumstances instead of by the object."""
    if (
        probe.is_in_stand_in
        and "at the cluster scope" not in error.stderr
        and (error.is_forbidden or re.search("denied (the )?request", error.stderr))
    ):
        return True  # Permissions, quotas and admission policies differ between namespaces.
    if not is_exact and "immutable" in error.stderr:
        return True
    # A Pod needs its ServiceAccount and PriorityClass, and a RoleBinding its Role, which the chart may yet create.
    missing = re.search(r'"([^"]+)" not found|with name (\S+) was found', error.stderr)
    return (
        missing is not None
        and f"namespaces {missing[0]}" not in error.stderr
        and (missing[1] or missing[2]) in map(name_of, new_items)
    )
