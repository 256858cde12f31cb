"""A component whose charts the tests assemble from objects."""

import json
import secrets
import subprocess
from pathlib import Path
from typing import Any

from souverix.node.helm.objects import Object
from souverix.node.updates.records import Measurement
from tests.release.helm.cluster import Cluster
from tests.unit.node.updaters.updater_harness import REFUSED, UPDATERS, Target, Updater, write_config
from tools.lab.layers import layer
from tools.lab.waiting import wait_until

WITHIN_S = 60


class HelmSite:
    """A component with its own API group, and a namespace that does not exist yet."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster, self.directory = cluster, directory
        self.name = f"sbc{secrets.token_hex(3)}"
        self.group = f"{self.name}.example"
        directory.joinpath("sbc").mkdir()
        environment = {
            "SOUVERIX_COMPONENT": self.name,
            "NAMESPACE": self.name,
            "DIRECTORY": str(directory / "sbc"),
            "KUBECONFIG": str(cluster.kubeconfig),
            "HOME": str(directory),
        }
        self.updater = Updater(UPDATERS / "helm", directory, environment)
        self._admin_environment = self.updater.variables()

    def release(
        self,
        version: str,
        *objects: Object,
        crd: Object | None = None,
        files: dict[str, bytes] | None = None,
        **values: object,
    ) -> Target:
        chart = {
            "Chart.yaml": f"{{apiVersion: v2, name: sbc, version: {version}.0.0}}".encode(),
            "templates/all.yaml": "".join(f"---\n# YAML\n{json.dumps(item)}\n" for item in objects).encode(),
            **({"crds/crd.yaml": json.dumps(crd).encode()} if crd else {}),
            **(files or {}),
        }
        content = {f"chart/{name}": data for name, data in chart.items()}
        archive = self.directory / secrets.token_hex(4)
        archive.write_bytes(layer({"allowed-values": b"mode\n", **content}))
        return Target(version, archive, write_config(archive.with_suffix(".json"), **values))

    def install(self, release: Target) -> Target:
        self.updater.do("stage", "apply", target=release)
        return release

    def install_other_release(self, release: Target, options: str = "") -> None:
        """Installs a chart with plain Helm, in the namespace `default`."""
        self.run("tar -xf", str(release.payload))
        self.run(f"helm install other-{self.name} ./chart {options}")

    def rejection(self, release: Target, verb: str = "stage") -> str:
        code, output = self.updater.call(verb, release)
        assert code == REFUSED, output
        return output

    def run(self, line: str, *more: str) -> str:
        return subprocess.check_output(
            [*line.split(), *more], env=self._admin_environment, cwd=self.directory, text=True
        )

    def kubectl(self, line: str, *more: str) -> str:
        return self.run(f"kubectl --namespace={self.name} {line}", *more)

    def get(self, what: str) -> Any:
        return json.loads(self.kubectl(f"get {what} --output=json"))

    def wait_for_images(self, *images: str) -> None:
        def are_running() -> bool:
            pods = self.cluster.list_pods(self.name)
            pod_states = [(pod["spec"]["containers"][0]["image"], pod["status"]["phase"]) for pod in pods]
            return sorted(pod_states) == [(image, "Running") for image in images]

        wait_until(are_running, f"the pods run {images}", WITHIN_S)

    def wait_for_health(self, health: str = "ok", reason: str = "") -> Measurement:
        """Waits for this health, and checks that no drift is reported."""
        measured = Measurement()

        def is_reported() -> bool:
            nonlocal measured
            measured = self.updater.measure()
            return measured.health == health and reason in measured.reason

        try:
            wait_until(is_reported, f"the component is {health}", WITHIN_S)
        except AssertionError as error:
            error.add_note(self.updater.call("inspect")[1])
            raise
        assert not measured.damage, measured.damage
        return measured
