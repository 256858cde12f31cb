"""`join` with real sockets: DNS names, `doctor`, and a parent that fails over."""

import asyncio
import sys
from pathlib import Path

import pytest

from controller.install.join import wait_until_in_sync
from souverix.join.token import read_token_options
from tests.process.ctl import Ctl, run_controller
from tests.support.processes import forked_programs
from tests.support.processes.starter import free_port
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.waiting import DEADLINE_S, eventually, wait_until


def create_token(ctl: Ctl, *arguments: str) -> str:
    return str(ctl("create", "token", *arguments, "-o", "json").json["fullToken"])


def join_zone(federation: LocalFederation, token: str) -> None:
    """Installs and starts the zone, and waits for its first sync as `join` does under systemd."""
    run_controller("join", token, "--log=sqlite", *federation.host_options("zone"))
    settings = f"--config={federation.config_path('zone')}"
    federation.start_program("zone", [sys.executable, "-m", "controller.main", "run", settings])
    asyncio.run(wait_until_in_sync(read_token_options(token, None), DEADLINE_S))


def test_doctor_finds_no_problem_on_hosts_that_joined_by_dns_name(tmp_path: Path) -> None:
    plan = DomainPlan("global", kind="global", level="global", log="sqlite")
    with LocalFederation(tmp_path, [plan], advertised_host="localhost") as federation:
        federation.start_all()
        ctl = Ctl.at(federation, "global")
        join_zone(federation, create_token(ctl, "global", "--child=zone"))
        token = create_token(ctl, "zone", "--node=edge-1")
        node, settings = [sys.executable, "-m", "souverix.node.main"], f"--config={tmp_path / 'node.toml'}"
        forked_programs.run([*node, "join", token, settings, f"--state-dir={tmp_path / 'node'}"]).check_returncode()
        federation.start_program("edge-1", [*node, "run", settings])
        wait_until(lambda: "LIVE" in ctl("get", "nodes").out, "the node at the root")

        @eventually
        def _() -> None:
            for domain in ("global", "zone"):
                assert "warning" not in run_controller("doctor", "--config", federation.config_path(domain)).out
            assert "warning" not in ctl("doctor").out
            report = forked_programs.run([*node, "doctor", settings])
            assert report.returncode == 0
            assert "warning" not in report.stdout


def test_a_replica_checks_for_etcd_before_it_uses_its_token(tmp_path: Path, etcd_binary: Path) -> None:
    with LocalFederation(tmp_path, [DomainPlan("global", log="embedded")]) as federation:
        federation.start_all()
        federation.stop()
        run_controller("move-log", "--config", federation.config_path("global"), f"--member-port={free_port()}")
        federation.start_all()
        ctl = Ctl.at(federation, "global")
        token, other_token = (create_token(ctl, "--replica=r2") for _ in range(2))
        join = ("join", token, f"--member-port={free_port()}", *federation.host_options("global", 2))

        assert "does not apply to a replica" in run_controller(*join, "--log=sqlite", code=2).err
        assert "etcd not found" in run_controller(*join, "--etcd-binary=missing", code=1).err
        assert not federation.host_dir("global", 2).exists()
        assert "r2" not in ctl("get", "replicas").out

        (tmp_path / "other-etcd").symlink_to(etcd_binary)
        run_controller(*join, f"--etcd-binary={tmp_path / 'other-etcd'}")
        assert "other-etcd" in federation.config_path("global", 2).read_text()
        assert "LEARNER" in ctl("get", "replicas").out

        run_controller(*join)
        assert "the token was not used" in run_controller("join", other_token, *join[2:], code=1).err


@pytest.mark.usefixtures("etcd_binary")
def test_a_manually_installed_parent_admits_a_child_after_a_failover(tmp_path: Path) -> None:
    plan = DomainPlan("global", kind="global", level="global", replicas=2)
    with LocalFederation(tmp_path, [plan], setup=Setup.OFFLINE_CA, enrolling=["global"]) as federation:
        federation.start_etcd("global")
        first = federation.start_controller("global", 1)
        federation.wait_for_leader("global")
        federation.start_controller("global", 2)
        ctl = Ctl.at(federation, "global")
        wait_until(lambda: "r2" in ctl("get", "replicas").out, "the standby")
        token = create_token(ctl, "global", "--child=zone")

        first.stop()
        federation.wait_for_leader("global")
        federation.start_controller("global", 1)
        wait_until(lambda: federation.status("global", 1), "a standby at the token's first address")
        join_zone(federation, token)

        settings = federation.config_path("zone").read_text()
        assert all(address in settings for address in federation.addresses("global"))
