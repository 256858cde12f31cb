"""A zone with two replicas, a relay and real agents moves below another region, by the command line and with TLS."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from souverix.trust.files import TrustFiles
from souverix.trust.identity import Kind
from tests import forked_programs
from tools.lab.clients import STEADY_LEASE_TTL_S
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

ROOT, ZONE, SUCCESSOR = "global", "zone-2", "zone-2b"
TREE = [
    DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
    DomainPlan("region-a", ROOT, kind="region", level="regional", log="sqlite"),
    DomainPlan("region-b", ROOT, kind="region", level="regional", log="sqlite"),
    DomainPlan(ZONE, "region-a", replicas=2),
]
MOVE = ("federation", "move", ZONE, "--below", "region-b", "--as", SUCCESSOR)

#: An agent asks its enrollment listener some seconds after its link has failed, and one behind a relay after the relay.
FOLLOW_S = 120


def test_a_zone_moves_and_its_replicas_relay_and_nodes_follow(tmp_path: Path) -> None:
    federation = LocalFederation(
        tmp_path,
        TREE,
        lease_ttl_s=STEADY_LEASE_TTL_S,
        secured=True,
        admins=["user:operator"],
        enrolling=[ZONE, "region-b"],
    )

    def ctl(*words: str) -> subprocess.CompletedProcess[str]:
        operator = federation.certificates.leaf(ROOT, Kind.USER, "operator")
        options = ["--server", federation.address(ROOT), "--tls", str(operator)]
        return forked_programs.run([sys.executable, "-m", "souverix.cli.main", *words, *options])

    def said(*words: str) -> str:
        ran = ctl(*words)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return ran.stdout + ran.stderr

    def path_of(directory: Path) -> tuple[str, ...]:
        return TrustFiles.in_directory(directory).read().path

    with federation:
        federation.start_all()
        listeners = ",".join(federation.enrollment_address(ZONE, each) for each in (1, 2))
        tunnel = federation.relay_address("tunnel")
        issue = federation.certificates.issue
        tls = {node: issue(ZONE, Kind.NODE, node) for node in ("behind", "away", "revoked")}
        federation.start_relay(
            ZONE, "relay", "--enrollment", listeners, "--enrollment-listen", tunnel
        )
        relay = federation.relay_address("relay")
        federation.start_agent(
            ZONE, "behind", "--enrollment", tunnel, server=relay, tls=tls["behind"]
        )
        away = federation.start_agent(ZONE, "away", "--enrollment", listeners, tls=tls["away"])
        wait_until(lambda: said("get", "nodes").count("LIVE") == 3, "three nodes", FOLLOW_S)
        away.stop()
        said("pki", "revoke", "node:revoked", "--domain", ZONE, "--reason", "stolen")
        standby = 3 - federation.wait_for_master(ZONE)
        federation.processes[f"{ZONE}/r{standby}"].stop()

        wait_until(lambda: ctl(*MOVE, "--dry-run").returncode == 0, "a zone that is in sync")
        assert f"{ZONE} is below region-b now" in said(*MOVE)
        assert "nodes to follow: away" in said("get", "move", ZONE)

        federation.start_agent(ZONE, "away", "--enrollment", listeners, tls=tls["away"])
        late = federation.start_controller(ZONE, standby)
        said(*MOVE, "--wait-for-nodes", "--wait-timeout", f"{FOLLOW_S}s")
        assert path_of(tls["away"]) == path_of(tls["behind"]) == (ROOT, "region-b", SUCCESSOR)
        recover = ["recover", "--controller", listeners, "--tls", str(tls["revoked"])]
        refused = forked_programs.run([sys.executable, "-m", "souverix.node.main", *recover])
        assert "was revoked" in refused.stderr

        # The replica that was down has switched, and takes over.
        federation.processes[f"{ZONE}/r{3 - standby}"].stop()
        wait_until(lambda: "restarting as the successor" in late.log_path.read_text(), "its switch")
        for node in ("away", "behind"):
            assert "SUCCEEDED" in said("command", "ping", node, "--wait")
        assert "node.enrolled" in said("get", "audit", "--domain", ZONE)
