"""The Ansible role deploys a region on hosts with systemd and SSH, then scales it to three controllers."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes.machine import Machine
from tests.support.processes.remote_hosts import OPERATOR, built_packages, remote_hosts
from tests.support.small_disk import can_mount
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(1800)

PLAYBOOK = Path(__file__).parents[3] / "deploy" / "ansible"

CONTROLLERS = {"control-1": "192.0.2.1", "control-2": "192.0.2.2", "control-3": "192.0.2.3"}
NODES = {"edge-1": "192.0.2.11"}

#: Ansible, and what it installs on hosts that reach a mirror. The version is that of Debian 12, the oldest one that the
#: role supports.
INSTALLED = ("ansible-core", "etcd-client", "etcd-server", "openssl", "python3-apt")

#: Gathers the facts of each host once, instead of in all four runs.
CACHE_FACTS = "export ANSIBLE_GATHERING=smart ANSIBLE_CACHE_PLUGIN=jsonfile ANSIBLE_CACHE_PLUGIN_CONNECTION=/tmp/facts"

#: Prints a playbook run. Reads run continuously from its first change on, and none may fail.
PLAY_AND_READ = """
PYTHONUNBUFFERED=1 ansible-playbook -i hosts.yml region.yml > played 2>&1 &
while kill -0 $! 2> /dev/null; do
    if grep -qs ^changed: played; then {read} > /dev/null || touch lost; else sleep 0.2; fi
done
cat played
wait $! && ! [ -e lost ]
"""


@pytest.fixture
def operator(tmp_path: Path) -> Iterator[Machine]:
    """An operator's machine with the playbook, and with the packages where `make packages` leaves them."""
    if not can_mount(tmp_path):
        pytest.skip("needs the permission to mount")
    clone = tmp_path / "operator"
    shutil.copytree(PLAYBOOK, clone / "deploy" / "ansible")
    built = clone / "build" / "packages"
    built.mkdir(parents=True)
    for package in built_packages():
        shutil.copy(package, built)
    with remote_hosts(tmp_path, CONTROLLERS | NODES, *INSTALLED) as (_, machines):
        operator = machines[OPERATOR]
        operator.run("sh", "-c", f"dpkg --install {built}/souverixctl_*.deb {built}/souverix-controller_*.deb")
        yield operator


def inventory(controllers: dict[str, str] = CONTROLLERS) -> str:
    groups = {
        name: {"hosts": {host: {"ansible_host": address} for host, address in hosts.items()}}
        for name, hosts in (("souverix_controllers", controllers), ("souverix_nodes", NODES))
    }
    # The network has no default route, by which Ansible finds the address of a host.
    variables = {"ansible_user": "root", "souverix_address": "{{ ansible_host }}"}
    return json.dumps({**groups, "all": {"vars": variables}})


def changes(played: str) -> dict[str, set[str]]:
    """The tasks and handlers that have changed something in a run of the playbook, each with its hosts."""
    changed: dict[str, set[str]] = {}
    for task in re.split(r"(?m)^(?:TASK|RUNNING HANDLER) \[(?:souverix : )?", played):
        for host in re.findall(r"(?m)^changed: \[([\w-]+)", task):
            changed.setdefault(task.partition("]")[0], set()).add(host)
    return changed


def test_region_is_deployed_on_empty_hosts_and_scaled_up(operator: Machine, tmp_path: Path) -> None:
    directory = tmp_path / "operator" / "deploy" / "ansible"
    (directory / "hosts.yml").write_text(inventory())

    def run(command: str) -> str:
        return operator.run("sh", "-c", f"cd {directory} || exit; {CACHE_FACTS}; {command}")

    first = CONTROLLERS["control-1"]
    (directory / "one.yml").write_text(inventory({"control-1": first}))
    run("ansible-playbook -i one.yml region.yml")
    run("souverixctl pki issue user admin --ca-dir fleet/region-a/ca --out admin")
    run(f"souverixctl --tls admin --server {first}:7443 create policy region-a/before --version app=1")

    grown = changes(run("ansible-playbook -i hosts.yml region.yml"))
    assert grown["Join the cluster"] == {"control-2", "control-3"}
    etcdctl = "etcdctl --cacert fleet/etcd/ca.pem --cert fleet/etcd/control-1.pem --key fleet/etcd/control-1.key"
    members = json.loads(run(f"{etcdctl} --endpoints {first}:2379 member list --write-out json"))["members"]
    assert {member["name"] for member in members if not member.get("isLearner")} == {*CONTROLLERS}
    for address in CONTROLLERS.values():
        assert "before" in run(f"souverixctl --tls admin --server {address}:7443 get policies")
    servers = ",".join(f"{address}:7443" for address in CONTROLLERS.values())
    read = f"souverixctl --tls admin --server {servers} get nodes"
    live = re.compile(r"^(\S+) .* LIVE ", re.MULTILINE)
    wait_until(lambda: live.findall(run(read)) == [*NODES], "all nodes are live")

    assert "Restart=on-failure" in run(f"ssh {first} systemctl show --property=Restart etcd")

    # All controllers restart, but never all at once. Nothing else changes.
    run("printf '[history]\nstate_days = 100\n' >> fleet/region-a/region-a.toml")
    assert changes(run(PLAY_AND_READ.format(read=read))) == {
        "Configure the controller": {*CONTROLLERS},
        "Restart the controller": {*CONTROLLERS},
    }
    for address in CONTROLLERS.values():
        assert "100" in run(f"ssh {address} cat /etc/souverix/region-a.toml")

    run("sed -i '/^kind = /s/etcd/sqlite/' fleet/region-a/region-a.toml")
    assert "The role supports only etcd" in run("! ansible-playbook -i hosts.yml region.yml")
