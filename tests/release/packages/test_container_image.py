"""The container image runs unprivileged, both from the Compose file and from the Helm chart."""

from __future__ import annotations

import json
import shutil
import subprocess
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import yaml

from tests.conftest import find_program
from tests.release.hosts.updaters.containers import SETTINGS
from tests.support.processes.machine import Machine
from tests.support.processes.remote_hosts import built_packages
from tests.support.small_disk import can_mount
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(900)

PACKAGING = Path(__file__).resolve().parents[3] / "deploy"
TOOLS = ("podman", "netavark", "aardvark-dns", "iptables", "mmdebstrap")

# Container networks are created in a network namespace, so that the host is unaffected.
PREPARE = """
set -e
mkdir -p /var/lib/containers
mount -t tmpfs tmpfs /var/lib/containers  # an overlay cannot have its files on another one
umount /proc/sys
ip netns add containers
ip -n containers link set lo up
cd "$0"
mmdebstrap --quiet --variant=minbase bookworm base.tar
podman import --quiet base.tar souverix-base
BUILDAH_FORMAT=docker BUILDAH_ISOLATION=chroot podman build --network=host --quiet \
    --file=Containerfile --build-arg=BASE=localhost/souverix-base --tag=souverix packages
systemd-run --quiet --unit=containers --property=NetworkNamespacePath=/run/netns/containers \
    podman system service --time=0 unix:///run/podman.sock
until [ -S /run/podman.sock ]; do sleep 0.1; done
"""

#: Creates a pod's volumes as Kubernetes does: they belong to root and to the pod's `fsGroup`.
MAKE_VOLUMES = """
set -e
cd "$0"
mkdir keys data backups tmp
cp "$1/signing-key.pem" "$1/genesis.bin" keys
cp -r "$1/ca" ca
chown -R root:54321 .
chmod 2770 *
chmod 440 */*
"""

Compose = Callable[..., str]


@pytest.fixture(scope="module")
def shared_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("shared")


@pytest.fixture(scope="module")
def machine(shared_dir: Path) -> Iterator[Machine]:
    """A machine with podman and the image."""
    packages = built_packages()
    if not can_mount(shared_dir):
        pytest.skip("needs the permission to mount")
    shared_dir.joinpath("packages").mkdir()
    for file in packages:
        shutil.copy(file, shared_dir / "packages")
    shutil.copy(PACKAGING / "container" / "Containerfile", shared_dir)
    with Machine(shared_dir, *TOOLS) as machine:
        machine.write("/etc/containers/containers.conf", SETTINGS)
        machine.run("sh", "-c", PREPARE, shared_dir)
        yield machine


@pytest.fixture(scope="module")
def compose(machine: Machine, shared_dir: Path) -> Compose:
    """Docker Compose, for a region that runs in podman."""
    shutil.copytree(PACKAGING / "compose", shared_dir / "compose")
    program = shutil.copy(find_program("docker-compose"), shared_dir)

    def call(*arguments: str) -> str:
        engine = ("DOCKER_HOST=unix:///run/podman.sock", "SOUVERIX_IMAGE=localhost/souverix")
        file = f"--file={shared_dir}/compose/compose.yaml"
        return machine.run("env", *engine, program, file, *arguments)

    call("up", "--detach", "--wait")
    return call


def test_region_survives_losing_an_etcd_member_and_a_replica(compose: Compose) -> None:
    def ctl(*arguments: str) -> str:
        return compose("exec", "-T", "region-a-2", "souverixctl", *arguments)

    made = ctl("create", "policy", "region-a/p", "--version=app=1", "--wait-durable=global")
    assert "durable at region-a, global" in made
    compose("kill", "etcd-1")
    compose("stop", "region-a-1")
    states = [json.loads(line) for line in compose("ps", "--all", "--format=json").splitlines()]
    assert {state["Service"]: state["ExitCode"] for state in states}["region-a-1"] == 0
    # After containers stopped, podman 4.3's DNS server may be silent for half a minute.
    resolve = "until getent hosts region-a-2; do sleep 1; done"
    compose("exec", "-T", "region-a-2", "sh", "-c", resolve)
    # souverixctl waits only two seconds for a leader.
    write = "until souverixctl set policy region-a/p --version=app=2; do sleep 1; done"
    compose("exec", "-T", "region-a-2", "timeout", "120", "sh", "-c", write)
    assert "leader" in ctl("federation", "status")


