"""A pair stays up if either its zone or its upstream master-of-record runs the real release 0.1.0."""

import tarfile
from pathlib import Path

import pytest
import tomlkit

from souverix.v1.node_pb2 import NodeSpec
from souverix.v1.rollout_pb2 import ROLLOUT_STATE_COMPLETED, GetRolloutRequest
from tools.lab.builds import build_release
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

PLANS = (
    DomainPlan("global", kind="global", level="global", log="sqlite"),
    DomainPlan("zone", "global", master_of_record="global-control", log="sqlite"),
)
MEMBERS = ("oslo-a", "oslo-b")

#: Keeps a member down for two seconds, and notes an outage if its partner is down already.
RESTART = "mkdir ../down || touch ../outage; sleep 2; rm -rf ../down; echo restarted >> restarts"

TIMEOUT_S = 180


class Pair:
    """Two agents in the zone, with the real `files` updater."""

    def __init__(self, federation: LocalFederation) -> None:
        self._federation, self.directory = federation, federation.directory / "pair"
        self.ctl("global", "set domain global --redundancy-label pair --yes")
        federation.create_nodes("zone", MEMBERS, NodeSpec(labels={"pair": "oslo"}))
        for member in MEMBERS:
            (self.directory / member).mkdir(parents=True)
            (self.directory / member / "restarts").touch()
            environment = {"DIRECTORY": str(self.directory / member), "RESTART": RESTART}
            config = self.directory / f"{member}.toml"
            config.write_text(tomlkit.dumps({"components": {"sip": {"updater": "files", "environment": environment}}}))
            federation.start_agent("zone", member, f"--config={config}")

    def ctl(self, domain: str, command: str) -> None:
        result = self._federation.run_ctl(domain, *command.split(), build=self._federation.build_of(f"{domain}/r1"))
        assert result.returncode == 0, result

    def publish(self, version: str) -> None:
        content, payload = self.directory / "VERSION", self.directory / f"{version}.tar"
        content.write_text(version)
        with tarfile.open(payload, "w") as archive:
            archive.add(content, content.name)
        self.ctl(
            "global",
            f"create artifact global/sip-{version[0]} --kind=files --component=sip --component-version={version} "
            f"--payload={payload}",
        )

    def wait_for_restarts(self, count: int) -> None:
        """Waits until each member has restarted `count` times, and asserts that they were never down together."""

        def has_restarted() -> bool:
            assert not (self.directory / "outage").exists(), "both members were down"
            return all(len((self.directory / member / "restarts").read_text().split()) == count for member in MEMBERS)

        wait_until(has_restarted, f"{count} restarts of each member", TIMEOUT_S)

    def wait_for_rollout(self) -> None:
        request = GetRolloutRequest(name="domains/global/policies/sip")
        with self._federation.client("global") as client:
            wait_until(lambda: client.call(request).rollout.state == ROLLOUT_STATE_COMPLETED, "the rollout", TIMEOUT_S)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "old_processes",
    [
        pytest.param(["global/r1"], id="old master-of-record"),
        pytest.param(["zone/r1", *(f"agent/{member}" for member in MEMBERS)], id="old zone"),
    ],
)
def test_a_rollout_and_a_restart_take_down_one_member_at_a_time(tmp_path: Path, old_processes: list[str]) -> None:
    with LocalFederation(tmp_path, PLANS, builds=dict.fromkeys(old_processes, build_release("0.1.0"))) as federation:
        federation.start_all()
        pair = Pair(federation)
        for version in ("1.0", "2.0"):
            pair.publish(version)
        pair.ctl("global", "create policy global/sip --version sip=1.0 --yes")
        pair.wait_for_restarts(1)

        # The budget has room for both members.
        pair.ctl("global", "set policy global/sip --version sip=2.0 --max-unavailable 2 --soak-time 1s --yes")
        wait_until((pair.directory / "down").exists, "the first update", TIMEOUT_S)
        for member in MEMBERS:
            pair.ctl("zone", f"command restart {member} --component sip")

        pair.wait_for_restarts(3)
        pair.wait_for_rollout()
