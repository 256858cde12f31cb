"""Transient errors during host boot never produce the exit code that prevents a service restart."""

import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from controller.main import EXIT_TEMPFAIL
from souverix.console.main import main as console_main
from souverix.trust.identity import Kind
from tests.support.processes import forked_programs
from tests.support.processes.starter import free_port
from tests.unit.console.settings_files import write_settings
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup

ROOT = "global"
PROJECT = Path(__file__).resolve().parents[2]

#: No host has this address (RFC 5737), and no name server this name (RFC 6761).
NOT_YET_THERE = ["203.0.113.7", "controller.invalid"]

#: Runs a program for which every certificate is checked at the beginning of 1970.
IN_1970 = """
import datetime, importlib, sys
from souverix.pkix import paths
check_validity, then = paths.check_validity, datetime.datetime.fromtimestamp(0, datetime.UTC)
paths.check_validity = lambda certificate, at: check_validity(certificate, then)
importlib.import_module(sys.argv.pop(1)).main()
"""


@pytest.fixture
def federation(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[LocalFederation]:
    plans = [DomainPlan(ROOT, kind="global", level="global", log="sqlite")]
    setup = getattr(request, "param", Setup.JOIN)
    with LocalFederation(tmp_path / "federation", plans, setup=setup) as laid_out:
        yield laid_out


def run_to_exit(module: str, *arguments: str | Path) -> tuple[int, str]:
    result = forked_programs.run([sys.executable, "-m", module, *map(str, arguments)])
    assert "Traceback" not in result.stderr
    return result.returncode, result.stderr


def ended_in_1970(module: str, *arguments: str | Path) -> tuple[int, str]:
    command = [sys.executable, "-c", IN_1970, module, *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    return result.returncode, result.stderr


def controller_ended(federation: LocalFederation, old: str = "", new: str = "") -> tuple[int, str]:
    """Runs the controller after replacing a string in its configuration."""
    config = federation.config_path(ROOT)
    config.write_text(config.read_text().replace(old, new, 1))
    return run_to_exit("controller.main", "run", "--config", config)


@pytest.mark.parametrize("host", NOT_YET_THERE)
def test_controller_restarts_if_its_address_is_unavailable(federation: LocalFederation, host: str) -> None:
    code, output = controller_ended(federation, federation.address(ROOT), f"{host}:7443")
    assert code == EXIT_TEMPFAIL
    assert f"listen.address {host}:7443 cannot be bound" in output


@pytest.mark.parametrize("federation", [Setup.JOIN, Setup.OFFLINE_CA], indirect=True)
def test_controller_restarts_if_the_clock_is_at_1970(federation: LocalFederation) -> None:
    code, output = ended_in_1970("controller.main", "run", "--config", federation.config_path(ROOT))
    assert code == EXIT_TEMPFAIL
    assert "check for clock skew" in output
    federation.start_all()


def test_controller_restarts_if_the_metrics_port_is_in_use(federation: LocalFederation) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        section = f'[telemetry]\nprometheus_address = "127.0.0.1:{other.getsockname()[1]}"'
        code, output = controller_ended(federation, "[log]", f"{section}\n[log]")
    assert code == EXIT_TEMPFAIL
    assert "failed to listen on prometheus_address" in output


@pytest.mark.parametrize("place", ["file:///not/mounted", "/proc/not/mounted"])
def test_controller_restarts_if_the_copy_directory_is_missing(federation: LocalFederation, place: str) -> None:
    code, output = controller_ended(federation, "[log]", f'[history]\ncopies = "{place}"\n[log]')
    assert code == EXIT_TEMPFAIL
    assert "history.copies" in output


def test_controller_restarts_if_etcd_is_unavailable(federation: LocalFederation) -> None:
    away = f'kind = "etcd"\nendpoints = ["127.0.0.1:{free_port()}"]'
    code, output = controller_ended(federation, 'kind = "sqlite"', away)
    assert code == EXIT_TEMPFAIL
    assert "event log error" in output


def test_services_restart_if_their_files_are_not_mounted(tmp_path: Path) -> None:
    unmounted = tmp_path / "unmounted"
    assert run_to_exit("controller.main", "run", "--config", unmounted / "a.toml")[0] == EXIT_TEMPFAIL
    console = CliRunner().invoke(console_main, ["run", "--config", str(write_settings(tmp_path))])
    assert console.exit_code == EXIT_TEMPFAIL
    agent = ("--node", "edge-7", "--controller", "127.0.0.1:1", "--state-dir", tmp_path / "state")
    code, output = run_to_exit("souverix.node.main", "run", *agent, "--tls", unmounted)
    assert code == 1
    assert "identity.pem: No such file" in output


def test_relay_restarts_if_its_address_is_unavailable(federation: LocalFederation, tmp_path: Path) -> None:
    tls = federation.certificates.leaf(ROOT, Kind.RELAY, "relay-7")
    relay = ("--node", "relay-7", "--controller", "127.0.0.1:1", "--state-dir", tmp_path / "state")
    code, output = run_to_exit("souverix.node.main", "relay", *relay, "--tls", tls, "--listen", "203.0.113.7:7600")
    assert code == 1
    assert "listen 203.0.113.7:7600 cannot be bound" in output


def test_machine_with_a_wrong_clock_retries_enrollment(federation: LocalFederation, tmp_path: Path) -> None:
    federation.start_all()
    roots = federation.certificates.leaf(ROOT, Kind.USER, "operator") / "roots.pem"
    code, output = ended_in_1970(
        *("souverix.node.main", "enroll", "--node", "edge-7", "--token", f"{ROOT}.id.secret"),
        *("--controller", federation.enrollment_address(ROOT)),
        *("--roots", roots, "--tls", tmp_path / "tls"),
    )
    assert code == 1
    assert "check for clock skew" in output


def test_units_have_no_restart_limit() -> None:
    units = list((PROJECT / "deploy" / "systemd").glob("*.service"))
    assert units
    for unit in units:
        general, _, service = unit.read_text().partition("[Service]")
        assert "\nStartLimitIntervalSec=0\n" in general, unit
        assert re.search(r"^Restart=(always|on-failure)$", service, re.MULTILINE), unit
