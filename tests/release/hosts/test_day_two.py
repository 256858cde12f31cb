"""Runs the documented procedures verbatim, under write load, on hosts with systemd and the packages.

The tests share the hosts and build on each other. After one test fails, the remaining tests fail immediately.
"""

# ruff: noqa: T201 pytest shows what a failed test has printed
import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes.machine import Machine, Network
from tests.support.processes.operator_shell import OperatorShell
from tests.support.processes.remote_hosts import OPERATOR, built_packages, remote_hosts
from tests.support.small_disk import can_mount
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(900)

REPLICAS = ("zone-1", "zone-1b", "zone-1c")
HOSTS = ("hq", *REPLICAS, "region-a", "region-b", "zone-2", "edge-7", "edge-8")
ADDRESSES = {host: f"192.0.2.{number}" for number, host in enumerate(HOSTS, 1)}

#: What the pages install from Debian, on hosts that reach no mirror. The image has no policy against starting services.
PREPARATION = """
rm -f /usr/sbin/policy-rc.d
apt-get -qq install --yes --download-only etcd-server
"""

#: Creates a node in each domain of the file `domains`, again and again, and lists those that were acknowledged.
#: It calls the installed souverixctl within one process, because a start costs many times more than a write.
WRITE = """
/opt/souverix/ctl/bin/python -u - > writes.log 2>&1 <<'EOT' &
import itertools, pathlib, time
from souverix.cli.invocation import run

nodes = (f"write-{count}" for count in itertools.count(1))
with open("acknowledged", "a", buffering=1) as acknowledged:
    while True:
        for domain, node in zip(pathlib.Path("domains").read_text().split(), nodes):
            if run(["create", "node", node, "--domain", domain]) == 0:
                acknowledged.write(f"{node} {domain}\\n")
        time.sleep(2)
EOT
"""

#: Fakes a service's clock according to /etc/clock: "@" and a date, or "+0" for the real time.
FALSE_CLOCK = """
[Service]
Environment=LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1
Environment=FAKETIME_TIMESTAMP_FILE=/etc/clock FAKETIME_CACHE_DURATION=1 FAKETIME_DONT_FAKE_MONOTONIC=1
"""

WAIT_S = 180.0


class Fleet:
    """The hosts by their short names, and the operator's shell."""

    def __init__(self, network: Network, machines: dict[str, Machine], shell: OperatorShell, directory: Path) -> None:
        self.network = network
        self.hosts = {name.partition(".")[0]: machine for name, machine in machines.items()}
        self.run, self.run_guide = shell.run, shell.run_guide
        self._directory = directory

    def write_in(self, *domains: str) -> None:
        """Directs the writes to these domains, and waits until each has acknowledged one."""
        (self._directory / "domains").write_text(" ".join(domains))
        earlier = self.acknowledged()
        wait_until(
            lambda: {d for node, d in self.acknowledged().items() if node not in earlier} >= set(domains),
            f"a write in each of {domains}",
            timeout_s=WAIT_S,
        )

    def acknowledged(self) -> dict[str, str]:
        """The nodes that were created, with their domains."""
        path = self._directory / "acknowledged"
        lines = path.read_text().splitlines() if path.exists() else []
        return dict(line.split() for line in lines)

    def read(self, command: str) -> str:
        """Returns what a command of souverixctl prints; empty if it fails."""
        done = self.hosts[OPERATOR].call("sh", "-c", f"souverixctl {command} 2> /dev/null")
        return "" if done.returncode else done.stdout

    def wait_for_nodes(self, *live: str) -> None:
        """Waits until the root has every acknowledged write, and until some nodes answer a command."""
        written = {f"nodes/{node}" for node in self.acknowledged()}
        wait_until(
            lambda: written <= set(self.read("get nodes --limit 0 -o name").split()),
            "all acknowledged writes at the root",
            timeout_s=WAIT_S,
        )
        if live:
            self.run(f"souverixctl command ping {' '.join(live)} --ttl {WAIT_S:g}s --wait")

    def wait_until_quiet(self) -> None:
        """Waits until nothing needs attention, and checks that no service has failed."""
        answer: dict[str, object] = {}

        def is_quiet() -> bool:
            answer.clear()
            answer.update(json.loads(self.read("get attention -o json") or "{}"))
            return bool(answer.get("complete")) and not answer.get("items")

        try:
            wait_until(is_quiet, "nothing needs attention", timeout_s=WAIT_S)
        finally:
            print(answer)
        for host in self.hosts.values():
            assert not host.is_on or not host.run("systemctl", "--failed", "--no-legend")

    def journals(self) -> str:
        """The last lines that our services have logged on each host."""
        command = ("journalctl", "--unit=souverix*", "--lines=40", "--output=cat", "--no-pager")
        hosts = ((name, host) for name, host in self.hosts.items() if host.is_on)
        return "".join(f"== {name}\n{host.call(*command).stdout}" for name, host in hosts)


