"""An installation never changes what another release owns.

The docstrings state behaviour that was observed by running Helm 4.2.0 against Kubernetes 1.34.3.
"""

import gzip
import json

from souverix.node.helm.objects import with_metadata
from tests.release.helm.cluster import write_kubeconfig
from tests.release.helm.sites import WITHIN_S, HelmSite
from tests.support.builders.kubernetes_objects import resource, trunk, trunk_crd, workload
from tests.support.processes.api_server import TENANT
from tools.lab.layers import layer
from tools.lab.waiting import wait_until


def test_existing_namespace_keeps_its_labels(site: HelmSite) -> None:
    """`--create-namespace` removes the labels that another release gave to the namespace."""
    namespace = with_metadata(resource("Namespace", site.name), labels={"team": "voice"})
    site.install_other_release(site.release("1", namespace))
    site.install(site.release("1", resource("ConfigMap", "routes")))
    assert site.get(f"namespace {site.name}")["metadata"]["labels"]["team"] == "voice"


def test_chart_can_contain_its_own_namespace(site: HelmSite) -> None:
    site.install(site.release("1", resource("Namespace", site.name), resource("ConfigMap", "routes")))
    site.wait_for_health()


def test_administrator_of_one_namespace_can_install(site: HelmSite) -> None:
    """`--create-namespace` patches even an existing Namespace, which the `admin` role does not allow."""
    site.kubectl(f"create namespace {site.name}")
    site.kubectl(f"create rolebinding tenant --clusterrole=admin --user={TENANT}")
    wait_until(lambda: "secrets" in site.kubectl(f"auth can-i --list --as={TENANT}"), "the role is effective", WITHIN_S)
    kubeconfig = write_kubeconfig(site.directory / "tenant", str(site.cluster.api.base_url), TENANT)
    site.updater.environment["KUBECONFIG"] = str(kubeconfig)
    rbac, crd = "rbac.authorization.k8s.io/v1", trunk_crd(site.group, "peer")
    # For this user, the server rejects a dry run of the binding until the role exists.
    binding = resource("RoleBinding", "binding", rbac, roleRef={"kind": "Role", "name": "reader"})
    release = site.release("1", workload("StatefulSet", "sbc:1"), resource("Role", "reader", rbac), binding, crd=crd)
    assert "must be installed by a cluster administrator" in site.rejection(release)

    site.install_other_release(site.release("1", crd=crd))
    site.install(release)
    assert "may not read CRDs" in site.wait_for_health().values["warning"]
    assert "forbidden" in site.rejection(site.release("2", resource("ResourceQuota", "more")))


def test_crd_of_another_release_is_neither_downgraded_nor_upgraded(site: HelmSite) -> None:
    """A first installation overwrites existing CRDs, so the objects of other releases lose fields."""
    carrier = trunk(site.group, peer="a", codec="opus")
    site.install_other_release(site.release("2", carrier, crd=trunk_crd(site.group, "peer", "codec")))
    site.install(site.release("1", crd=trunk_crd(site.group, "peer")))
    assert "does not own it" in site.wait_for_health().values["warning"]
    newer = site.release("3", crd=trunk_crd(site.group, "peer", "codec", "port"))
    assert "lacks v1.spec.port" in site.rejection(newer)
    assert site.get(f"crd trunks.{site.group}")["metadata"]["generation"] == 1
    assert site.get(f"trunks.{site.group} carrier --namespace=default")["spec"] == carrier["spec"]


def test_own_crd_is_upgraded_and_repaired_but_not_rolled_back(site: HelmSite) -> None:
    """`helm upgrade` ignores changes in `crds/`."""
    old = site.install(site.release("1", trunk(site.group, peer="a"), crd=trunk_crd(site.group, "peer")))
    site.install(site.release("2", trunk(site.group, codec="opus"), crd=trunk_crd(site.group, "peer", "codec")))
    assert site.get(f"trunks.{site.group} carrier")["spec"] == {"codec": "opus"}
    assert site.wait_for_health().values == {"warning": "none"}
    site.updater.do("rollback", target=old)
    assert "would remove v1.spec.codec" in site.wait_for_health().values["warning"]

    site.kubectl(f"delete crd trunks.{site.group}")
    assert f"trunks.{site.group} is missing" in site.updater.measure().damage
    site.install(old)
    site.wait_for_health()


def test_crds_of_a_packaged_subchart_are_installed_only_if_it_is_enabled(site: HelmSite) -> None:
    subchart = {
        "sub/Chart.yaml": b"{apiVersion: v2, name: sub, version: 1.0.0}",
        "sub/crds/crd.yaml": json.dumps(trunk_crd(site.group, "peer")).encode(),
        "sub/templates/trunk.yaml": json.dumps(trunk(site.group, peer="a")).encode(),
    }
    files = {
        "Chart.yaml": b"{apiVersion: v2, name: sbc, version: 1.0.0, "
        b"dependencies: [{name: sub, version: 1.0.0, condition: mode}]}",
        "charts/sub-1.0.0.tgz": gzip.compress(layer(subchart)),
    }
    for is_enabled in (False, True):
        site.install(site.release("1", files=files, mode=is_enabled))
        assert (site.group in site.kubectl("get crds")) == is_enabled


def test_object_that_another_release_has_taken_over_is_left_alone(site: HelmSite) -> None:
    routes = with_metadata(resource("ConfigMap", "routes"), namespace=site.name)
    release = site.install(site.release("1", routes))
    site.install_other_release(release, "--take-ownership")
    hook = with_metadata(routes, annotations={"helm.sh/hook": "pre-upgrade"})
    assert "belongs to Helm release default/other" in site.rejection(site.release("2", hook))
    assert "belongs to Helm release default/other" in site.rejection(release, "rollback")
    assert "has moved to Helm release" in site.rejection(site.release("2"))
    site.updater.do("remove")
    assert site.get("configmap routes")


def test_objects_with_data_survive_when_a_chart_drops_them(site: HelmSite) -> None:
    """Helm deletes a CRD that moves from `templates/` to `crds/`, and with it the objects of every release."""
    crd = trunk_crd(site.group, "peer")
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claims = [resource("PersistentVolumeClaim", name, spec=spec) for name in ("calls", "unbound")]
    old = site.install(site.release("1", crd, resource("Namespace", site.name), *claims))
    site.kubectl("patch pvc calls --subresource=status --patch", '{"status": {"phase": "Bound"}}')
    site.install_other_release(site.release("1", trunk(site.group, peer="a")))
    site.install(site.release("2", crd=crd))
    assert site.get(f"trunks.{site.group} carrier --namespace=default")
    assert site.get(f"namespace {site.name}")["status"]["phase"] == "Active"
    remaining = [claim["metadata"] for claim in site.get("pvc")["items"]]
    assert [claim["name"] for claim in remaining if "deletionTimestamp" not in claim] == ["calls"]
    site.updater.do("rollback", target=old)
    site.wait_for_health()
