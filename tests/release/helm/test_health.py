"""Healthy means that the new version is serving, and the work of controllers is not drift.

The docstrings state behaviour that was observed by running Helm 4.2.0 against Kubernetes 1.34.3.
"""

import itertools
import json

import pytest

from souverix.node.helm.objects import Object
from tests.release.helm.sites import WITHIN_S, HelmSite
from tests.support.builders.kubernetes_objects import resource, trunk, trunk_crd, workload
from tests.unit.node.updaters.updater_harness import Target, write_config
from tools.lab.waiting import wait_until


@pytest.mark.parametrize(
    ("kind", "spec", "reason"),
    [
        ("StatefulSet", {"updateStrategy": {"type": "OnDelete"}}, "OnDelete"),
        ("DaemonSet", {"updateStrategy": {"type": "OnDelete"}}, "OnDelete"),
        ("StatefulSet", {"updateStrategy": {"rollingUpdate": {"partition": 2}}}, "partition"),
        ("Deployment", {"paused": True}, "paused"),
    ],
)
def test_version_that_no_pod_runs_is_degraded(site: HelmSite, kind: str, spec: Object, reason: str) -> None:
    """These workloads stay fully available after an upgrade, because they keep their old pods."""
    site.install(site.release("1", workload(kind, "sbc:1")))
    site.wait_for_health()
    site.install(site.release("2", workload(kind, "sbc:2", **spec)))
    site.wait_for_health("degraded", reason)
    if reason == "OnDelete":
        site.kubectl("delete pods --all --wait=false")
        site.wait_for_health()


def test_partial_partition_is_healthy_with_a_warning(site: HelmSite) -> None:
    strategy = {"rollingUpdate": {"partition": 1}}
    for version in "12":
        site.install(site.release(version, workload("StatefulSet", f"sbc:{version}", updateStrategy=strategy)))
        site.wait_for_images("sbc:1", f"sbc:{version}")
        assert (site.wait_for_health().values["warning"] != "none") == (version == "2")


def test_ready_condition_of_an_earlier_generation_does_not_count(site: HelmSite) -> None:
    """The server keeps a custom resource's conditions when its specification changes."""
    crd = trunk_crd(site.group, "peer")
    site.install(site.release("1", trunk(site.group, peer="a"), crd=crd))
    status = {"conditions": [{"type": "Ready", "status": "True", "observedGeneration": 1}]}
    site.kubectl(
        f"patch trunks.{site.group} carrier --subresource=status --type=merge --patch", json.dumps({"status": status})
    )
    site.wait_for_health()
    site.install(site.release("2", trunk(site.group, peer="b"), crd=crd))
    site.wait_for_health("degraded", "earlier generation")


def test_ready_condition_without_a_generation_warns_until_it_is_written_again(site: HelmSite) -> None:
    """`managedFields` records each client's last effective write, in whole seconds."""
    heartbeats = itertools.count()

    def report_ready() -> bool:
        condition = {"type": "Ready", "status": "True", "message": f"heartbeat {next(heartbeats)}"}
        patch = json.dumps({"status": {"conditions": [condition]}})
        site.kubectl(f"patch trunks.{site.group} carrier --subresource=status --type=merge --patch", patch)
        return site.wait_for_health().values["warning"] == "none"

    crd = trunk_crd(site.group, "peer")
    site.install(site.release("1", trunk(site.group, peer="a"), crd=crd))
    assert report_ready()
    site.install(site.release("2", trunk(site.group, peer="b"), crd=crd))
    assert "Trunk carrier may describe an earlier generation" in site.wait_for_health().values["warning"]
    wait_until(report_ready, "the warning is cleared", WITHIN_S)


