"""One journey through the whole product, with real processes, etcd and mutual TLS.

    global (supervised etcd) -- zone (two replicas on a separate etcd) -- node edge-1

The root is installed with `init`. The zone, its second replica and the node all join with tokens.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from souverix.cli.exit_codes import ExitCode
from tests.process.ctl import Ctl
from tests.support.processes import forked_programs
from tools.lab.clients import STEADY_LEASE_TTL_S
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import eventually

ROOT, ZONE, NODE = "global", "zone", "edge-1"


@pytest.fixture
def federation(etcd_binary: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalFederation]:
    """The running controllers. `etcd_binary` skips the test if there is no usable etcd."""
    monkeypatch.setattr("tools.lab.federation.start_process", forked_programs.start_process)
    plans = [DomainPlan(ROOT, log="embedded"), DomainPlan(ZONE, ROOT, log="etcd", replicas=2)]
    with LocalFederation(tmp_path, plans) as federation:
        # The failover takes as long as the lease.
        federation.configure(ZONE, f"log.lease_ttl_s = {STEADY_LEASE_TTL_S}")
        federation.start_all()
        yield federation


def test_node_remains_manageable_after_the_leader_is_killed(federation: LocalFederation) -> None:
    root, zone = Ctl.at(federation, ROOT), Ctl.at(federation, ZONE)

    def create_policy(name: str) -> None:
        """Retries while there is no leader. The request id makes that safe."""
        eventually(
            lambda: zone("create", "policy", f"{ZONE}/{name}", "--config", f"app:{name}=1", "--request-id", name)
        )

    def assert_zone_leader(replica: int) -> None:
        for ctl in (root, zone):
            row = ctl("get", "controllers").out.splitlines()[-1]
            assert row.split()[3:7] == ["etcd", f"r{replica}", f"{STEADY_LEASE_TTL_S:g}s", "TTL"]

    # A node enrolls in the zone, and the root can send it commands.
    federation.start_agent(ZONE, NODE)

    @eventually
    def _() -> None:
        assert " LIVE " in root("get", "node", NODE).out

    assert "SUCCEEDED" in root("command", "ping", NODE, "--wait").out

    # A valid certificate is not enough: a user also needs a role.
    stranger = Ctl.at(federation, ROOT, user="mallory")
    assert "user:mallory has no role" in stranger("get", "nodes", code=ExitCode.DENIED).err

    # The zone's leader is killed right after it has acknowledged a write. The other replica takes the next one.
    create_policy("before")
    leader = federation.wait_for_leader(ZONE)
    eventually(lambda: assert_zone_leader(leader))
    federation.processes[f"{ZONE}/r{leader}"].kill()
    create_policy("after")
    eventually(lambda: assert_zone_leader(3 - leader))
    assert f"lease {STEADY_LEASE_TTL_S:g}s TTL" in zone("federation", "status").out

    # The new leader syncs both writes to the root, and the node reconnects to it.
    @eventually
    def _() -> None:
        listed = root("get", "policies", "--domain", ZONE, "-o", "json").json
        assert {policy["id"] for policy in listed.get("policies", [])} == {"before", "after"}

    assert "SUCCEEDED" in root("command", "ping", NODE, "--wait").out
