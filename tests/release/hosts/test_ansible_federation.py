"""The Ansible role installs three levels on hosts with systemd and SSH, and adds replicas after a CA rotation."""

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes.machine import Machine
from tests.support.processes.remote_hosts import OPERATOR, built_packages, remote_hosts
from tests.support.small_disk import can_mount
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(1800)

DEPLOY = Path(__file__).parents[3] / "deploy"

ROOT, ROOT_REPLICA = "hq-1.fleet.example", "hq-2.fleet.example"
ZONE, NODE = "zone-a1.fleet.example", "a1-gw-1.fleet.example"
REGION, *REPLICAS = (f"region-a-{number}.fleet.example" for number in (1, 2, 3))
#: Children come first, so that the role must order the joins.
DOMAINS = {
    ZONE: "edge-zone-a1",
    **dict.fromkeys((REGION, *REPLICAS), "region-a"),
    **dict.fromkeys((ROOT, ROOT_REPLICA), "global"),
}

#: The version of Ansible is that of Debian 12, the oldest one that the role supports.
INSTALLED = ("ansible-core", "python3-apt")

#: The hosts cannot reach a mirror, so the role installs etcd from apt's cache.
CACHE_ETCD = "apt-get -qq install --yes --download-only etcd-server"

#: A join token, or a key of the root's offline directory, in plaintext or in base64.
SECRET = re.compile(r"\.[0-9a-f]{64}\.|PRIVATE KEY|AGE-SECRET-KEY|LS0tLS1CRUdJTi|Z2xvYmFsL")

#: Prints a playbook run. Reads run continuously from its first change on, and none may fail.
PLAY_AND_READ = """
PYTHONUNBUFFERED=1 ansible-playbook -i hosts.yml federation.yml {options} > played 2>&1 &
while kill -0 $! 2> /dev/null; do
    if grep -qs ^changed: played; then {read} > /dev/null || touch lost; else sleep 0.2; fi
done
cat played
wait $! && ! [ -e lost ]
"""


class Deployment:
    """An operator's machine with the playbook, and the hosts that it manages."""

    def __init__(self, directory: Path, machines: dict[str, Machine]) -> None:
        self.directory = directory
        self.machines = machines

    def run(self, command: str) -> str:
        """Runs a shell command on the operator's machine, in the playbook's directory."""
        return self.machines[OPERATOR].run("sh", "-c", f"cd {self.directory} || exit; {command}")

    def get(self, command: str) -> Any:
        """Returns the JSON output of a `souverixctl` command."""
        return json.loads(self.run(f"souverixctl --output json {command} 2> /dev/null"))

    def play(self, options: str = "") -> str:
        """Runs the playbook, and checks that it prints no secret."""
        played = self.run(f"ansible-playbook -i hosts.yml federation.yml {options}")
        print(played)  # noqa: T201 shown if the test fails
        assert not SECRET.findall(played)
        return played

    def write_inventory(self, *controllers: str, **variables: str) -> None:
        """Writes an inventory with these controller hosts and the node."""
        variables |= {
            "ansible_user": "root",
            "ansible_python_interpreter": "/usr/bin/python3",
            "souverix_federation_dir": str(DEPLOY / "examples" / "federation"),
            "souverix_trust_domain": "fleet.example",
            "souverix_admin": "alice",
        }
        inventory = {
            "souverix_controllers": {"hosts": {host: {"souverix_domain": DOMAINS[host]} for host in controllers}},
            "souverix_nodes": {"hosts": {NODE: {"souverix_domain": DOMAINS[ZONE]}}},
            "all": {"vars": variables},
        }
        (self.directory / "hosts.yml").write_text(json.dumps(inventory))


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    """Empty hosts, and an operator who has the packages where `make packages` leaves them."""
    if not can_mount(tmp_path):
        pytest.skip("needs the permission to mount")
    clone = tmp_path / OPERATOR
    shutil.copytree(DEPLOY / "ansible", clone / "deploy" / "ansible")
    built = clone / "build" / "packages"
    built.mkdir(parents=True)
    for package in built_packages():
        shutil.copy(package, built)
    addresses = {host: f"192.0.2.{number}" for number, host in enumerate([*DOMAINS, NODE], 1)}
    with remote_hosts(tmp_path, addresses, *INSTALLED, preparation=CACHE_ETCD) as (_, machines):
        machines[OPERATOR].run("sh", "-c", f"dpkg --install {built}/souverixctl_*.deb")
        yield Deployment(clone / "deploy" / "ansible", machines)


