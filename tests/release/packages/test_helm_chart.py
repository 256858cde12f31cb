"""The Helm chart renders objects that a real API server accepts, and configuration that Souverix accepts."""

import json
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml

from controller.config.file import load_config
from souverix.console.settings import load_settings
from tests.conftest import find_program
from tests.support.processes.api_server import TOKEN, start_api_server
from tests.support.processes.starter import ProcessStarter

pytestmark = pytest.mark.timeout(300)

HELM = Path(__file__).resolve().parents[3] / "deploy" / "helm"
CHART = HELM / "souverix"
EXAMPLES = {path.stem: path for path in HELM.glob("examples/*.yaml")}


def call(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


@pytest.fixture(scope="module")
def helm() -> Path:
    return find_program("helm")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, etcd_binary: Path) -> Iterator[tuple[str, ...]]:
    """The options of helm for an API server. Tests share it, so each has releases of its own."""
    directory = tmp_path_factory.mktemp("cluster")
    starter = ProcessStarter(directory)
    try:
        yield (
            f"--kube-apiserver={start_api_server(starter, etcd_binary, directory)}",
            f"--kube-token={TOKEN}",
            "--kube-insecure-skip-tls-verify",
        )
    finally:
        starter.stop_all()


def objects(helm: Path, example: str, *options: str) -> Mapping[tuple[str, str], Any]:
    """Renders the chart with an example's values, and returns the objects by kind and name."""
    text = call(helm, "template", "x", CHART, "--values", EXAMPLES[example], *options)
    return {(document["kind"], document["metadata"]["name"]): document for document in yaml.safe_load_all(text)}


@pytest.mark.parametrize("example", EXAMPLES)
def test_example_configurations_are_valid(helm: Path, example: str, tmp_path: Path) -> None:
    call(helm, "lint", "--strict", CHART, "--values", EXAMPLES[example])
    made = objects(helm, example)
    replicas = made["StatefulSet", "x-controller"]["spec"]["replicas"]
    files = made["ConfigMap", "x-controller"]["data"]
    names = [f"x-controller-{number}" for number in range(replicas)]
    for name in names:
        file = tmp_path / f"{name}.toml"
        file.write_text(files[file.name])
        assert load_config(file).controller.replica == name
    if console := made.get(("ConfigMap", "x-console")):
        file = tmp_path / "console.toml"
        file.write_text(console["data"][file.name])
        hosts = [address.partition(".")[0] for address in load_settings(file).controller.addresses]
        assert hosts == names


def test_console_keeps_its_pins_and_can_trust_another_ca(helm: Path, tmp_path: Path) -> None:
    made, file = objects(helm, "region", "--set=console.caSecret=own"), tmp_path / "console.toml"
    file.write_text(made["ConfigMap", "x-console"]["data"][file.name])
    settings, pod = load_settings(file), made["Deployment", "x-console"]["spec"]["template"]["spec"]
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    mounts = {Path(mount["mountPath"]): volumes[mount["name"]] for mount in pod["containers"][0]["volumeMounts"]}
    assert mounts[settings.controller.ca.parent]["secret"]["secretName"] == "own"
    claim = mounts[settings.state_dir]["persistentVolumeClaim"]["claimName"]
    assert ("PersistentVolumeClaim", claim) in made


def test_global_values_apply_to_all_pods_and_component_values_to_their_own(helm: Path, tmp_path: Path) -> None:
    values = {
        "podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
        "annotations": {"team": "fleet"},
        "affinity": {"nodeAffinity": {}},
        "podAnnotations": {"all": "yes"},
        "extraEnv": [{"name": "ALL", "value": "yes"}],
        "etcd": {
            "affinity": {"podAntiAffinity": {}},
            "podAnnotations": {"own": "yes"},
            "extraEnv": [{"name": "OWN", "value": "yes"}],
        },
    }
    file = tmp_path / "values.yaml"
    file.write_text(yaml.safe_dump(values))
    made = objects(helm, "region", f"--values={file}").values()
    workloads = [document for document in made if document["kind"] in {"Deployment", "StatefulSet"}]
    assert len(workloads) == 3
    for workload in workloads:
        is_etcd = workload["metadata"]["name"] == "x-etcd"
        pod = workload["spec"]["template"]
        assert workload["metadata"]["annotations"] == {"team": "fleet"}
        assert {*pod["metadata"]["annotations"]} == {"all", "own" if is_etcd else "checksum/settings"}
        assert [*pod["spec"]["affinity"]] == ["podAntiAffinity" if is_etcd else "nodeAffinity"]
        variables = [entry["name"] for entry in pod["spec"]["containers"][0]["env"]]
        assert variables == ["POD_NAME", "ALL", *["OWN"] * is_etcd]
        security = pod["spec"]["securityContext"]
        assert {*security} == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"}


def test_backup_webhook_and_metrics_settings_match_the_pod(helm: Path, tmp_path: Path) -> None:
    made = objects(helm, "region", "--set=controller.metrics.podMonitor.enabled=true")
    file = tmp_path / "x-controller-0.toml"
    file.write_text(made["ConfigMap", "x-controller"]["data"][file.name])
    config = load_config(file)
    replicas = made["StatefulSet", "x-controller"]["spec"]
    pod = replicas["template"]["spec"]
    (container,) = pod["containers"]
    mounted = {mount["mountPath"]: mount["name"] for mount in container["volumeMounts"]}

    claims = [replica["metadata"]["name"] for replica in replicas["volumeClaimTemplates"]]
    assert [mounted[str(config.controller.data_dir)], mounted[config.backup.directory]] == claims
    secrets = {volume["name"]: volume.get("secret", {}).get("secretName") for volume in pod["volumes"]}
    assert secrets[mounted[str(config.webhooks[0].secret_file.parent)]] == "region-a-webhooks"
    assert container["envFrom"] == [{"secretRef": {"name": "region-a-s3"}}]

    (scraped,) = made["PodMonitor", "x-controller"]["spec"]["podMetricsEndpoints"]
    (port,) = [port["containerPort"] for port in container["ports"] if port["name"] == scraped["port"]]
    assert config.telemetry.prometheus_address == f"0.0.0.0:{port}"
    rules = made["NetworkPolicy", "x-controller"]["spec"]["ingress"]
    assert [{"port": port}] in [rule["ports"] for rule in rules]


