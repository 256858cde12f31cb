"""The container image runs unprivileged, both from the Compose file and from the Helm chart."""

import json
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
import yaml

from tests.conftest import find_program
from tests.release.hosts.updaters.containers import SETTINGS
from tests.support.processes.machine import Machine
from tests.support.processes.remote_hosts import built_packages
from tests.support.small_disk import can_mount
from tools.lab.waiting import eventually, wait_until

pytestmark = pytest.mark.timeout(900)

PACKAGING = Path(__file__).resolve().parents[3] / "deploy"
TOOLS = ("podman", "netavark", "aardvark-dns", "iptables", "mmdebstrap")
DOMAINS = ("global", "region-a", "zone-a1")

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

#: Creates a root controller's keys as for a manual configuration, and prints the root public key last.
MAKE_KEYS = """
set -e
echo "only for this test" > passphrase
souverixctl pki init --trust-domain fleet.example --passphrase-file passphrase --out root
souverixctl pki issue-ca global --ca-dir root --passphrase-file passphrase --out ca
souverix-controller keygen --out root.pem
souverix-controller keygen --out signing-key.pem
souverix-controller genesis --root-key root.pem --key signing-key.pem --controller global-control --out genesis.bin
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

#: Enrolls a node with the token in a file, and starts its agent. The node reaches only the published ports.
START_NODE = """
set -e
apt-get -qq install --yes --no-install-recommends "$0"/packages/souverix-node_*.deb
ip netns exec containers souverix-node join --token-file "$1" --no-start \
    --controller 127.0.0.1:7443 --enrollment 127.0.0.1:7444
systemd-run --quiet --property=NetworkNamespacePath=/run/netns/containers \
    souverix-node run --config /etc/souverix/node.toml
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
    """Docker Compose, for the example federation, which runs in podman."""
    shutil.copytree(PACKAGING / "compose", shared_dir / "compose")
    program = shutil.copy(find_program("docker-compose"), shared_dir)

    def call(*arguments: str) -> str:
        engine = ("DOCKER_HOST=unix:///run/podman.sock", "SOUVERIX_IMAGE=localhost/souverix")
        file = f"--file={shared_dir}/compose/compose.yaml"
        return machine.run("env", *engine, program, file, "--progress=quiet", *arguments)

    call("up", "--detach", "--wait")
    return call


@pytest.fixture(scope="module")
def ctl(compose: Compose) -> Callable[..., str]:
    """Runs `souverixctl` as the example's administrator."""
    return partial(compose, "run", "--rm", "-T", "souverixctl")


def test_three_levels_match_their_files(ctl: Callable[..., str]) -> None:
    eventually(lambda: ctl("get", "nodes", "--domain=zone-a1", "--current"))
    assert "no changes" in ctl("diff", "-f", "/federation", "--prune")
    created = ctl("create", "policy", "zone-a1/p", "--version=app=1", "--wait-durable=global")
    assert "durable at zone-a1, region-a, global" in created


def test_outside_node_enrolls_in_the_zone(ctl: Callable[..., str], machine: Machine, shared_dir: Path) -> None:
    token = shared_dir / "edge-7.token"
    token.write_text(eventually(lambda: ctl("create", "token", "zone-a1", "--node=edge-7")))
    machine.run("sh", "-c", START_NODE, shared_dir, token)
    wait_until(lambda: "LIVE" in ctl("get", "nodes"), "the root sees the node")


def test_logs_contain_no_tokens(compose: Compose) -> None:
    logs = compose("logs")
    assert "zone-a1 has joined" in logs
    assert not re.search(r"\.[0-9a-f]{64}\.", logs)


def test_no_running_container_shares_a_volume_with_keys(compose: Compose, machine: Machine) -> None:
    containers = json.loads(machine.run("podman", "inspect", *compose("ps", "--quiet").split()))
    volumes = {
        container["Config"]["Labels"]["com.docker.compose.service"]: [
            mount["Name"] for mount in container["Mounts"] if mount.get("Name", "").startswith("souverix_")
        ]
        for container in containers
    }
    assert volumes == {name: [f"souverix_{name}"] for name in (*DOMAINS, "console")}


def test_processes_are_unprivileged_and_write_only_to_volumes(compose: Compose) -> None:
    script = "id -u; grep CapEff /proc/self/status; ! touch /etc/x /opt/x /usr/x 2>&1"
    user, capabilities, *rejection = compose("exec", "-T", "global", "sh", "-c", script).splitlines()
    assert (user, capabilities.split()[1]) == ("10001", "0" * 16)
    assert [line.rpartition(": ")[2] for line in rejection] == ["Read-only file system"] * 3


def test_certificate_user_signs_in_to_the_console(compose: Compose) -> None:
    assert "https://localhost:8443/enter?code=" in compose("run", "--rm", "-T", "login")


def test_console_can_access_only_its_own_key(compose: Compose) -> None:
    search = (
        "grep",
        "--recursive",
        "--files-with-matches",
        "PRIVATE KEY",
        "/etc/souverix",
        "/var/lib/souverix-console",
    )
    assert compose("exec", "-T", "console", *search).split() == ["/var/lib/souverix-console/console.key"]


def test_federation_is_kept_when_started_again(compose: Compose, ctl: Callable[..., str]) -> None:
    eventually(lambda: ctl("create", "policy", "zone-a1/kept", "--version=app=1"))
    tokens = ctl("get", "tokens", "--output=name")
    compose("up", "--detach", "--wait")
    compose("stop")
    states = [json.loads(line) for line in compose("ps", "--all", "--format=json").splitlines()]
    exit_codes = {state["Service"]: state["ExitCode"] for state in states}
    assert [exit_codes[domain] for domain in DOMAINS] == [0, 0, 0]
    compose("down")
    compose("up", "--detach", "--wait")
    # After containers stopped, podman 4.3's DNS server may be silent for half a minute.
    eventually(lambda: ctl("set", "policy", "zone-a1/kept", "--version=app=2", "--wait-durable=global"), timeout_s=120)
    assert ctl("get", "tokens", "--output=name") == tokens


def test_exporter_loads_its_kafka_client_and_owns_its_directory(machine: Machine) -> None:
    script = """
        souverix-export --help
        /opt/souverix/ctl/bin/python -c 'import confluent_kafka; confluent_kafka.Producer({})'
        test -O /var/lib/souverix-export
    """
    options = ("--rm", "--network=none", "--read-only", "--cap-drop=all", "--no-healthcheck")
    machine.run("podman", "run", *options, "localhost/souverix", "sh", "-ec", script)


def test_chart_pod_serves_and_creates_backups_under_any_user_id(machine: Machine, shared_dir: Path) -> None:
    keys = shared_dir / "keys"
    keys.mkdir()
    as_root = ("--rm", "--network=none", "--no-healthcheck", "--user=root", f"--volume={keys}:/keys", "--workdir=/keys")
    root_key = machine.run("podman", "run", *as_root, "localhost/souverix", "sh", "-c", MAKE_KEYS).split()[-1]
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
    (init_container,), (main_container,) = pod["initContainers"], pod["containers"]
    bootstrap = {"name": "bootstrap", "command": ["souverix-controller", "bootstrap"]}
    steps = (("--rm", init_container), ("--rm", main_container | bootstrap), ("--detach", main_container))
    for mode, container in steps:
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
