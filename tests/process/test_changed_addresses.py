"""The high availability guide's procedure for a managed etcd cluster whose addresses have all changed."""

import json
import os
import shutil
import socket
from pathlib import Path

import pytest

from controller.config.file import load_config
from controller.replica.configured_log import bootstrap_cluster
from tests.process.ctl import Ctl, run_controller
from tests.support.processes.starter import free_port
from tools.lab.clients import STEADY_LEASE_TTL_S
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import eventually, wait_until

pytestmark = [pytest.mark.timeout(400), pytest.mark.usefixtures("etcd_binary")]

ROOT, ZONE = "global", "zone"

#: Reserved for documentation, so that no host has it.
FOREIGN_HOST = "192.0.2.1"


def first_failure(config: Path) -> str:
    failure = json.loads(run_controller("doctor", "--json", "--config", config, code=1).out)["first_failure"]
    return f"{failure['message']}; {failure['fix']}"


def test_a_cluster_is_rebuilt_at_new_addresses(
    tmp_path: Path, etcd_binary: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", f"{etcd_binary.parent}:{os.environ['PATH']}")
    plans = [DomainPlan(ROOT, log="embedded"), DomainPlan(ZONE, ROOT, log="sqlite")]
    with LocalFederation(tmp_path, plans, lease_ttl_s=STEADY_LEASE_TTL_S) as federation:
        config, data_dir = federation.config_path(ROOT), federation.data_dir(ROOT)
        ctl = Ctl.at(federation, ROOT, SOUVERIX_SERVER_NAME=federation.certificates.server_name(ROOT))
        backup, member_port = tmp_path / "backup", free_port()

        def wait_for_voters(count: int) -> None:
            @eventually
            def _() -> None:
                assert ctl("get", "replicas").out.count("VOTER") == count

        federation.start_controller(ROOT)
        federation.wait_for_leader(ROOT)
        federation.processes[f"{ROOT}/r1"].stop()
        run_controller("move-log", "--config", config, f"--member-port={member_port}")
        federation.start_all()
        federation.start_controller(ROOT, 2)
        federation.start_agent(ROOT, "n1")
        wait_for_voters(2)
        wait_until(lambda: "LIVE" in ctl("get", "nodes").out, "the node")
        ctl("create", "policy", f"{ROOT}/before", "--version", "app=1", "--yes")
        ctl("backup", "create", "--out", backup)
        federation.stop()

        address, enrollment_address = (f"127.0.0.11:{free_port()}" for _ in range(2))
        federation.configure_replica(
            ROOT,
            1,
            f"""
            listen.host = "127.0.0.11"
            listen.address = "{address}"
            listen.enrollment_address = "{enrollment_address}"
            log.member_address = "127.0.0.11:{member_port}"
            """,
        )
        assert f"registered at 127.0.0.1:{member_port}" in first_failure(config)
        shutil.move(data_dir, tmp_path / "old")
        shutil.copytree(tmp_path / "old" / "keys", data_dir / "keys")
        shutil.rmtree(federation.host_dir(ROOT, 2))
        run_controller("restore", backup, "--key-file", tmp_path / "offline" / "backup-key.txt", "--config", config)
        federation.start_controller(ROOT)
        ctl.server = address
        wait_for_voters(1)

        proof = f"--restore-proof={run_controller('restore', '--print-proof', '--config', config).out.strip()}"
        token = ctl("create", "token", "--replica=r2", proof, "-o", "json").json["fullToken"]
        federation.advertised_host = "127.0.0.12"
        run_controller("join", token, f"--member-port={free_port()}", *federation.host_options(ROOT, 2))
        federation.start_controller(ROOT, 2)
        wait_for_voters(2)

        federation.configure(ZONE, f'parent.addresses = ["{address}"]')
        federation.start_controller(ZONE)
        federation.start_agent(ROOT, "n1", server=address)
        wait_until(lambda: "LIVE" in ctl("get", "peers").out, "the zone")
        ctl("federation", "confirm-membership", "--reason=renumbered", "--yes", proof)

        ctl("command", "ping", "n1", "--wait")
        assert "before" in ctl("get", "policies").out
        assert "127.0.0.1:" not in ctl("get", "replicas").out


def test_doctor_reports_a_member_address_that_the_host_has_lost(tmp_path: Path) -> None:
    with LocalFederation(tmp_path, [DomainPlan(ROOT, log="embedded")]) as federation:
        config, port = federation.config_path(ROOT), free_port()
        federation.configure(ROOT, f'log.member_address = "{FOREIGN_HOST}:{port}"')
        bootstrap_cluster(load_config(config))
        assert "not running" in first_failure(config)

        with socket.create_server(("127.0.0.1", port)):  # Stands in for an etcd member that waits for a quorum.
            failure = first_failure(config)

        assert f"may have changed: its etcd member is registered at {FOREIGN_HOST}:{port}" in failure
        assert "high-availability.md#change-the-replicas-addresses" in failure
