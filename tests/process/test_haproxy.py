"""The shipped HAProxy configuration sends every agent to the leader, before and after a failover."""

from pathlib import Path

import pytest

from tests.conftest import find_program
from tests.process.ctl import Ctl
from tests.support.processes.starter import ProcessStarter, free_port
from tools.lab.clients import STEADY_LEASE_TTL_S
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import eventually

EXAMPLE = Path(__file__).resolve().parents[2] / "deploy" / "haproxy.cfg"
ROOT = "global"
NODES = ("n1", "n2", "n3")


@pytest.mark.timeout(300)
def test_agents_follow_the_leader(tmp_path: Path, etcd_binary: Path, start_process: ProcessStarter) -> None:
    program = find_program("haproxy")
    frontend = f"127.0.0.1:{free_port()}"
    config = EXAMPLE.read_text().replace("bind :7443", f"bind {frontend}")
    config = config.replace("bind :7444", f"bind 127.0.0.1:{free_port()}")
    plans = [DomainPlan(ROOT, replicas=2)]
    with LocalFederation(tmp_path / "lab", plans, lease_ttl_s=STEADY_LEASE_TTL_S) as federation:
        federation.start_etcd(ROOT)
        for replica in (1, 2, 3):
            health_port = free_port()
            for port, address in ((7443, federation.address), (7444, federation.enrollment_address)):
                config = config.replace(
                    f"192.0.2.1{replica}:{port} port 7402", f"{address(ROOT, replica)} port {health_port}"
                )
            if replica < 3:  # The third host is down throughout.
                federation.configure(ROOT, f'listen.health_address = "127.0.0.1:{health_port}"')
                federation.start_controller(ROOT, replica)
                federation.wait_for_authority(ROOT, replica=replica)
        assert "192.0.2." not in config
        (tmp_path / "haproxy.cfg").write_text(config)
        haproxy = start_process("haproxy", [program, "-db", "-f", "haproxy.cfg"], cwd=tmp_path)
        leader = federation.wait_for_leader(ROOT)
        standby = 3 - leader
        # Agents could also reach the leader by retrying, so verify that HAProxy excludes the standby.
        for backend in ("controller", "enrollment"):
            haproxy.wait_for_log(f"{backend}/r{standby} is DOWN, reason: Layer7 wrong status, code: 503")
        for node in NODES:
            federation.start_agent(ROOT, node, server=frontend)
        ctl = Ctl.at(federation, ROOT)
        ctl.server = frontend

        def expect_all_nodes_at(replica: int) -> None:
            status = federation.status(ROOT, replica)
            assert status is not None
            assert status.connected_nodes == len(NODES)
            for node in NODES:
                ctl("command", "ping", node, "--wait")

        eventually(lambda: expect_all_nodes_at(leader))
        # A hung leader is the harder case, because its connections stay open.
        federation.processes[f"{ROOT}/r{leader}"].pause()
        haproxy.wait_for_log(f"controller/r{standby} is UP")
        eventually(lambda: expect_all_nodes_at(standby))
