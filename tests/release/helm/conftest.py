"""All tests share one cluster, in which each test has its own namespace and API group."""

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.conftest import find_program
from tests.release.helm.cluster import Cluster, write_kubeconfig
from tests.release.helm.sites import HelmSite
from tests.support.processes.api_server import TOKEN, start_api_server
from tests.support.processes.starter import ProcessStarter

CONTROLLERS = "deployment,replicaset,statefulset,daemonset,job,horizontalpodautoscaling,clusterrole-aggregation"


@pytest.fixture(scope="session")
def cluster(etcd_binary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    for program in ("helm", "kubectl"):
        find_program(program)
    directory = tmp_path_factory.mktemp("cluster")
    starter = ProcessStarter(directory)
    try:
        address = start_api_server(starter, etcd_binary, directory)
        kubeconfig = write_kubeconfig(directory / "kubeconfig", address)
        starter(
            "controllers",
            [
                find_program("kube-controller-manager"),
                f"--kubeconfig={kubeconfig}",
                f"--controllers={CONTROLLERS}",
                "--horizontal-pod-autoscaler-sync-period=1s",
                "--leader-elect=false",
                "--secure-port=0",
            ],
        )
        with httpx.Client(
            base_url=address,
            headers={"Authorization": f"Bearer {TOKEN}"},
            verify=False,  # noqa: S501 the server signs its own certificate
            trust_env=False,
            timeout=60,
        ) as api:
            # DaemonSets need a node, without the taint that every new node receives.
            node = {"metadata": {"name": "node"}}
            api.post("/api/v1/nodes", json=node).raise_for_status()
            api.put("/api/v1/nodes/node", json=node).raise_for_status()
            yield Cluster(api, kubeconfig)
    finally:
        starter.stop_all()


@pytest.fixture
def site(cluster: Cluster, tmp_path: Path) -> Iterator[HelmSite]:
    site = HelmSite(cluster, tmp_path)
    with cluster.run_kubelet(site.name):
        yield site
