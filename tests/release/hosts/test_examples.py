"""Runs the Redis, nginx and Kamailio example READMEs on hosts with the shipped systemd units."""

# ruff: noqa: T201 pytest shows what a failed test has printed
import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.processes.machine import Machine
from tests.support.processes.operator_shell import OperatorShell, read_shell_blocks
from tests.support.processes.remote_hosts import OPERATOR, remote_hosts
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(900)

DEPLOY = Path(__file__).parents[3] / "deploy"
SITES = {f"edge-{number}": ("lyon", "oslo")[number % 2] for number in range(1, 7)}
MEMORY_BYTES = {"lyon": 64 << 20, "oslo": 128 << 20}

#: For each example: packing, declaring and removing.
STEPS = {name: read_shell_blocks(f"../deploy/examples/{name}/README.md") for name in ("redis", "nginx")}

#: Installs this tree in place of the packages. The tree and its Python may be in /tmp or in a home directory.
INSTALL = f"""
ln -s {sys.prefix}/bin/souverix* /usr/bin/
mkdir -p /opt/souverix /etc/systemd/system/souverix-node.service.d
ln -s {sys.prefix} /opt/souverix/node
cp {DEPLOY}/systemd/souverix-node.service {DEPLOY}/systemd/souverix-updates.service /etc/systemd/system
printf '[Service]\\nProtectHome=no\\nPrivateTmp=no\\n' > /etc/systemd/system/souverix-node.service.d/tree.conf
cp -r {DEPLOY}/examples /examples
"""

START = f"""
souverix-controller init zone-1 --trust-domain fleet.example --host {OPERATOR} --admin alice \
    --log sqlite --config-dir etc > token
systemd-run --same-dir souverix-controller run --config etc/zone-1.toml
until souverixctl auth join --from-file token; do sleep 1; done
"""

ALLOW_SCRIPTS = """
printf '\\n[scripts]\\nallow_releases = true\\n' >> /etc/souverix/node.toml
systemctl restart souverix-node
"""

Hosts = dict[str, Machine]


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    # Only the image build can reach a package mirror.
    packing = "".join(f"cd /examples/{name}\n{steps[0]}" for name, steps in STEPS.items())
    addresses = {node: f"192.0.2.{number}" for number, node in enumerate(SITES, 1)}
    with remote_hosts(tmp_path, addresses, "curl", preparation=INSTALL + packing) as (_, machines):
        yield machines
        print(machines["edge-1"].run("journalctl", "--lines=60", "--output=cat", "--no-pager"))


def join(shell: OperatorShell, node: str) -> None:
    shell.run(f"""
souverixctl create token zone-1 --node {node} --out {node}.token
ssh {node} souverix-node join --allow-updater systemd --token-file - < {node}.token
""")


def page(host: Machine, name: str) -> str:
    return host.call("curl", "-s", "--noproxy", "*", "-H", f"Host: {name}", "localhost:8080").stdout


def redis(host: Machine, commands: str) -> str:
    script = 'exec 3<> /dev/tcp/127.0.0.1/6379 && printf "$0\\nQUIT\\n" >&3 && cat <&3'
    return host.call("bash", "-c", script, commands).stdout


