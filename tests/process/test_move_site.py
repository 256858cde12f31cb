"""A zone moves to another region. A replica that was down follows, and so does a node behind a relay's TCP tunnel."""

from pathlib import Path

import pytest

from souverix.trust.files import TrustFiles
from souverix.trust.identity import Kind
from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import eventually, wait_until

PLANS = [
    DomainPlan("global", kind="global", level="global", log="sqlite"),
    DomainPlan("region", "global", kind="region", level="regional", log="sqlite"),
    DomainPlan("zone", "global", replicas=2),
]
MOVE = ("federation", "move", "zone", "--new-parent", "region", "--as", "zone-b")


@pytest.mark.usefixtures("etcd_binary")
def test_replicas_and_relayed_nodes_follow_a_move(tmp_path: Path) -> None:
    with LocalFederation(tmp_path, PLANS) as federation:
        federation.start_all()
        ctl = Ctl.at(federation, "global")
        listeners = ",".join(federation.enrollment_address("zone", replica) for replica in (1, 2))
        relay, tunnel = federation.relay_address("relay"), federation.relay_address("tunnel")
        federation.start_relay("zone", "relay", "--enrollment", listeners, "--enrollment-listen", tunnel)
        federation.start_agent("zone", "edge-1", "--enrollment", tunnel, server=relay)
        wait_until(lambda: ctl("get", "nodes").out.count("LIVE") == 2, "the relay and its node")
        federation.processes["zone/r2"].stop()

        assert "zone moved under region as" in eventually(lambda: ctl(*MOVE)).out
        late_replica = federation.start_controller("zone", 2)
        ctl(*MOVE, "--wait-for-nodes", "--wait-timeout", "2m")
        tls = federation.certificates.leaf_path("zone", Kind.NODE, "edge-1")
        assert TrustFiles.in_directory(tls).read().path == ("global", "region", "zone-b")

        federation.processes["zone/r1"].stop()
        assert "SUCCEEDED" in ctl("command", "ping", "edge-1", "--wait").out
        assert "restarting as the successor" in late_replica.log_path.read_text()
