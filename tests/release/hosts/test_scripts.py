"""Scripts from a signed release run on a node with the real package, under systemd."""

# ruff: noqa: T201 pytest shows what a failed test has printed
import json
import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support.builders.scripts import write_script
from tests.support.processes.machine import Machine
from tests.support.processes.operator_shell import OperatorShell, read_shell_blocks
from tests.support.processes.remote_hosts import BUILT, OPERATOR, built_packages, remote_hosts
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(900)

EXAMPLE = Path(__file__).parents[3] / "deploy" / "examples" / "diagnostics"
NODE, ADDRESS = "edge-7", "192.0.2.7"

START = f"""
export PATH=$PATH:{sys.prefix}/bin
souverix-controller init zone-1 --trust-domain fleet.example --host {OPERATOR} --admin alice \
    --log sqlite --config-dir etc > token
systemd-run --same-dir {sys.prefix}/bin/souverix-controller run --config etc/zone-1.toml
until souverixctl auth join --from-file token; do sleep 1; done
souverixctl create token zone-1 --node {NODE} --out node.token
ssh {NODE} souverix-node join --allow-updater files --token-file - < node.token
cd diagnostics
"""

#: Runs until it is stopped, with a child that leaves its session. Like many scripts, it fails on SIGTERM.
HANG = "trap 'exit 1' TERM; echo hanging; setsid -f sleep 4711; sleep 4711 & wait"


@dataclass
class Site:
    """A controller, and a node that has installed the example's release with a few more scripts."""

    operator: Machine
    node: Machine

    def ctl(self, *arguments: str) -> str:
        return self.operator.run(f"{sys.prefix}/bin/souverixctl", *arguments)

    def issue(self, script: str, *options: str) -> str:
        output = self.ctl("command", "run-script", NODE, "--script", script, *options, "-o", "json")
        response, _ = json.JSONDecoder().raw_decode(output)  # A hint on standard error follows.
        return str(response["command"]["name"].removeprefix("commands/"))

    def await_result(self, command: str) -> dict[str, Any]:
        def read() -> dict[str, Any]:
            [delivery] = json.loads(self.ctl("describe", "command", command, "-o", "json"))["deliveries"]
            return dict(delivery)

        unfinished = ("DELIVERY_STATE_PENDING", "DELIVERY_STATE_DISPATCHED")
        wait_until(lambda: read()["state"] not in unfinished, "the command has finished", timeout_s=120)
        return read()

    def run(self, script: str, *options: str) -> dict[str, Any]:
        return self.await_result(self.issue(script, *options))

    def list_sleepers(self) -> list[str]:
        return self.node.call("pgrep", "--full", "^sleep 4711").stdout.split()

    def start_hanging(self, script: str, *options: str) -> str:
        command = self.issue(script, *options)
        wait_until(lambda: len(self.list_sleepers()) == 2, "the script and its daemon run", timeout_s=120)
        return command

    def configure(self, expression: str) -> None:
        self.node.run("sed", "--in-place", expression, "/etc/souverix/node.toml")
        self.node.run("systemctl", "restart", "souverix-node")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    built_packages()
    directory = tmp_path_factory.mktemp("scripts")
    generate_key, allow, deploy, *_ = read_shell_blocks("../deploy/examples/diagnostics/README.md")
    with (
        remote_hosts(directory, {NODE: ADDRESS}, "iproute2", "procps") as (_, machines),
        OperatorShell(machines[OPERATOR], directory / OPERATOR) as shell,
    ):
        scripts = shutil.copytree(EXAMPLE, directory / OPERATOR / "diagnostics") / "release" / "scripts"
        write_script(scripts, "set-motd", 'printf %s "$SOUVERIX_PARAM_TEXT" > /etc/motd', parameters={"text": {}})
        write_script(scripts, "hang", HANG)
        site = Site(machines[OPERATOR], machines[NODE])
        site.node.run("sh", "-c", f"dpkg --install {BUILT}/souverix-node_*_$(dpkg --print-architecture).deb")
        shell.run(f"{START}{generate_key}\nssh {NODE} 'cat > /root/node.pins.toml' < node.pins.toml")
        site.node.run("sh", "-ec", f"cd /root\n{allow}")
        assert "\nVERIFIED" in shell.run(deploy)
        try:
            wait_until(
                lambda: "diagnostics/interfaces" in site.ctl("describe", "node", NODE),
                "the node lists the release's scripts",
                timeout_s=120,
            )
            yield site
        finally:
            print(site.node.run("journalctl", "--lines=100", "--output=cat", "--no-pager"))


