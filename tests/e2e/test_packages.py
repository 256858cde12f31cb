"""The Debian packages on a machine with a real dpkg and systemd: installed, upgraded, taken back and purged."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.machine import Machine
from tests.processes import free_port
from tests.remote_hosts import built_packages
from tools.lab.waiting import wait_until

NAMES = ("souverix-console", "souverix-controller", "souverix-node", "souverixctl")

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("outside"), pytest.mark.timeout(1200)]

MAX_AGENT_KB = 60_000

SERVICES = ("souverix-controller@zone", "souverix-node")
CHECK = ("souverix-node", "status", "--check", "--state-dir", "/var/lib/souverix-node")

#: The machine has the network of this one.
ADDRESS = f"127.0.0.1:{free_port()}"

CONTROLLER = """\
[controller]
id = "zone-control"
domain = "zone"
data_dir = "/var/lib/souverix/zone"
[listen]
address = "{address}"
[log]
kind = "sqlite"
[trust]
signing_key = "/etc/souverix/zone.pem"
genesis = "/etc/souverix/genesis.bin"
root_public_key = "{root}"
[agents]
enrollment = "open"
"""
AGENT = f'node = "edge-7"\ncontrollers = ["{ADDRESS}"]\n'


@pytest.fixture(scope="module")
def shared(outside: None, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has the packages that `make packages` built, and beside them those of an older version."""
    packages = {package.name.partition("_")[0]: package for package in built_packages()}
    directory = tmp_path_factory.mktemp("shared")
    for name in NAMES:
        package = packages[name]
        shutil.copy(package, directory / f"{name}.deb")
        make_older(package, directory / f"old-{name}.deb")
    return directory


def make_older(package: Path, target: Path) -> None:
    """Makes version 0.0.1 of a package, with a file that the present version does not have."""
    content = target.with_suffix("")
    subprocess.run(["dpkg-deb", "--raw-extract", package, content], check=True)
    control = content / "DEBIAN" / "control"
    text = control.read_text()
    version = text.partition("\nVersion: ")[2].partition("\n")[0]
    control.write_text(text.replace(version, "0.0.1"))
    name = package.name.partition("_")[0]
    content.joinpath("usr", "share", "doc", name, "removed-later").touch()
    subprocess.run(["dpkg-deb", "--build", "-Znone", content, target], check=True)
    shutil.rmtree(content)


@pytest.fixture
def machine(shared: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    # Commands in the machine inherit both. They would run this project's programs instead of the installed ones.
    monkeypatch.setenv("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    with Machine(shared, "libjemalloc2") as machine:
        # In images for containers, it keeps packages from restarting services.
        machine.run("rm", "--force", "/usr/sbin/policy-rc.d")
        yield machine


def install(machine: Machine, packages: list[Path]) -> None:
    machine.run("dpkg", "--install", *packages)


def start_fleet(machine: Machine) -> None:
    """Configures and starts a controller and an agent, as an operator does."""
    machine.run("souverix-controller", "keygen", "--out", "/etc/souverix/root.pem")
    machine.run("souverix-controller", "keygen", "--out", "/etc/souverix/zone.pem")
    genesis = "--root-key root.pem --key zone.pem --controller zone-control --domain zone --out genesis.bin"
    root = machine.run(
        "sh", "-c", f"cd /etc/souverix && souverix-controller genesis {genesis}"
    ).strip()
    machine.run("chown", "souverix:", "/etc/souverix/zone.pem", "/etc/souverix/genesis.bin")
    machine.write("/etc/souverix/zone.toml", CONTROLLER.format(root=root, address=ADDRESS))
    machine.write("/etc/souverix/node.toml", AGENT)
    machine.run("systemctl", "enable", "--now", *SERVICES)


def is_in_order(machine: Machine) -> bool:
    return machine.call(*CHECK).returncode == 0


def source_id(machine: Machine) -> str:
    """The identity that the agent made for itself."""
    status = machine.run(
        "souverix-node", "status", "--json", "--state-dir", "/var/lib/souverix-node"
    )
    (node,) = json.loads(status)
    return str(node["source"])


def processes(machine: Machine) -> list[str]:
    return machine.run("systemctl", "show", "--property=MainPID", "--value", *SERVICES).split()


def ctl(machine: Machine, *arguments: str) -> str:
    return machine.run("souverixctl", "--server", ADDRESS, *arguments)


def change_version(machine: Machine, packages: list[Path]) -> None:
    """Installs another version. The services must run it, with the same settings, identity and data."""
    identity, before, written = source_id(machine), processes(machine), f"before {packages[0].name}"
    settings = machine.run("sh", "-c", "sha256sum /etc/souverix/*.*")
    ctl(machine, "set", "domain", "zone", "--display-name", written)

    install(machine, packages)

    assert not {"0", *before} & {*processes(machine)}, "the services run the installed version"
    assert machine.run("sh", "-c", "sha256sum /etc/souverix/*.*") == settings
    machine.run(
        "souverix-controller", "health", "--config", "/etc/souverix/zone.toml", "--wait", "60"
    )
    wait_until(lambda: is_in_order(machine), "the agent has reached its controller again")
    assert source_id(machine) == identity
    assert "edge-7" in ctl(machine, "get", "nodes")
    assert written in ctl(machine, "get", "domain", "zone", "-o", "json")


def test_packages_are_installed_upgraded_taken_back_and_purged(
    machine: Machine, shared: Path
) -> None:
    older = sorted(shared.glob("old-*.deb"))
    install(machine, older)
    units = machine.run("sh", "-c", "ls /lib/systemd/system/souverix-*.service").split()
    # Debian's etcd is not installed here.
    machine.run("systemd-analyze", "verify", *(unit for unit in units if "etcd" not in unit))
    assert int(machine.run("du", "-sk", "/opt/souverix/node").split()[0]) <= MAX_AGENT_KB
    start_fleet(machine)
    wait_until(lambda: is_in_order(machine), "the agent has reached its controller")

    change_version(machine, [shared / f"{name}.deb" for name in NAMES])
    assert "0.0.1" not in machine.run("dpkg-query", "--show", "souverix*")
    assert machine.call("ls", "/usr/share/doc/souverix-node/removed-later").returncode != 0

    change_version(machine, older)
    assert machine.run("dpkg-query", "--show", *NAMES).count("0.0.1") == len(NAMES)

    machine.run("dpkg", "--purge", *NAMES)
    places = ("/etc", "/opt", "/usr/bin", "/usr/lib/systemd", "/var/lib")
    left = machine.run("find", *places, "-name", "*souverix*")
    assert left.split() == ["/etc/souverix"]
    # Nobody could make these keys again.
    assert machine.run("ls", "/etc/souverix").split() == [
        "genesis.bin", "root.pem", "zone.pem", "zone.toml",
    ]  # fmt: skip


def test_lintian_finds_nothing(shared: Path) -> None:
    # The others are made in the same way, and have so many files that lintian needs minutes.
    packages = [shared / "souverix-node.deb", shared / "souverix-console.deb"]
    ran = subprocess.run(
        ["lintian", "--allow-root", "--fail-on", "error,warning", *packages],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stdout + ran.stderr
