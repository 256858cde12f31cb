"""The grpcurl commands in the API guide and the README work on controllers that have a DNS name as their host."""

import itertools
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from souverix.trust.certificates import to_pem
from souverix.v1 import conflict_pb2, policy_pb2
from tests.process.api_examples import HOST, PATH, run_shell, sign_in, start_node
from tests.process.ctl import Ctl
from tests.support.processes.operator_shell import read_section, read_shell_blocks
from tools.demo.transcripts import Step, sessions_in
from tools.docs.sources import ROOT
from tools.lab.certificates import TRUST_DOMAIN
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import eventually, wait_until

GUIDE = "use/api.md"
ZONE = "zone-a1"
PLANS = (DomainPlan("global", kind="global", level="global", replicas=2), DomainPlan(ZONE, "global", log="sqlite"))


@dataclass
class Deployment:
    """A root whose replica r1 leads, and a zone with a node and an open conflict. Alice has signed in."""

    federation: LocalFederation
    #: The link from the standby to etcd.
    standby_link: LinkProxy
    contexts: Path
    #: The result of the guide's first code block: exported variables, and the `api` function.
    profile: str = ""

    @property
    def ctl(self) -> Ctl:
        """Alice's `souverixctl`."""
        return Ctl("", SOUVERIX_CONTEXTS=str(self.contexts))

    def get_address(self, domain: str, replica: int = 1) -> str:
        return self.federation.address(domain, replica).replace("127.0.0.1", HOST)

    def run(self, commands: str) -> str:
        """Runs commands in Alice's shell, and returns their standard output."""
        variables = {"SOUVERIX_CONTEXTS": str(self.contexts), "STANDBY": self.get_address("global", 2)}
        return run_shell(f"{self.profile}\n{commands}", self.contexts.parent, **variables)

    def check_session(self, steps: list[Step]) -> None:
        """Runs the commands of a `console` block, and compares their output with the shown output."""
        separator = "--- next command"
        printed = self.run(f"\necho {separator}\n".join(step.command for step in steps))
        shown_names = {
            self.get_address("global"): "hq.fleet.example:7443",
            str(self.contexts.parent): "/home/alice/.config/souverix",
            TRUST_DOMAIN: "fleet.example",
        }
        for actual, shown in shown_names.items():
            printed = printed.replace(actual, shown)
        for step, output in zip(steps, printed.split(f"{separator}\n"), strict=True):
            assert step.matches(output), f"$ {step.command}\n{output}"


@pytest.fixture(scope="module")
def deployment(
    tmp_path_factory: pytest.TempPathFactory, etcd_binary: Path, grpcurl_binary: Path
) -> Iterator[Deployment]:
    federation = LocalFederation(tmp_path_factory.mktemp("federation"), PLANS, advertised_host=HOST)
    with LinkProxy(federation.etcd_endpoint("global")) as standby_link, federation:
        federation.start_etcd("global")
        federation.start_controller("global")
        federation.start_controller(ZONE)
        federation.wait_for_authority(ZONE)
        create_conflict(federation)
        start_node(federation, ZONE)
        federation.install("global", 2)
        federation.configure_replica("global", 2, f'log.endpoints = ["{standby_link.endpoint}"]')
        federation.start_controller("global", 2)
        federation.wait_for_authority("global", replica=2)

        deployment = Deployment(federation, standby_link, sign_in(federation, "alice", "operator", "auditor"))
        [setup] = read_shell_blocks(f"{GUIDE}#connect-to-a-controller")
        # Running `souverixctl` only once saves its startup time in every test.
        exports = deployment.run(f"{setup}export -p | grep -E ' (ADDR|CERTS|SERVER_NAME)='")
        deployment.profile = exports + setup[setup.index("api()") :]
        yield deployment


def create_conflict(federation: LocalFederation) -> None:
    """Creates the same policy at each controller while the other controller is stopped."""

    def create_policy(at: str, version: str) -> None:
        with federation.client(at) as client:
            client.call(policy_pb2.CreatePolicyRequest(domain=ZONE, policy_id="radio", spec={"version": version}))

    federation.processes[f"{ZONE}/r1"].stop()
    create_policy("global", "2.0.0")
    federation.processes["global/r1"].stop()
    federation.start_controller(ZONE)
    create_policy(ZONE, "2.1.0")
    federation.start_controller("global")
    with federation.client("global") as root:
        wait_until(lambda: root.call(conflict_pb2.ListConflictsRequest()).conflicts, "the conflict")