def test_redis_and_nginx_reach_five_nodes_and_one_that_joins_later(hosts: Hosts, tmp_path: Path) -> None:
    def play(step: int) -> None:
        for name, steps in STEPS.items():
            shell.run(f"cd /examples/{name}\n{steps[step]}")

    def await_all(holds: Callable[[str], bool], what: str, *nodes: str) -> None:
        wait_until(lambda: all(map(holds, nodes)), what, timeout_s=120)

    def shows(text: str) -> Callable[[str], bool]:
        return lambda node: text in hosts[OPERATOR].run("souverixctl", "describe", "node", node, "-o", "json")

    def serves(node: str) -> bool:
        limit = redis(hosts[node], "AUTH change-me\nCONFIG GET maxmemory")
        pages = [page(hosts[node], f"{name}.example") for name in ("shop", "docs")]
        return str(MEMORY_BYTES[SITES[node]]) in limit and pages == ["the shop", "the docs"]

    def is_cleared(node: str) -> bool:
        return hosts[node].call("sh", "-c", "echo /srv/souverix/*/*").stdout == "/srv/souverix/redis/data\n"

    with OperatorShell(hosts[OPERATOR], tmp_path / OPERATOR) as shell:
        shell.run(START)
        *first, late = SITES
        for node in first:
            join(shell, node)
            shell.run(f"souverixctl label node {node} site={SITES[node]}")
        play(1)
        await_all(serves, "both on five nodes", *first)

        join(shell, late)
        await_all(shows("UPDATE_STATE_FAILED"), "no Redis without a site", late)
        shell.run(f"souverixctl label node {late} site={SITES[late]}")
        await_all(serves, "both on the late node", late)
        await_all(shows("DRIFT_STATE_IN_SPEC"), "no drift", late)
        assert "NOAUTH" in redis(hosts[late], "PING")

        one, main_process = hosts[first[0]], ("systemctl", "show", "--property=MainPID", "example-nginx")
        before = one.run(*main_process)
        shell.run("sed -i s/8080/99999/ nginx.yaml; souverixctl apply -f nginx.yaml --yes")
        await_all(shows("invalid port"), "what nginx says", first[0])
        assert serves(first[0])
        shell.run("sed -i 's/99999/8080/; s/the shop/closed/' nginx.yaml; souverixctl apply -f nginx.yaml --yes")
        wait_until(lambda: page(one, "shop.example") == "closed", "the changed host")
        assert one.run(*main_process) == before

        shell.run("cd ../redis; sed -i s/128mb/lots/ redis.yaml; souverixctl apply -f redis.yaml --yes")
        await_all(shows("must be a memory value"), "what Redis says", first[0])
        assert "NOAUTH" in redis(one, "PING")

        play(2)
        await_all(is_cleared, "only the data of Redis", *SITES)
        assert "refused" in redis(one, "PING")
        assert not page(one, "shop.example")
        assert one.run("ls", "/srv/souverix/redis/data")


def test_kamailio_registers_a_subscriber_and_recovers_from_a_bad_listen_address(tmp_path: Path) -> None:
    """With Debian's Kamailio 5.6.3, `kamailio -c` accepts an address that the host lacks, and the daemon then exits."""
    pack, deploy, run_scripts, misconfigure, undo, remove = read_shell_blocks("../deploy/examples/kamailio/README.md")
    node, address, password = "edge-7", "192.0.2.7", 'pa$word"1'
    machines: Hosts

    def register(password: str = password) -> str:
        """Returns the SIP exchange, or an empty string if the registration fails."""
        result = machines[OPERATOR].call(
            *("timeout", "5", "sipsak", "-vvv", "--usrloc-mode", "--expires", "9999"),
            *("--sip-uri", f"sip:alice@{address}", "--auth-username", "alice", "--password", password),
        )
        return "" if result.returncode else result.stdout

    def await_status(text: str) -> None:
        describe = ("souverixctl", "describe", "node", node, "-o", "json")
        wait_until(lambda: text in machines[OPERATOR].run(*describe), text, timeout_s=120)

    preparation = f"{INSTALL}cd /examples/kamailio\n{pack}"
    with (
        remote_hosts(tmp_path, {node: address}, "sipsak", preparation=preparation) as (_, machines),
        OperatorShell(machines[OPERATOR], tmp_path / OPERATOR) as shell,
    ):
        shell.run(START)
        join(shell, node)
        machines[node].run("sh", "-c", ALLOW_SCRIPTS)
        shell.run(f"cd /examples/kamailio; sed -i 's/change-me/{password}/' kamailio.yaml")
        shell.run(deploy)
        await_status("UPDATE_STATE_SUCCEEDED")
        exchange = register()
        assert f"Server: {node}.zone-1" in exchange
        assert ";expires=600" in exchange
        assert not register("wrong")
        assert f"Server: {node}.zone-1" in shell.run(f"souverixctl get files {node}")

        output = shell.run(run_scripts)
        assert "alice sip:alice@" in output
        assert "removed all contacts of alice" in output
        registrations = f"souverixctl command run-script {node} --script kamailio/registrations --wait"
        assert "sip:alice@" not in shell.run(registrations)
        assert "AOR not found" in shell.run(f"! {registrations} --param subscriber=--help")

        machines[node].run("systemctl", "stop", "example-kamailio")
        shell.run(f"souverixctl command apply-desired {node} --wait")
        assert register()

        shell.run(misconfigure)
        await_status("UPDATE_STATE_ROLLED_BACK")
        assert register()
        journal = machines[node].run("journalctl", "--unit=example-kamailio")
        assert "Cannot assign requested address" in journal
        shell.run(undo)
        await_status("DRIFT_STATE_IN_SPEC")

        shell.run(remove)
        wait_until(lambda: not register(), "Kamailio has stopped", timeout_s=120)