@pytest.fixture(scope="module")
def shared_fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """An operator with the packages, and hosts on which nothing of ours is installed."""
    directory = tmp_path_factory.mktemp("hosts")
    if not can_mount(directory):
        pytest.skip("needs the permission to mount")
    (directory / OPERATOR).mkdir()
    for package in built_packages():
        shutil.copy(package, directory / OPERATOR)
    named = {f"{host}.fleet.example": address for host, address in ADDRESSES.items()}
    with (
        remote_hosts(directory, named, "libfaketime", preparation=PREPARATION) as (net, machines),
        OperatorShell(machines[OPERATOR], directory / OPERATOR) as shell,
    ):
        yield Fleet(net, machines, shell, directory / OPERATOR)


@pytest.fixture
def fleet(shared_fleet: Fleet) -> Iterator[Fleet]:
    """The hosts as the last test has left them. If a test fails, its output has their journals."""
    shared_fleet.run(":")
    yield shared_fleet
    print(shared_fleet.journals())


def test_fleet_is_deployed_on_empty_hosts(fleet: Fleet) -> None:
    printed = fleet.run_guide("deploy/controllers.md#set-up-a-federation")
    assert re.search(r"^edge-7 .* LIVE ", printed, re.MULTILINE)
    assert "user:bob has operator in zone-1" in printed, "Bob was refused"
    assert printed.count("can be restored") == 2
    for host in ("hq", "zone-1"):
        backups = f"ssh root@{host}.fleet.example ls /var/backups/souverix"
        fleet.run(f"until {backups} | grep --quiet 'age$'; do sleep 1; done")
    fleet.run(f"touch domains; {WRITE}")
    fleet.write_in("global", "zone-1")
    fleet.wait_for_nodes("edge-7")


def test_controllers_join_a_running_parent(fleet: Fleet) -> None:
    process = ("systemctl", "show", "--property=MainPID", "souverix-controller@global")
    before = fleet.hosts["hq"].run(*process)
    fleet.run_guide("deploy/controllers.md#add-regions-and-zones")
    assert fleet.hosts["hq"].run(*process) == before
    fleet.write_in("global", "zone-1", "zone-2")
    fleet.wait_for_nodes("edge-7", "edge-8")
    fleet.wait_until_quiet()


def test_a_zone_grows_to_three_replicas_and_fails_over(fleet: Fleet) -> None:
    settings = fleet.hosts["edge-7"].run("cat", "/etc/souverix/node.toml")
    fleet.run_guide("deploy/high-availability.md")
    # The only host that the node's settings name is gone.
    fleet.hosts["zone-1"].power_off()
    fleet.write_in("global", "zone-1", "zone-2")
    fleet.wait_for_nodes("edge-7")
    assert fleet.hosts["edge-7"].run("cat", "/etc/souverix/node.toml") == settings
    fleet.hosts["zone-1"].power_on()
    fleet.wait_until_quiet()


def test_autonomy_sync_mode_and_conflict_strategy_can_be_changed(fleet: Fleet) -> None:
    fleet.run_guide("operate/domains.md#configure-autonomy-and-sync")
    fleet.write_in("global", "zone-1", "zone-2")
    fleet.wait_for_nodes("edge-7")


def test_the_signing_key_of_three_replicas_is_replaced(fleet: Fleet) -> None:
    fleet.run_guide("security/signing-keys.md#change-a-signing-key")
    fleet.write_in("global", "zone-1", "zone-2")
    fleet.wait_for_nodes("edge-7")