def test_a_script_lists_network_interfaces(site: Site) -> None:
    _, _, _, verify, _ = read_shell_blocks("../deploy/examples/diagnostics/README.md")
    assert "127.0.0.1/8" in site.operator.run("sh", "-c", f"PATH={sys.prefix}/bin; {verify}")
    result = site.run("diagnostics/interfaces", "--read-only")["scriptResult"]
    addresses = {interface["ifname"]: interface["addr_info"][0]["local"] for interface in result["json"]}
    assert addresses == {"lo": "127.0.0.1", "eth0": ADDRESS}


@pytest.mark.parametrize("text", ["--help", "-n a\nb\n", "$(touch /etc/ran); `touch /etc/ran` | 'é' \"*\" \\ ${PATH}"])
def test_a_script_changes_a_file_and_receives_hostile_parameters_unchanged(site: Site, text: str) -> None:
    assert site.run("diagnostics/set-motd", f"--param=text={text}")["state"] == "DELIVERY_STATE_SUCCEEDED"
    assert site.node.run("cat", "/etc/motd") == text
    assert site.node.call("test", "-e", "/etc/ran").returncode == 1


@pytest.mark.parametrize("options", [("--param=text=a", "--param=path=/etc"), ("--param=text=a", "--read-only"), ()])
def test_an_invalid_request_is_rejected(site: Site, options: tuple[str, ...]) -> None:
    assert site.run("diagnostics/set-motd", *options)["state"] == "DELIVERY_STATE_REJECTED"


def test_cancelling_stops_the_script_and_its_children(site: Site) -> None:
    command = site.start_hanging("diagnostics/hang")
    site.ctl("command", "cancel", command)
    delivery = site.await_result(command)
    assert (delivery["state"], delivery["scriptResult"]["stdout"]) == ("DELIVERY_STATE_CANCELLED", "hanging\n")
    assert not site.list_sleepers()


@pytest.mark.parametrize(
    ("uses_service", "unit"), [("false", "souverix-node"), ("true", "souverix-node"), ("true", "souverix-updates")]
)
def test_stopping_a_unit_interrupts_the_script_which_is_then_repeated(site: Site, uses_service: str, unit: str) -> None:
    site.configure(f"s/^use_updater_service = .*/use_updater_service = {uses_service}/")
    script = "diagnostics/hang"
    if uses_service == "false":
        script, directory = "hang", "/usr/local/lib/souverix-scripts"
        site.node.run("cp", "-r", "/srv/souverix/diagnostics/current/scripts", directory)
        site.configure(f's|^allow_releases.*|&\\ndirectories = ["{directory}"]|')
    command = site.start_hanging(script)
    first_run = set(site.list_sleepers())

    site.node.run("systemctl", "stop", unit)
    wait_until(lambda: not site.list_sleepers(), "the script has ended with the unit")
    site.node.run("systemctl", "start", unit)

    # A script that was misreported as failed would not start again.
    wait_until(lambda: len(set(site.list_sleepers()) - first_run) == 2, "the script runs again", timeout_s=120)
    site.ctl("command", "cancel", command)
    assert site.await_result(command)["state"] == "DELIVERY_STATE_CANCELLED"
