"""The container image and its compose file: a region runs from them, without permissions or a writable root."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.conftest import find_program
from tests.machine import Machine
from tests.remote_hosts import built_packages
from tests.small_disk import may_mount

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

PACKAGING = Path(__file__).resolve().parents[2] / "deploy"
TOOLS = ("podman", "netavark", "aardvark-dns", "iptables", "mmdebstrap")

# Containers have the machine's control group, and limits that every machine permits.
SETTINGS = """\
[containers]
cgroups = "disabled"
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
"""

# Networks of containers are made in a network namespace, so that nothing changes outside.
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

Compose = Callable[..., str]


@pytest.fixture(scope="module")
def compose(outside: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Compose]:
    """Docker Compose, for a region that runs in podman."""
    shared = tmp_path_factory.mktemp("shared")
    packages = built_packages()
    if not may_mount(shared):
        pytest.skip("needs the permission to mount")
    shared.joinpath("packages").mkdir()
    for file in packages:
        shutil.copy(file, shared / "packages")
    shutil.copy(PACKAGING / "container" / "Containerfile", shared)
    shutil.copytree(PACKAGING / "compose", shared / "compose")
    program = shutil.copy(find_program("docker-compose"), shared)
    with Machine(shared, *TOOLS) as machine:
        machine.write("/etc/containers/containers.conf", SETTINGS)
        machine.run("sh", "-c", PREPARE, shared)

        def call(*arguments: str) -> str:
            engine = ("DOCKER_HOST=unix:///run/podman.sock", "SOUVERIX_IMAGE=localhost/souverix")
            file = f"--file={shared}/compose/compose.yaml"
            return machine.run("env", *engine, program, file, *arguments)

        call("up", "--detach", "--wait")
        yield call


def test_a_region_goes_on_without_a_member_of_etcd_and_a_replica(compose: Compose) -> None:
    def ctl(*arguments: str) -> str:
        return compose("exec", "-T", "region-a-2", "souverixctl", *arguments)

    made = ctl("create", "policy", "region-a/p", "--target-version=1", "--wait-durable=global")
    assert "durable at region-a, global" in made
    compose("kill", "etcd-1")
    compose("stop", "region-a-1")
    states = [json.loads(line) for line in compose("ps", "--all", "--format=json").splitlines()]
    assert {each["Service"]: each["ExitCode"] for each in states}["region-a-1"] == 0
    # After containers stopped, podman 4.3's DNS server may be silent for half a minute.
    resolve = "until getent hosts region-a-2; do sleep 1; done"
    compose("exec", "-T", "region-a-2", "sh", "-c", resolve)
    # souverixctl waits only two seconds for a master.
    write = "until souverixctl set policy region-a/p --target-version=2; do sleep 1; done"
    compose("exec", "-T", "region-a-2", "timeout", "120", "sh", "-c", write)
    assert "leader" in ctl("federation", "status")


def test_programs_have_no_permissions_and_write_to_volumes_only(compose: Compose) -> None:
    script = "id -u; grep CapEff /proc/self/status; ! touch /etc/x /opt/x /usr/x 2>&1"
    user, capabilities, *refused = compose("exec", "-T", "global", "sh", "-c", script).splitlines()
    assert (user, capabilities.split()[1]) == ("10001", "0" * 16)
    assert [line.rpartition(": ")[2] for line in refused] == ["Read-only file system"] * 3


def test_somebody_with_a_certificate_enters_the_console(compose: Compose) -> None:
    login = ("souverixctl", "auth", "login", "https://localhost:8443")
    assert "https://localhost:8443/enter?code=" in compose("exec", "-T", "console", *login)