def test_chart_installs_and_upgrades_preserve_the_etcd_certificates(helm: Path, cluster: tuple[str, ...]) -> None:
    for example, path in EXAMPLES.items():
        notes = call(helm, "install", example, CHART, "--values", path, *cluster)
        assert f"rollout status statefulset/{example}-controller" in notes
    read = ("get", "manifest", "region", *cluster)
    before = call(helm, *read)
    values = EXAMPLES["region"]
    more = "--set=controller.replicas=3"
    call(helm, "upgrade", "region", CHART, "--values", values, more, *cluster)
    after = call(helm, *read)
    assert secrets_in(after) == secrets_in(before) != []
    assert "region-controller-2.toml" in after


def test_an_upgrade_neither_drops_nor_adds_the_shared_volume(helm: Path, cluster: tuple[str, ...]) -> None:
    chart = (str(CHART), f"--values={EXAMPLES['region']}", *cluster)
    shared = "--set=controller.sharedStorage.size=1Gi"
    call(helm, "install", "with", *chart, shared)
    call(helm, "upgrade", "with", *chart)
    manifest = call(helm, "get", "manifest", "with", *cluster)
    assert "claimName: with-controller-shared" in manifest
    assert 'archive_dir = "/var/lib/souverix/shared/archive"' in manifest

    call(helm, "install", "without", *chart)
    assert "ReadWriteMany" not in call(helm, "get", "manifest", "without", *cluster)
    added = subprocess.run([helm, "upgrade", "without", *chart, shared], capture_output=True)
    assert b"cannot be added to an existing release" in added.stderr


@pytest.mark.parametrize(("old", "new"), [("sqlite", "etcd"), ("etcd", "sqlite")])
def test_an_upgrade_cannot_change_the_log_kind(helm: Path, cluster: tuple[str, ...], old: str, new: str) -> None:
    release = (f"on-{old}", str(CHART), f"--values={EXAMPLES['region']}", "--set=controller.replicas=1", *cluster)
    set_kind = "--set=controller.settings.log.kind="
    call(helm, "install", *release, set_kind + old)
    call(helm, "upgrade", *release, set_kind + old)
    changed = subprocess.run([helm, "upgrade", *release, set_kind + new], capture_output=True)
    assert b"log.kind cannot be changed" in changed.stderr


def test_only_a_new_release_must_decide_on_backups(helm: Path, cluster: tuple[str, ...]) -> None:
    release = ("no-backups", str(CHART), f"--values={EXAMPLES['root']}", "--set=controller.backupStorage.size=")
    call(helm, "install", *release, "--set=controller.disableBackups=true", *cluster)
    call(helm, "upgrade", *release, *cluster)


def test_installing_a_roots_secrets_never_creates_a_federation(
    helm: Path, cluster: tuple[str, ...], tmp_path: Path
) -> None:
    """The Secrets may be those of a root that has lost its cluster."""
    (tmp_path / "templates").mkdir()
    (tmp_path / "Chart.yaml").write_text("{apiVersion: v2, name: keys, version: 1.0.0}")
    secret = {"kind": "Secret", "metadata": {"name": "hq-keys"}, "stringData": {"genesis.bin": "old"}}
    (tmp_path / "templates/keys.yaml").write_text(yaml.safe_dump({"apiVersion": "v1", **secret}))
    call(helm, "install", "hq-keys", tmp_path, *cluster)

    values = (f"--values={EXAMPLES['root']}", "--set=controller.keySecret=hq-keys")
    notes = call(helm, "install", "hq", CHART, *values, *cluster)

    assert "souverix-controller bootstrap" in notes
    assert "bootstrap" not in call(helm, "get", "manifest", "hq", *cluster)


def secrets_in(manifest: str) -> list[str]:
    return [
        json.dumps(document["data"], sort_keys=True)
        for document in yaml.safe_load_all(manifest)
        if document["kind"] == "Secret"
    ]


@pytest.mark.parametrize(
    ("example", "setting", "expected_text"),
    [
        ("edge-zone", "controller.replicas=2", "multiple replicas require etcd"),
        ("edge-zone", "controller.tlsSecret=x", "either controller.caSecret or"),
        (
            "region",
            "controller.sharedStorage.size=1Gi,controller.sharedStorage.accessMode=ReadWriteOnce",
            "ReadWriteMany",
        ),
        ("region", "controller.settings.controller.id=A_1", "controller/id"),
        ("region", "console.settings.public_url=console.example", "public_url"),
        ("region", "controller.replica=3", "replica"),
        ("root", "controller.backupStorage.size=", "set controller.disableBackups to true"),
        ("root", "controller.disableBackups=true", "but not both"),
    ],
)
def test_invalid_values_are_reported(helm: Path, example: str, setting: str, expected_text: str) -> None:
    command: list[str | Path] = [helm, "template", "x", CHART, "--set", setting]
    command += ["--values", EXAMPLES[example]]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert expected_text in done.stderr