def read_session(anchor: str) -> list[Step]:
    [steps] = sessions_in(read_section(f"{GUIDE}#{anchor}"))
    return steps


@pytest.mark.parametrize(
    "anchor",
    [
        "find-the-leader",
        "find-a-domains-master-of-record",
        "check-how-far-behind-each-peer-is",
        "list-the-open-conflicts-in-a-subtree",
        "read-the-audit-log",
        "issue-a-command-and-watch-its-results",
        "connection-settings",
    ],
)
def test_recipe_prints_the_shown_output(deployment: Deployment, anchor: str) -> None:
    eventually(lambda: deployment.check_session(read_session(anchor)))


def test_a_list_omits_the_subtree_by_default(deployment: Deployment) -> None:
    assert "conflicts" not in deployment.run("""api ConflictService/ListConflicts -d '{"domain": "global"}'""")


def test_a_lagging_standby_returns_a_write_or_fails_the_current_read(deployment: Deployment) -> None:
    issue, _ = read_session("issue-a-command-and-watch-its-results")
    [read] = read_session("read-your-own-write-from-a-standby")
    # A standby that has just started cannot vouch for the zone's link yet.
    eventually(lambda: deployment.check_session([issue, read]))

    deployment.standby_link.stall()
    try:
        assignment = deployment.run(f"{issue.command}\necho COMMAND=$COMMAND")
        without_header = read.command.replace("-H 'souverix-read: current'", "")
        assert "Code: NotFound" in deployment.run(f"{assignment}! {without_header} 2>&1")
        assert "NOT_CURRENT" in deployment.run(f"{assignment}! {read.command} 2>&1")
    finally:
        deployment.standby_link.heal()

    def read_unless_not_current() -> str:
        output = deployment.run(f"{assignment}{read.command} 2>&1 || true")
        return "" if "NOT_CURRENT" in output else output

    output = wait_until(read_unless_not_current, "the standby's reconnection to etcd")
    assert read.matches(output), output


def test_the_event_log_watch_starts(deployment: Deployment) -> None:
    [watch] = read_shell_blocks(f"{GUIDE}#read-the-event-log")
    script = f"{deployment.profile}\n{watch}"

    with subprocess.Popen(
        ["sh", "-c", script], env={"PATH": PATH}, stdout=subprocess.PIPE, text=True, process_group=0
    ) as shell:
        try:
            assert any('"bookmark"' in line for line in shell.stdout or ())
        finally:
            os.killpg(shell.pid, signal.SIGTERM)


def test_the_server_name_is_required(deployment: Deployment) -> None:
    assert f", not {HOST}" in deployment.run("SERVER_NAME=; ! api ControllerService/GetStatus 2>&1")


def test_the_readme_commands_connect(deployment: Deployment) -> None:
    steps = itertools.chain.from_iterable(sessions_in((ROOT / "README.md").read_text()))
    commands = [step.command for step in steps if step.command.startswith("grpcurl")]
    assert commands

    for command in commands:
        assert "global-control" in deployment.run(f"EVENT=events/global/global-control/1/control/1\n{command}")


@pytest.mark.usefixtures("buf_binary")
def test_buf_curl_connects_with_the_listed_options(deployment: Deployment) -> None:
    files = "--cacert $CERTS/roots.pem --cert $CERTS/identity.pem --key $CERTS/identity.pem"
    url = "https://$ADDR/souverix.v1.ControllerService/GetStatus"

    assert "global-control" in deployment.run(f"buf curl --servername $SERVER_NAME --protocol grpc {files} {url}")


def test_grpcurl_connects_to_a_zone_with_only_its_ca(deployment: Deployment) -> None:
    federation, home = deployment.federation, deployment.contexts.parent
    section = read_section("security/certificates.md#how-clients-verify-a-controller")
    [commands] = re.findall(r"(?ms)^(eval .*?)^```", section)
    (home / "zone-1-ca.pem").write_bytes(to_pem([federation.certificates.issuer(ZONE).certificate]))
    settings = (
        f"--server={deployment.get_address(ZONE)}",
        f"--server-name={federation.certificates.server_name(ZONE)}",
    )
    deployment.ctl("config", "set-context", "zone-1", *settings, f"--tls={home / 'global'}")

    assert f"{ZONE}-control" in deployment.run(commands)


def test_config_env_selects_the_leader(deployment: Deployment) -> None:
    leader, standby = deployment.get_address("global", 1), deployment.get_address("global", 2)

    variables = deployment.ctl("config", "env", "--context=global", f"--server={standby},{leader}", "-o", "json").json

    assert variables["ADDR"] == leader
