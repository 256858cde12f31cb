"""Staging rejects what the server would reject, and nothing else.

The docstrings state behaviour that was observed by running Helm 4.2.0 against Kubernetes 1.34.3.
"""

from souverix.node.helm.objects import Object, with_metadata
from tests.release.helm.sites import HelmSite
from tests.support.builders.kubernetes_objects import job, resource, trunk, trunk_crd, workload


def as_hook(item: Object, event: str = "pre-install,pre-upgrade") -> Object:
    return with_metadata(item, annotations={"helm.sh/hook": event})


def test_invalid_objects_are_rejected_before_anything_changes(site: HelmSite) -> None:
    """Helm's `--dry-run=server` accepts even `replicas: -1`, and the upgrade then fails halfway."""
    routes = resource("ConfigMap", "routes", data={"version": "{{ .Chart.Version }}"})
    site.install(site.release("1", routes, workload("Deployment", "sbc:1")))
    repeated = {"env": [{"name": "MODE", "value": "soft"}, {"name": "MODE", "value": "strict"}]}
    selector = {"matchExpressions": [{"key": "app", "operator": "Exists"}]}
    invalid_objects = {
        "duplicate entries": workload("Deployment", "sbc:2", repeated),
        "greater than or equal to 0": workload("Deployment", "sbc:2", replicas=-1),
        "immutable": workload("Deployment", "sbc:2", selector=selector),
        "replikas": workload("Deployment", "sbc:2", replikas=1),
        "image: Required": as_hook(job("migrate", "")),
        "no matches for kind": trunk(site.group),
        '"absent" not found': with_metadata(resource("ConfigMap", "absent"), namespace="absent"),
    }
    for reason, item in invalid_objects.items():
        assert reason in site.rejection(site.release("2", routes, item))
    assert site.get("configmap routes")["data"] == {"version": "1.0.0"}
    assert site.wait_for_health().version == "1"


def test_first_installation_is_checked_without_creating_its_namespace_or_crd(site: HelmSite) -> None:
    invalid = workload("Deployment", "sbc:1", replicas=-1)
    release = site.release("1", trunk(site.group, peer="a"), invalid, crd=trunk_crd(site.group, "peer"))
    assert "spec.replicas" in site.rejection(release)
    assert site.name not in site.kubectl("get namespaces,crds")


def test_resource_of_a_new_crd_is_checked_before_other_objects_are_created(site: HelmSite) -> None:
    release = site.release(
        "1", resource("ConfigMap", "routes"), trunk(site.group, peer=1), crd=trunk_crd(site.group, "peer")
    )
    site.updater.do("stage", target=release)
    assert "spec.peer" in site.rejection(release, "apply")
    assert not site.get("configmaps")["items"]


def test_jobs_that_are_created_anew_may_change_immutable_fields(site: HelmSite) -> None:
    for version in "12":
        jobs = (
            as_hook(job("migrate", f"sbc:{version}")),
            job("seed-{{ .Release.Revision }}", f"sbc:{version}"),
            as_hook(job("never-run", ""), "test"),
        )
        site.install(site.release(version, *jobs))
    site.wait_for_health()


def test_manual_edit_that_conflicts_with_the_chart_does_not_block_its_repair(site: HelmSite) -> None:
    release = site.install(
        site.release("1", workload("Deployment", "sbc:1", {"env": [{"name": "MODE", "value": "soft"}]}))
    )
    site.kubectl("create configmap manual --from-literal=MODE=strict")
    site.kubectl("set env deployment/sbc --from=configmap/manual")
    site.install(release)
    site.wait_for_health()


def test_rejection_does_not_reveal_values(site: HelmSite) -> None:
    """The server quotes an invalid value in its error."""
    invalid = workload("Deployment", "sbc:1", {"imagePullPolicy": "{{ .Values.mode }}"})
    output = site.rejection(site.release("1", invalid, mode="hunter2"))
    assert 'Unsupported value: "***"' in output
    assert "hunter2" not in output


def test_manual_edit_does_not_hide_a_change_to_an_immutable_field(site: HelmSite) -> None:
    site.install(site.release("1", workload("StatefulSet", "sbc:1")))
    site.kubectl("set env statefulset/sbc DEBUG=1")
    changed = workload("StatefulSet", "sbc:2", serviceName="other")
    assert "updates to statefulset spec" in site.rejection(site.release("2", changed))