def test_processes_are_unprivileged_and_write_only_to_volumes(compose: Compose) -> None:
    script = "id -u; grep CapEff /proc/self/status; ! touch /etc/x /opt/x /usr/x 2>&1"
    user, capabilities, *rejection = compose("exec", "-T", "global", "sh", "-c", script).splitlines()
    assert (user, capabilities.split()[1]) == ("10001", "0" * 16)
    assert [line.rpartition(": ")[2] for line in rejection] == ["Read-only file system"] * 3


def test_certificate_user_signs_in_to_the_console(compose: Compose) -> None:
    assert "https://localhost:8443/enter?code=" in compose("run", "--rm", "-T", "login")


def test_console_can_access_only_its_own_key(compose: Compose) -> None:
    search = ("grep", "--recursive", "--files-with-matches", "PRIVATE KEY", "/etc/souverix")
    assert compose("exec", "-T", "console", *search).split() == ["/etc/souverix/console.key"]


def test_exporter_loads_its_kafka_client_and_owns_its_directory(machine: Machine) -> None:
    script = """
        souverix-export --help
        /opt/souverix/ctl/bin/python -c 'import confluent_kafka; confluent_kafka.Producer({})'
        test -O /var/lib/souverix-export
    """
    options = ("--rm", "--network=none", "--read-only", "--cap-drop=all", "--no-healthcheck")
    machine.run("podman", "run", *options, "localhost/souverix", "sh", "-ec", script)


@pytest.mark.usefixtures("compose")  # It creates the keys.
def test_chart_pod_serves_and_creates_backups_under_any_user_id(machine: Machine, shared_dir: Path) -> None:
    where = ("podman", "volume", "inspect", "--format={{.Mountpoint}}", "souverix_global-config")
    keys = machine.run(*where).strip()
    root_key = tomllib.loads(machine.run("cat", f"{keys}/global.toml"))["trust"]["root_public_key"]
    values = (
        "replicas=1", "tlsSecret=", "caSecret=a", "backupStorage.size=1Gi", "metrics.enabled=true",
        "settings.log.kind=sqlite", f"settings.trust.root_public_key={root_key}",
    )  # fmt: skip
    helm = [str(find_program("helm")), "template", "x", f"{PACKAGING}/helm/souverix"]
    options = [f"--values={PACKAGING}/helm/examples/root.yaml"]
    options += [f"--set=controller.{value}" for value in values]
    rendered = yaml.safe_load_all(subprocess.check_output([*helm, *options]))
    made = {document["kind"]: document for document in rendered}
    volumes = shared_dir / "pod"
    for name, text in made["ConfigMap"]["data"].items():
        machine.write(f"{volumes}/config/{name}", text)
    machine.run("sh", "-c", MAKE_VOLUMES, volumes, keys)

    pod = made["StatefulSet"]["spec"]["template"]["spec"]
    for mode, container in (("--rm", *pod["initContainers"]), ("--detach", *pod["containers"])):
        mounts = [
            f"--volume={volumes / mount['name']}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}"
            for mount in container["volumeMounts"]
        ]
        command = [word.replace("$(POD_NAME)", "x-controller-0") for word in container["args"]]
        machine.run(
            *("podman", "run", mode, f"--name={container['name']}", "--network=none", *mounts),
            *("--user=54321:54321", "--passwd=false", "--read-only", "--cap-drop=all"),
            *("--no-healthcheck", "localhost/souverix", *container["command"], *command),
        )
    health = ("health", "--config=/etc/souverix/config/x-controller-0.toml", "--wait=60")
    machine.run("podman", "exec", "controller", "souverix-controller", *health)
    wait_until(lambda: any(volumes.glob("backups/[!.]*")), "there is a backup", timeout_s=60)