def test_domain_and_root_cas_are_rotated_while_a_node_is_offline(fleet: Fleet) -> None:
    roots = "ssh root@edge-8.fleet.example cat /var/lib/souverix-node/tls/roots.pem"
    earlier_root = fleet.run(roots)
    fleet.hosts["edge-7"].power_off()
    fleet.run_guide("security/certificates.md#rotate-a-ca")
    fleet.run_guide("security/certificates.md#rotate-the-root-ca")
    fleet.run(f'until [[ "$({roots})" != *"{earlier_root.strip()}"* ]]; do sleep 1; done')
    fleet.hosts["edge-7"].power_on()
    fleet.write_in("global", "zone-1", "zone-2")
    fleet.wait_for_nodes("edge-7", "edge-8")
    fleet.wait_until_quiet()


def test_site_moves_to_another_region(fleet: Fleet) -> None:
    # The root rotation has restarted all links, so downstream link states are unknown for a few seconds.
    dry_run = "federation move zone-2 --new-parent region-b --as zone-2b --dry-run"
    wait_until(lambda: fleet.read(dry_run), "the zone is in sync", timeout_s=WAIT_S)
    fleet.run_guide("operate/domains.md#move-a-site")
    fleet.write_in("global", "zone-1", "zone-2b")
    fleet.wait_for_nodes("edge-8")
    moved = set(fleet.read("get nodes --domain zone-2b --limit 0 -o name").split())
    written = {f"nodes/{node}" for node, at in fleet.acknowledged().items() if at == "zone-2"}
    assert {"nodes/edge-8", *written} <= moved
    fleet.wait_until_quiet()


def test_hosts_boot_without_an_address_and_with_a_wrong_clock(fleet: Fleet) -> None:
    services = {"hq": "souverix-controller@global", "edge-8": "souverix-node"}
    for name, service in services.items():
        host = fleet.hosts[name]
        host.write(f"/etc/systemd/system/{service}.service.d/clock.conf", FALSE_CLOCK)
        host.write("/etc/clock", "@2000-01-01 00:00:00")
        host.power_off()
        fleet.network.take(ADDRESSES[name])
        host.power_on()
    hq = fleet.hosts["hq"]
    wait_until(
        lambda: "check for clock skew" in hq.run("journalctl", f"--unit={services['hq']}"),
        "the controller has tried to start",
        timeout_s=WAIT_S,
    )
    for name in services:
        fleet.network.give(ADDRESSES[name])
        fleet.hosts[name].write("/etc/clock", "+0")
    fleet.write_in("global", "zone-1", "zone-2b")
    fleet.wait_for_nodes("edge-7", "edge-8")
    fleet.wait_until_quiet()


def test_a_closed_site_is_retired(fleet: Fleet) -> None:
    fleet.write_in("global", "zone-1")
    fleet.wait_for_nodes()
    for name in ("zone-2", "edge-8"):
        fleet.hosts[name].power_off()
    fleet.run_guide("operate/domains.md#retire-a-domain")
    fleet.write_in("global", "zone-1")
    written = fleet.acknowledged()
    kept = {node for node, at in written.items() if at in ("global", "zone-1")}

    def list_with_kept() -> set[str]:
        names = fleet.run("souverixctl get nodes --current --limit 0 -o name").split()
        nodes = {name.removeprefix("nodes/") for name in names}
        return nodes if {"edge-7", *kept} <= nodes else set()

    listed = wait_until(list_with_kept, "the writes of the other domains at the root", WAIT_S)
    assert listed.isdisjoint({"edge-8", *(written.keys() - kept)})
    fleet.wait_until_quiet()


def test_doctor_and_the_support_bundle_work_with_the_services(fleet: Fleet) -> None:
    fleet.run("souverixctl doctor")
    zone, node = fleet.hosts["zone-1b"], fleet.hosts["edge-7"]
    settings = ("--config", "/etc/souverix/zone-1.toml")
    assert "loaded as user souverix" in zone.run("souverix-controller", "doctor", *settings)
    node.run("souverix-node", "doctor")
    node.run("souverix-node", "status", "--check")
    node.run("ip", "route", "add", "blackhole", "192.0.2.0/25")
    wait_until(lambda: node.call("souverix-node", "status", "--check").returncode, "the cut shows")
    assert re.search(r"FAILED +route ", node.call("souverix-node", "doctor").stdout, re.IGNORECASE)
    node.run("souverix-node", "support-bundle", "--out", "/root/bundle.tar.gz")
    bundle = node.run("tar", "--extract", "--to-stdout", "--file", "/root/bundle.tar.gz")
    assert "agent_started" in bundle
    assert "PRIVATE KEY" not in bundle
