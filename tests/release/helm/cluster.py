"""A Kubernetes control plane with real workload controllers and a simulated kubelet."""

import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import httpx

from souverix.node.helm.objects import Object
from tests.support.processes.api_server import TOKEN
from tests.unit.node.updaters.updater_harness import write_config


def write_kubeconfig(path: Path, address: str, token: str = TOKEN) -> Path:
    cluster = {"server": address, "insecure-skip-tls-verify": True}
    return write_config(
        path,
        clusters=[{"name": "c", "cluster": cluster}],
        users=[{"name": "c", "user": {"token": token}}],
        contexts=[{"name": "c", "context": {"cluster": "c", "user": "c"}}],
        **{"current-context": "c"},
    )


@dataclass
class Cluster:
    """A cluster administrator's access."""

    api: httpx.Client
    kubeconfig: Path

    def list_pods(self, namespace: str) -> list[Object]:
        return list(self.api.get(f"/api/v1/namespaces/{namespace}/pods").json()["items"])

    def start_pod(self, pod: Object) -> None:
        """Marks a pod as running, and as ready unless its image is tagged `broken`. A Job's pod succeeds at once."""
        is_ready = not pod["spec"]["containers"][0]["image"].endswith(":broken")
        phase = "Running" if pod["spec"]["restartPolicy"] == "Always" else "Succeeded"
        self.api.patch(
            "/api/v1/namespaces/{namespace}/pods/{name}/status".format_map(pod["metadata"]),
            json={
                "metadata": {"resourceVersion": pod["metadata"]["resourceVersion"]},
                "status": {"phase": phase, "conditions": [{"type": "Ready", "status": str(is_ready)}]},
            },
            headers={"Content-Type": "application/merge-patch+json"},
        )

    @contextlib.contextmanager
    def run_kubelet(self, namespace: str) -> Iterator[None]:
        """Starts every new pod in the namespace."""
        stopped = threading.Event()

        def start_pods() -> None:
            while not stopped.wait(0.2):
                for pod in self.list_pods(namespace):
                    if pod["status"]["phase"] == "Pending":
                        self.start_pod(pod)

        with ThreadPoolExecutor() as executor:
            kubelet = executor.submit(start_pods)
            try:
                yield
            finally:
                stopped.set()
                kubelet.result()