def changes(played: str) -> dict[str, set[str]]:
    """The tasks and handlers that have changed something in a run of the playbook, each with its hosts."""
    changed: dict[str, set[str]] = {}
    for task in re.split(r"(?m)^(?:TASK|RUNNING HANDLER) \[(?:souverix : )?", played):
        for host in re.findall(r"(?m)^changed: \[([\w.-]+)", task):
            changed.setdefault(task.partition("]")[0], set()).add(host)
    return changed


def test_three_levels_are_installed_and_a_region_grows_after_a_ca_rotation(deployment: Deployment) -> None:
    run, get, machines = deployment.run, deployment.get, deployment.machines
    deployment.write_inventory(ZONE, REGION, ROOT, ROOT_REPLICA)

    # The first run fails after the parent has admitted the zone, so the second must resume with the same token.
    machines[ZONE].run("systemctl", "mask", "souverix-controller@edge-zone-a1")
    failed = deployment.play("-vvv; test $? = 2")
    assert "is masked" in failed
    machines[ZONE].run("systemctl", "unmask", "souverix-controller@edge-zone-a1")
    resumed = changes(deployment.play("-vvv"))
    assert (resumed["Join as a child"], resumed["Create the token"]) == ({ZONE}, {NODE})

    run("souverixctl command ping a1-gw-1 --wait")
    run(f"souverixctl diff -f {DEPLOY}/examples/federation --prune")
    assert run("stat --format=%a ~/souverix-offline ~/souverix-offline/* | sort -u").split() == ["600", "700"]
    run("souverixctl pki inspect ~/souverix-offline")
    assert "disabled" in machines[ROOT].call("systemctl", "is-enabled", "etcd").stdout
    assert f"{ROOT_REPLICA}:7443" in run("souverixctl config get-contexts")
    assert changes(deployment.play()) == {}

    run("souverixctl pki rotation start region-a")
    run("souverixctl pki rotation switch region-a --wait-timeout 2m")
    run("souverixctl pki rotation finish region-a --wait-timeout 2m")
    deployment.write_inventory(*DOMAINS)
    preview = changes(deployment.play("--check"))
    assert preview["Report the join that check mode skips"] == set().union(*preview.values()) == {*REPLICAS}
    assert changes(deployment.play("-vvv --limit 'region-*'"))["Join as a replica"] == {*REPLICAS}

    servers = ",".join(f"{host}:7443" for host in (REGION, *REPLICAS))
    run(f"souverixctl config set-context region-a --server {servers} --domain region-a --tls ~/.config/souverix/global")
    wait_until(lambda: get("--context region-a get replicas").get("faultTolerance") == 1, "three voting replicas")
    tokens = get("--context region-a get tokens --domain region-a")["tokens"]
    states = [token["state"] for token in tokens if token["spec"]["kind"] == "ENROLLMENT_KIND_REPLICA"]
    assert states == ["JOIN_TOKEN_STATE_REVOKED"] * 2
    for host in (*DOMAINS, NODE):
        assert machines[host].run("ls", "--almost-all", "/var/lib/souverix-install") == ""
        assert not SECRET.findall(machines[host].run("journalctl"))

    # The region's replicas restart, but never all at once. They need no root for that.
    for host in (ROOT, ROOT_REPLICA):
        machines[host].run("systemctl", "stop", "souverix-controller@global")
    deployment.write_inventory(*DOMAINS, souverix_controller_settings="[history]\nstate_days = 99")
    played = run(PLAY_AND_READ.format(options="--limit 'region-*'", read="souverixctl --context region-a get nodes"))
    assert changes(played) == {
        "Configure the controller": {REGION, *REPLICAS},
        "Restart the controller": {REGION, *REPLICAS},
    }

    # An empty root host must not start a second federation.
    machines[ROOT].run("mv", "/etc/souverix/global.toml", "/var/lib/souverix/global", "/root")
    assert changes(deployment.play(f"--limit {ROOT}; test $? = 2")) == {}
