"""A rollback restores service.

The docstrings state behaviour that was observed by running Helm 4.2.0 against Kubernetes 1.34.3.
"""

import pytest

from tests.release.helm.sites import HelmSite
from tests.support.builders.kubernetes_objects import resource, trunk, trunk_crd, workload


@pytest.mark.parametrize("is_rollback", [True, False], ids=["rollback", "fixed release"])
def test_stuck_pod_of_a_stateful_set_is_replaced(site: HelmSite, is_rollback: bool) -> None:
    """The controller waits for the broken pod forever (Kubernetes documentation, StatefulSets, "Forced rollback")."""
    old = site.install(site.release("1", workload("StatefulSet", "sbc:1")))
    site.wait_for_images("sbc:1", "sbc:1")
    serving_uid = site.get("pod sbc-0")["metadata"]["uid"]
    site.install(site.release("2", workload("StatefulSet", "sbc:broken")))
    site.wait_for_images("sbc:1", "sbc:broken")
    if is_rollback:
        site.updater.do("rollback", target=old)
        site.wait_for_images("sbc:1", "sbc:1")
        assert site.get("pod sbc-0")["metadata"]["uid"] == serving_uid
    else:
        site.install(site.release("3", workload("StatefulSet", "sbc:3")))
        site.wait_for_images("sbc:3", "sbc:3")
    site.wait_for_health()


def test_rollback_to_the_recreate_strategy(site: HelmSite) -> None:
    """Server-side apply keeps the defaulted `rollingUpdate`, which the server rejects together with `Recreate`."""
    old = site.install(site.release("1", workload("Deployment", "sbc:1", strategy={"type": "Recreate"})))
    site.install(site.release("2", workload("Deployment", "sbc:broken")))
    site.updater.do("rollback", target=old)
    site.wait_for_health()
    assert site.get("deployment sbc")["spec"]["strategy"] == {"type": "Recreate"}
    site.install(site.release("3", workload("Deployment", "sbc:3")))
    assert site.get("deployment sbc")["spec"]["strategy"]["type"] == "RollingUpdate"


def test_rollback_stops_using_the_service_account_that_it_deletes(site: HelmSite) -> None:
    """The server restores a removed `serviceAccountName` from its alias `serviceAccount`, which no client owns."""
    old = site.install(site.release("1", workload("Deployment", "sbc:1")))
    deployment = workload("Deployment", "sbc:broken")
    deployment["spec"]["template"]["spec"]["serviceAccountName"] = "sbc"
    site.install(site.release("2", resource("ServiceAccount", "sbc"), deployment))
    site.updater.do("rollback", target=old)
    assert "serviceAccountName" not in site.get("deployment sbc")["spec"]["template"]["spec"]


def test_rollback_that_fails_for_one_object_still_replaces_a_stuck_pod(site: HelmSite) -> None:
    """Helm restores the other objects if the server refuses to undo a change, such as `immutable: true`."""
    routes = resource("ConfigMap", "routes")
    old = site.install(site.release("1", routes, workload("StatefulSet", "sbc:1")))
    site.wait_for_images("sbc:1", "sbc:1")
    site.install(site.release("2", routes | {"immutable": True}, workload("StatefulSet", "sbc:broken")))
    site.wait_for_images("sbc:1", "sbc:broken")
    code, output = site.updater.call("rollback", old)
    assert code == 1
    assert "immutable" in output
    site.wait_for_images("sbc:1", "sbc:1")


def test_rollback_replaces_the_broken_pod_of_an_on_delete_daemon_set(site: HelmSite) -> None:
    strategy = {"type": "OnDelete"}
    old = site.install(site.release("1", workload("DaemonSet", "sbc:1", updateStrategy=strategy)))
    site.install(site.release("2", workload("DaemonSet", "sbc:broken", updateStrategy=strategy)))
    site.wait_for_health("degraded", "OnDelete")
    site.kubectl("delete pods --all --wait=false")
    site.wait_for_images("sbc:broken")
    site.updater.do("rollback", target=old)
    site.wait_for_images("sbc:1")


def test_rollback_hook_does_not_replace_an_object_of_another_release(site: HelmSite) -> None:
    shared, hook = resource("ConfigMap", "shared", data={"v": "1"}), resource("ConfigMap", "shared")
    shared["metadata"]["namespace"] = site.name
    hook["metadata"]["annotations"] = {"helm.sh/hook": "pre-rollback"}
    old = site.install(site.release("1", resource("ConfigMap", "routes"), hook))
    site.install(site.release("2", resource("ConfigMap", "routes")))
    site.install_other_release(site.release("1", shared))
    code, output = site.updater.call("rollback", old)
    assert code != 0
    assert "belongs to Helm release" in output
    assert site.get("configmap shared")["data"] == {"v": "1"}


def test_field_that_the_new_crd_requires_does_not_block_the_rollback(site: HelmSite) -> None:
    """The server validates the old chart's objects against the new CRD, whose fields a rollback keeps."""
    old = site.install(site.release("1", trunk(site.group, peer="a"), crd=trunk_crd(site.group, "peer")))
    crd = trunk_crd(site.group, "peer", "codec", required=["codec"])
    new = site.install(site.release("2", trunk(site.group, peer="b", codec="opus"), crd=crd))
    site.updater.do("rollback", target=old)
    assert site.get(f"trunks.{site.group} carrier")["spec"] == {"peer": "a"}
    assert "would remove v1.spec.codec" in site.wait_for_health().values["warning"]
    site.install(new)
    assert site.get(f"crd trunks.{site.group}")["spec"]["versions"] == crd["spec"]["versions"]
