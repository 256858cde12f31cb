"""The `helm` updater from installation to removal: crashes, repairs, allowed values and secrets."""

import json
import secrets
import subprocess
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from souverix.node.updates.states import UpdateState
from tests.process.secret_search import files_leaking
from tests.release.helm.cluster import Cluster, write_kubeconfig
from tests.support.processes.starter import ProcessStarter, free_port
from tests.unit.node.updaters.updater_harness import DONE, NOT_NOW, REFUSED, UPDATERS, Target, Updater, write_config
from tests.unit.node.updaters.updater_service import Application
from tools.lab.layers import layer
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(600)

ALLOWED = "# What a site may set.\nreplicas [0-9]\ndb.password\nhangs\nhosts.*\nmotto [a-z ]+\n"

OBJECTS = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: {{ .Values.replicas }}
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers: [{name: web, image: "{{ .Values.image }}", resources: {limits: {cpu: 0.5}}}]
---
apiVersion: v1
kind: Secret
metadata: {name: {{ .Release.Name }}, namespace: default}
stringData: {password: "{{ .Values.db.password }}"}
{{ if hasPrefix "weak" .Values.db.password }}{{ fail (print "guessed " .Values.db.password) }}{{ end }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
{{ if .Values.hangs }}
---
apiVersion: v1
kind: Pod
metadata: {name: hook-{{ .Values.hangs }}, annotations: {helm.sh/hook: "post-install,post-upgrade"}}
spec: {containers: [{name: hook, image: hook}]}
{{ end }}
"""


@dataclass
class ShopChart:
    """A chart in a namespace of its own, with one object in another."""

    name: str
    updater: Updater
    more_manifest: str = ""

    def release(self, version: str, **values: object) -> Target:
        files = {
            "souverix.toml": f'component = "{self.name}"\nupdater = "helm"\n{self.more_manifest}',
            "allowed-values": ALLOWED,
            "chart/Chart.yaml": f"{{apiVersion: v2, name: shop, version: {version}.0.0}}",
            "chart/values.yaml": f"{{replicas: 0, image: 'web:{version}', db: {{password: x}}}}",
            "chart/templates/all.yaml": OBJECTS,
        }
        archive = self.updater.own_directory / secrets.token_hex(4)
        archive.write_bytes(layer({name: text.encode() for name, text in files.items()}))
        return Target(version, archive, write_config(archive.with_suffix(".json"), **values))

    def run(self, line: str, *more: str) -> str:
        program, *words = line.split()
        command = [program, f"--namespace={self.name}", *words, *more]
        environment = {**self.updater.variables(), "HOME": str(self.updater.own_directory)}
        return subprocess.check_output(command, env=environment, text=True)

    @property
    def web(self) -> Any:
        return json.loads(self.run("kubectl get deployment web --output=json"))

    @property
    def container(self) -> Any:
        return self.web["spec"]["template"]["spec"]["containers"][0]

    @property
    def history(self) -> Any:
        return json.loads(self.run("helm history --output=json", self.name))

    def wait_for_pods(self, total: int, ready: int, updated: int) -> None:
        def has_pods() -> bool:
            status, fields = self.web["status"], ("replicas", "availableReplicas", "updatedReplicas")
            return [status.get(field, 0) for field in fields] == [total, ready, updated]

        wait_until(has_pods, "the Deployment has counted its pods", 60)


@pytest.fixture
def shop(cluster: Cluster, tmp_path: Path) -> ShopChart:
    name = f"shop{secrets.token_hex(3)}"
    tmp_path.joinpath("shop").mkdir()
    environment = {
        "SOUVERIX_COMPONENT": name,
        "NAMESPACE": name,
        "DIRECTORY": str(tmp_path / "shop"),
        "KUBECONFIG": str(cluster.kubeconfig),
    }
    return ShopChart(name, Updater(UPDATERS / "helm", tmp_path, environment))


def test_health_reflects_the_new_pods_and_is_unknown_without_the_cluster(
    shop: ShopChart, cluster: Cluster, tmp_path: Path
) -> None:
    release = shop.release("1", replicas=2)
    shop.updater.do("stage", "apply", target=release)
    for ready, health in enumerate(("failed", "degraded", "ok")):
        for pod in cluster.list_pods(shop.name)[:ready]:
            cluster.start_pod(pod)
        shop.wait_for_pods(total=2, ready=ready, updated=2)
        measured = shop.updater.measure()
        assert (measured.health, measured.digest) == (health, release.digest), measured
    shop.updater.do("apply")  # a restart
    shop.wait_for_pods(total=3, ready=2, updated=1)
    measured = shop.updater.measure()
    assert (measured.health, measured.digest) == ("degraded", release.digest)
    assert (measured.reason, measured.damage) == ("Deployment web is not rolled out", "")

    gone = write_kubeconfig(tmp_path / "gone", f"https://127.0.0.1:{free_port()}")
    for verb in ("inspect", "stage", "remove"):
        assert shop.updater.call(verb, release, KUBECONFIG=str(gone))[0] == NOT_NOW


def test_killed_update_resumes_and_rolls_back_to_the_correct_revision(
    shop: ShopChart, start_process: ProcessStarter
) -> None:
    def kill_at(version: str) -> str:
        target = shop.release(version, hangs=version)
        shop.updater.do("stage", target=target)
        shop.updater.kill(
            start_process, "apply", target, when=lambda: f"hook-{version}" in shop.run("kubectl get pods")
        )
        return shop.updater.measure().damage

    old = shop.release("1", replicas=3)
    assert "pending-install" in kill_at("1")
    shop.updater.do("apply", "commit", target=old)
    assert "pending-upgrade" in kill_at("2")
    shop.updater.do("apply", target=shop.release("2"))
    assert (shop.container["image"], shop.web["spec"]["replicas"]) == ("web:2", 0)

    shop.run("kubectl set image deployment/web web=other")
    shop.updater.do("rollback", target=replace(old, payload=None))
    assert shop.history[-1]["description"] == "Rollback to 1"
    assert (shop.container["image"], shop.web["spec"]["replicas"]) == ("web:1", 3)
    assert shop.updater.measure().digest == old.digest


def test_manual_changes_are_detected_and_corrected(shop: ShopChart) -> None:
    release = shop.release("1")
    shop.updater.do("stage", "apply", target=release)
    before = shop.web["spec"]
    changes = {
        "kubectl scale deployment web --replicas=5": "Deployment web was changed",
        "kubectl set env deployment/web ADDED=yes": "Deployment web was changed",
        f"kubectl delete secret {shop.name} --namespace=default": "is missing",
        f"helm rollback {shop.name} 1": "does not match the revision that Souverix installed",
    }
    for change, damage in changes.items():
        shop.run(change)
        assert damage in shop.updater.measure().damage
        shop.updater.do("apply", target=release)
        assert shop.web["spec"] == before
    assert shop.updater.measure().digest == release.digest


@pytest.mark.parametrize(
    "values",
    [
        {"image": "hunter2"},
        {"db.password": "hunter2"},
        {"db": None},
        {"db": {"password": None}},
        {"db": {"password": {"image": "hunter2"}}},
        {"db": {"password": 'x", image: "hunter2'}},
        {"db": {"password": "{{.hunter2}}"}},
        {"replicas": "1\nimage: hunter2"},
        {"hosts": {"*": "hunter2"}},
        {"command": []},
        {"restricted": False},
    ],
    ids=str,
)
def test_value_not_allowed_by_the_release_is_rejected(shop: ShopChart, values: dict[str, object]) -> None:
    code, output = shop.updater.call("stage", shop.release("1", **values))
    assert (code, "allowed-values" in output, "hunter2" in output) == (REFUSED, True, False)


def test_values_are_also_checked_without_staging(shop: ShopChart) -> None:
    shop.updater.do("stage", target=shop.release("1", hosts=["a", "b"], motto="a b", db={}))
    for verb in ("apply", "rollback"):
        assert shop.updater.call(verb, shop.release("1", image="other"))[0] == REFUSED
    assert not shop.run("kubectl get deployments")


def test_chart_errors_do_not_leak_values(shop: ShopChart, tmp_path: Path) -> None:
    for verb in ("stage", "apply"):
        code, output = shop.updater.call(verb, shop.release("1", db={"password": "weak1"}))
        assert (code != DONE, "guessed ***" in output) == (True, True), output
    assert tmp_path.joinpath("shop/config.json").stat().st_mode & 0o077 == 0


def test_application_cannot_adopt_or_remove_another_helm_release(shop: ShopChart) -> None:
    release = shop.release("1")
    shop.updater.do("stage", "apply", target=release)
    other = {"SOUVERIX_ADDED": "1", "SOUVERIX_COMPONENT": "other", "RELEASE": shop.name}
    assert shop.updater.call("stage", release, **other)[0] == REFUSED
    assert shop.updater.call("remove", release, SOUVERIX_PURGE="1", **other)[0] == DONE
    assert shop.updater.measure().digest == release.digest
    assert shop.updater.call("remove", SOUVERIX_PURGE="1")[0] == DONE
    assert not shop.run("kubectl get deployments,secrets")


def test_an_application_is_repaired_and_keeps_its_volume_until_it_is_purged(
    shop: ShopChart, start_process: ProcessStarter
) -> None:
    application, done = Application(start_process, shop.updater), (UpdateState.SUCCEEDED, "")
    assert application.update_to(shop.release("1"), db={"password": "hunter2"}) == done
    assert application.after(lambda: shop.run("kubectl set image deployment/web web=x")) == done
    assert shop.container["image"] == "web:1"
    rejection = 'stage: the release does not list the value "image" in allowed-values'
    assert application.update_to(shop.release("3"), image="x") == (UpdateState.FAILED, rejection)
    shop.more_manifest = 'environment = { NAMESPACE = "other" }'
    assert "a different NAMESPACE" in application.update_to(shop.release("2"))[1]

    assert application.end("removed") == done
    assert not shop.run("kubectl get deployments,secrets")
    assert "Pending" in shop.run("kubectl get persistentvolumeclaim data")
    assert application.end("purged") == done
    assert "Terminating" in shop.run("kubectl get persistentvolumeclaim data")


def test_secret_directory_keeps_values_and_their_hash_off_the_disk(
    shop: ShopChart, tmp_path: Path, tmpfs_path: Path
) -> None:
    shop.updater.environment["SOUVERIX_SECRET_DIR"] = str(tmpfs_path)
    secret = "open-sesame-now"  # The base64 of a short one can be in a file by chance.
    shop.updater.do("stage", "apply", target=shop.release("1", db={"password": secret}))
    assert shop.updater.call("apply", SOUVERIX_SECRETS_RESTORED="1")[0] == 0
    [revision] = shop.history
    assert not files_leaking(tmp_path, revision["description"])
    assert not files_leaking(tmp_path / "shop", secret)
    assert tmp_path.joinpath("shop/config.json").stat().st_mode & 0o777 == 0o600
    assert not shop.updater.measure().damage