#: Sends OPTIONS to all servers at the same time, and logs the time of each round and the number of answers. The example
#: answers with 405, for which sipsak exits with 1.
SIP_CLIENT = """
ping() {
    timeout 2 sipsak --sip-uri "sip:$1" > /dev/null 2>&1
    [ $? = 1 ] && echo answered
}
while sleep 0.1; do
    echo "$(date +%T) $(for address in "$@"; do ping "$address" & done | wc -l)" >> /run/sip-rounds
done
"""


def test_a_kamailio_pair_stays_in_service_during_overlapping_changes(tmp_path: Path) -> None:
    """A new configuration, a restart job and a release that cannot start are all submitted at the same time."""
    pack, deploy, *_ = read_shell_blocks("../deploy/examples/kamailio/README.md")
    pair = {"oslo-a": "192.0.2.7", "oslo-b": "192.0.2.8"}
    machines: Hosts

    def ctl(*arguments: str) -> str:
        return machines[OPERATOR].call("souverixctl", *arguments).stdout

    def serves(expires_s: int) -> bool:
        """Returns whether both servers register a subscriber for the given time."""
        sipsak = "timeout 5 sipsak -vvv --usrloc-mode --expires 9999 --auth-username alice --password change-me"
        results = (
            machines[OPERATOR].call(*sipsak.split(), "--sip-uri", f"sip:alice@{address}") for address in pair.values()
        )
        return all(f";expires={expires_s}" in result.stdout for result in results)

    preparation = f"{INSTALL}cd /examples/kamailio\n{pack}"
    with (
        remote_hosts(tmp_path, pair, "sipsak", preparation=preparation) as (_, machines),
        OperatorShell(machines[OPERATOR], tmp_path / OPERATOR) as shell,
    ):
        shell.run(START)
        for node in pair:
            join(shell, node)
        shell.run(f"cd /examples/kamailio\n{deploy}")
        # Members that are still verifying their installation count as unavailable, and so are free to change.
        wait_until(
            lambda: all("UPDATE_STATE_SUCCEEDED" in ctl("describe", "node", node, "-o", "json") for node in pair),
            "both servers are installed",
            timeout_s=180,
        )
        assert serves(600)
        shell.run("""
souverixctl label node oslo-a pair=oslo
souverixctl label node oslo-b pair=oslo
souverixctl set domain zone-1 --redundancy-label pair
sed -i 's/^listen=.*/listen=udp:203.0.113.1:5060/' release/kamailio.cfg.j2
tar --create --file bad.tar --directory release .
souverixctl create artifact zone-1/kamailio-2 --kind files --component kamailio --component-version 2.0 \\
    --payload bad.tar
""")
        operator = machines[OPERATOR]
        operator.write("/run/sip-client", SIP_CLIENT)
        operator.run("systemd-run", "--unit=sip-client", "sh", "/run/sip-client", *pair.values())

        shell.run("""
souverixctl create policy zone-1/expiry --priority 1 --config kamailio:max_expires_s=300 --yes
souverixctl create job zone-1/restart --action 'restart kamailio' --soak-time 5s --yes
souverixctl set policy zone-1/kamailio --version kamailio=2.0 --soak-time 5s --on-failure abort --yes
""")
        wait_until(
            lambda: "ABORTED" in ctl("get", "rollout", "zone-1/kamailio"), "the bad release is aborted", timeout_s=400
        )
        wait_until(
            lambda: "COMPLETED" in ctl("get", "job", "zone-1/restart"),
            "the job has restarted both servers",
            timeout_s=300,
        )
        wait_until(lambda: serves(300), "both servers have the new configuration", timeout_s=300)

        job = json.loads(ctl("get", "job", "zone-1/restart", "-o", "json"))
        assert job["job"]["rollout"]["waves"][0]["succeeded"] == len(pair)
        on_old_release = ctl("get", "nodes", "--filter", "version.kamailio = 1.0")
        assert all(node in on_old_release for node in pair)
        journals = [machines[node].run("journalctl", "--unit=example-kamailio") for node in pair]
        rounds = operator.run("cat", "/run/sip-rounds")
        print(*journals, rounds, sep="\n")
        assert any("Cannot assign requested address" in journal for journal in journals)
        # The client has noticed that single servers were down, but never both.
        assert {line.split()[1] for line in rounds.splitlines()} == {"1", "2"}