def test_key_that_a_release_drops_from_a_secret_is_removed(site: HelmSite) -> None:
    """Server-side apply tracks `stringData`, but the server stores `data`, in which a dropped key stays."""
    old = site.install(site.release("1", resource("Secret", "stir", stringData={"old.key": "a", "both": "b"})))
    site.kubectl("patch secret stir --field-manager=operator --patch", '{"data": {"added": "YQ=="}}')
    site.install(site.release("2", resource("Secret", "stir", stringData={"new.key": "c", "both": "b"})))
    assert sorted(site.get("secret stir")["data"]) == ["added", "both", "new.key"]
    site.updater.do("rollback", target=old)
    assert sorted(site.get("secret stir")["data"]) == ["added", "both", "old.key"]
    site.wait_for_health()


@pytest.mark.parametrize("has_checksum", [False, True])
def test_config_map_change_warns_until_the_pods_restart(site: HelmSite, has_checksum: bool) -> None:
    """A change to a ConfigMap alone restarts no pod."""
    config_map = resource("ConfigMap", "stir", data={"MODE": "{{ .Values.mode }}"})
    deployment = workload("Deployment", "sbc:1", {"envFrom": [{"configMapRef": {"name": "stir"}}]})
    if has_checksum:
        checksum = "{{ include (print $.Template.BasePath `/configmap.yaml`) . | sha256sum }}"
        deployment["spec"]["template"]["metadata"]["annotations"] = {"checksum/config": checksum}
    files = {"templates/configmap.yaml": json.dumps(config_map).encode()}
    site.install(site.release("1", deployment, files=files, mode="soft"))
    site.install(Target(config=write_config(site.directory / "strict.json", mode="strict")))
    if not has_checksum:
        warning = site.wait_for_health().values["warning"]
        assert "ConfigMap stir changed, but Deployment sbc was not restarted" in warning
        site.updater.do("apply")
    assert site.wait_for_health().values == {"warning": "none"}


def test_autoscaling_and_role_aggregation_are_not_drift(site: HelmSite) -> None:
    """Both controllers overwrite a field that the chart sets."""
    target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "sbc"}
    limits = {"scaleTargetRef": target, "minReplicas": 3, "maxReplicas": 3}
    autoscaler = resource("HorizontalPodAutoscaler", "sbc", "autoscaling/v2", spec=limits)
    selector = {"matchLabels": {"rbac.authorization.k8s.io/aggregate-to-view": "true"}}
    role = resource(
        "ClusterRole",
        site.name,
        "rbac.authorization.k8s.io/v1",
        aggregationRule={"clusterRoleSelectors": [selector]},
        rules=[],
    )
    site.install(site.release("1", workload("Deployment", "sbc:1"), autoscaler, role))
    site.wait_for_images("sbc:1", "sbc:1", "sbc:1")
    assert site.get(f"clusterrole {site.name}")["rules"]
    site.wait_for_health()
    site.kubectl("set image deployment/sbc sbc=sbc:2 --field-manager=dashboard")
    wait_until(lambda: site.updater.measure().damage == "Deployment sbc was changed", "drift is reported", WITHIN_S)


def test_starter_chart_of_helm_is_healthy_without_drift(site: HelmSite) -> None:
    site.run("helm create chart")
    site.run("tar -cf starter.tar chart")
    site.install(Target("1", site.directory / "starter.tar"))
    assert site.wait_for_health().values == {"warning": "none"}


def test_reason_includes_the_state_of_an_unready_pod(site: HelmSite) -> None:
    """A Deployment's status only counts pods, and does not say why they are unavailable."""
    site.install(site.release("1", workload("Deployment", "sbc:broken", replicas=1)))
    site.wait_for_images("sbc:broken")
    [pod] = site.cluster.list_pods(site.name)
    name, container = pod["metadata"]["name"], pod["spec"]["containers"][0]["name"]
    status = {"name": container, "state": {"waiting": {"reason": "CrashLoopBackOff"}}}
    patch = json.dumps({"status": {"containerStatuses": [status]}})
    site.kubectl(f"patch pod {name} --subresource=status --patch", patch)
    assert f"pod {name} reports CrashLoopBackOff" in site.updater.measure().reason
