"""`doctor` diagnoses failures injected around real controllers, a relay and agents."""

import contextlib
import json
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from souverix.trust.identity import Kind
from tests.support.processes import forked_programs
from tests.support.processes.starter import free_port
from tools.lab.certificates import LocalCertificates
from tools.lab.federation import LocalFederation
from tools.lab.http_proxy import HttpProxy
from tools.lab.layout import DomainPlan, Setup
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import wait_until

ROOT, ZONE = "global", "zone-1"
TREE = [DomainPlan(ROOT, kind="global", level="global", log="sqlite"), DomainPlan(ZONE, ROOT, log="sqlite")]
NODE, CONTROLLER, CTL = "souverix.node.main", "controller.main", "souverix.cli.main"
#: The command of nodes and controllers. `souverixctl` has `-o json`.
DOCTOR = ["doctor", "--json"]
LONG_AGO = datetime.now(UTC) - timedelta(days=30)


def run(module: str, *words: object, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", module, *map(str, words)]
    result = forked_programs.run(command, {"PATH": "/usr/bin:/bin", "COLUMNS": "300", **environment})
    assert "Traceback" not in result.stderr, result.stderr
    return result


def report_of(result: subprocess.CompletedProcess[str]) -> Any:
    report = json.loads(result.stdout)
    assert result.returncode == (report["first_failure"] is not None), result
    return report


def outcomes(report: Any) -> set[tuple[str, str]]:
    return {(finding["step"], finding["outcome"]) for finding in report["findings"]}


@dataclass
class DiagnosedZone:
    """A zone below the root, with the linked node edge-1."""

    federation: LocalFederation

    @property
    def address(self) -> str:
        return self.federation.address(ZONE)

    def node_words(self, address: str = "", node: str = "edge-1", **other: Path) -> list[object]:
        tls = other.get("tls") or self.federation.certificates.leaf(ZONE, Kind.NODE, node)
        state = other.get("state") or self.federation.directory / f"agent-{node}"
        words = ["--node", node, "--controller", address or self.address, "--tls", tls]
        return [*DOCTOR, *words, "--state-dir", state]

    def node(self, address: str = "", *more: str, proxy: str = "", **other: Any) -> Any:
        return report_of(run(NODE, *self.node_words(address, **other), *more, https_proxy=proxy))

    def controller(self, *edits: tuple[object, object], domain: str = ZONE) -> Any:
        draft = self.federation.directory / "draft.toml"
        text = self.federation.config_path(domain).read_text()
        for old, new in edits:
            text = text.replace(str(old), str(new))
        draft.write_text(text)
        return report_of(run(CONTROLLER, *DOCTOR, "--config", draft))

    def ctl(self, *words: str, user: str = "operator") -> subprocess.CompletedProcess[str]:
        certificates = self.federation.certificates
        server = ("--server", self.address, "--server-name", certificates.server_name(ZONE))
        return run(CTL, *server, "--tls", certificates.leaf(ZONE, Kind.USER, user), *words)

    def person(self, user: str = "operator") -> Any:
        return report_of(self.ctl("doctor", "-o", "json", user=user))

    def wait_for_link(self, state: str) -> None:
        state_dir = self.federation.directory / state
        result = run(NODE, "status", "--check", "--wait", "60", "--state-dir", state_dir)
        assert result.returncode == 0, result.stdout

    def wait_for_log(self, process: str, text: str) -> None:
        log = self.federation.processes[process].log_path
        wait_until(lambda: text in log.read_text(), f"{text!r} in the log of {process}")


#: Only the CAs of this setup are old enough to issue certificates that have expired.
with_old_ca = pytest.mark.parametrize("site", [Setup.OFFLINE_CA], indirect=True)


@pytest.fixture(scope="module")
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[DiagnosedZone]:
    setup = getattr(request, "param", Setup.JOIN)
    directory = tmp_path_factory.mktemp("doctor")
    with LocalFederation(directory, TREE, setup=setup, enrolling=[ZONE]) as federation:
        federation.start_all()
        federation.start_agent(ZONE, "edge-1")
        zone = DiagnosedZone(federation)
        zone.wait_for_link("agent-edge-1")
        yield zone


@contextlib.contextmanager
def behind_firewall() -> Iterator[str]:
    """Yields an address that drops every attempt to connect, because its queue is full."""
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@with_old_ca
def test_every_failure_is_reported_with_a_fix(site: DiagnosedZone, tmp_path: Path) -> None:
    federation, certificates = site.federation, site.federation.certificates
    port, closed = site.address.rpartition(":")[2], f"127.0.0.1:{free_port()}"

    def named(report: Any, step: str, cause: str, fix: str) -> None:
        failure = report["first_failure"]
        assert failure is not None, report
        assert (failure["step"], cause in failure["message"]) == (step, True), report
        assert fix in failure["fix"], failure

    # A node.
    named(site.node(tls=tmp_path / "none"), "settings", "identity.pem: No such file", "token")
    named(site.node(f"zone.invalid:{port}"), "name", "failed to resolve zone.invalid", "DNS configuration")
    rejection = site.node(closed)
    named(rejection, "route", "Connection refused", "that the port in")
    assert {("tls", "untested"), ("identity", "untested")} <= outcomes(rejection)
    with behind_firewall() as dropped:
        named(site.node(dropped, "--timeout", "0.3"), "route", "no response within", "firewalls")
    with HttpProxy({"zone.invalid": "127.0.0.1"}, "edge:right") as proxy:
        name, login = f"zone.invalid:{port}", f"http://edge:%s@{proxy.endpoint}"
        named(site.node(name, proxy=login % "wrong"), "proxy", "status 407", "https_proxy")
        named(site.node(name, proxy="socks5://gate"), "proxy", "ignoring https_proxy", "correct the proxy variable")
        assert site.node(name, proxy=login % "right")["first_failure"] is None
        named(site.node(proxy.endpoint), "tls", "does not use TLS", "correct the port")
    stranger = LocalCertificates(tmp_path / "other", [(ROOT, ""), (ZONE, ROOT)])
    foreign = stranger.leaf(ZONE, Kind.NODE, "edge-1")
    named(site.node(tls=foreign), "tls", "not signed by a trusted root CA", "another federation")
    named(site.node(federation.address(ROOT)), "tls", "global-control in domain", "correct controllers")
    named(site.node(federation.enrollment_address(ZONE)), "role", "serves only enrollment", "the port")
    (tmp_path / "ahead").write_text("1200")
    bent = [sys.executable, "-m", "tests.process.skewed_clock", tmp_path / "ahead", NODE]
    command = [*map(str, (*bent, *site.node_words()))]
    ahead = subprocess.run(command, capture_output=True, text=True, check=False)
    named(report_of(ahead), "clock", "20m ahead", "NTP")
    certificates.issue(ZONE, Kind.NODE, "old", at=LONG_AGO)
    named(site.node(node="old"), "identity", "the client certificate expired at", "souverix-node recover")
    named(
        site.node(state=tmp_path / "lost"),
        "role",
        "does not match the key that the controller has pinned",
        "delete agent-key",
    )
    named(site.node(node="edge-2"), "service", "no agent is running", "start the agent")
    for words in (("create", "node", "gone", "--domain", ZONE), ("delete", "node", "gone")):
        assert site.ctl(*words).returncode == 0
    named(site.node(node="gone"), "role", "gone was deleted", "")

    # A controller.
    own, other = (certificates.leaf(d, Kind.CONTROLLER, f"{d}-control") for d in (ZONE, ROOT))
    named(site.controller((own, other)), "settings", "controller/global-control", "")
    named(site.controller((site.address, closed)), "service", "the replica is not running", "start the controller")
    unknown = certificates.leaf(ZONE, Kind.CONTROLLER, "unknown")
    renamed = site.controller((own, unknown), (f'id = "{ZONE}-control"', 'id = "unknown"'))
    named(renamed, "role", "is not a child of global-control", "join")

    # A user.
    named(site.person("bob"), "role", "user:bob has no role", "create role-binding")
    certificates.issue(ZONE, Kind.USER, "carol", at=LONG_AGO)
    named(site.person("carol"), "identity", "the client certificate expired at", "new certificate")
    revoked = site.ctl("pki", "revoke", "user:bob", "--reason", "left")
    assert revoked.returncode == 0, revoked.stderr
    named(site.person("bob"), "identity", "revoked", "new certificate")


@pytest.mark.parametrize("site", [Setup.OFFLINE_CA, Setup.JOIN], indirect=True)
def test_a_healthy_site_passes_every_step_and_is_not_disturbed(site: DiagnosedZone) -> None:
    steps = {(step, "ok") for step in ("settings", "name", "route", "tls", "clock", "identity", "role")}
    assert outcomes(site.person()) == steps
    assert outcomes(site.node()) == steps | {("keys", "ok"), ("service", "ok")}
    assert outcomes(site.controller()) >= steps | {("service", "ok")}
    assert site.controller(domain=ROOT)["first_failure"] is None
    with_dead_replica = site.node(f"127.0.0.1:{free_port()},{site.address}")
    assert with_dead_replica["first_failure"] is None
    assert ("route", "warning") in outcomes(with_dead_replica)

    processes = site.federation.processes
    assert "link_lost" not in processes["agent/edge-1"].log_path.read_text()
    assert "incident" not in processes[f"{ZONE}/r1"].log_path.read_text()
    assert "replaced" not in processes[f"{ZONE}/r1"].log_path.read_text().lower()


def test_node_detects_that_its_relay_is_disconnected(site: DiagnosedZone) -> None:
    federation, closed = site.federation, f"127.0.0.1:{free_port()}"
    relay = federation.start_relay(ZONE, "relay-1", server=closed)
    site.wait_for_log("agent/relay-1", "upstream_dial_failed")
    failure = site.node(federation.relay_address("relay-1"))["first_failure"]
    assert "relay relay-1 is not connected" in failure["message"]
    relay.stop()

    federation.start_relay(ZONE, "relay-1")
    site.wait_for_link("relay-relay-1")
    behind = site.node(federation.relay_address("relay-1"))
    assert {("clock", "ok"), ("identity", "ok"), ("role", "untested")} <= outcomes(behind)
    settings = {
        "node": "relay-1",
        "listen": federation.relay_address("relay-1"),
        "controllers": [site.address],
        "enrollment": [federation.enrollment_address(ZONE)],
        "tls": str(federation.certificates.leaf(ZONE, Kind.RELAY, "relay-1")),
        "state_dir": str(federation.directory / "relay-relay-1"),
    }
    file = federation.directory / "relay.toml"
    file.write_text("".join(f"{name} = {json.dumps(setting)}\n" for name, setting in settings.items()))
    own = report_of(run(NODE, *DOCTOR, "--config", file))
    assert {outcome for _, outcome in outcomes(own)} == {"ok"}, own


def test_high_latency_is_not_reported_as_a_failure(site: DiagnosedZone) -> None:
    with LinkProxy(site.address) as link:
        link.delay(0.4)
        assert {outcome for _, outcome in outcomes(site.node(link.endpoint))} == {"ok"}


def test_node_is_healthy_between_scheduled_connections(site: DiagnosedZone) -> None:
    site.federation.start_agent(ZONE, "buoy", "--connect-interval", "3600")
    site.wait_for_log("agent/buoy", "scheduled_connection_closed")
    report = site.node(node="buoy")
    assert report["first_failure"] is None
    assert "idle; next scheduled connection" in report["findings"][-1]["message"]


@with_old_ca
def test_expired_certificates_are_reported(site: DiagnosedZone) -> None:
    federation, expired = site.federation, "the client certificate expired at"
    for kind, name in ((Kind.NODE, "late"), (Kind.RELAY, "late-relay"), (Kind.USER, "dave")):
        federation.certificates.issue(ZONE, kind, name, at=LONG_AGO)
    processes = (federation.start_agent(ZONE, "late"), federation.start_relay(ZONE, "late-relay"))
    assert expired in site.ctl("get", "nodes", user="dave").stderr
    for process in processes:
        site.wait_for_log(process.name, expired)
        process.stop()


def test_enrollment_reports_a_wrong_port_immediately(site: DiagnosedZone, tmp_path: Path) -> None:
    federation = site.federation
    fingerprint = federation.certificates.root_fingerprint
    for name, address, cause in (
        ("closed", f"127.0.0.1:{free_port()}", "Connection refused; still trying"),
        ("main", site.address, "not an enrollment listener"),
    ):
        words = ["enroll", "--node", "new", "--token", f"{ZONE}.id.secret", "--controller", address]
        words += ["--root-fingerprint", fingerprint, "--tls", str(tmp_path / name)]
        process = federation.start_program(name, [sys.executable, "-m", NODE, *words])
        site.wait_for_log(process.name, cause)
        process.stop()


def test_a_zone_that_its_restored_parent_has_forgotten_is_told_to_keep_its_data(tmp_path: Path) -> None:
    with LocalFederation(tmp_path, TREE) as federation:
        root, data = federation.start_controller(ROOT), federation.data_dir(ROOT)
        federation.wait_for_authority(ROOT)
        root.stop()
        snapshot = shutil.copytree(data, tmp_path / "snapshot")
        root = federation.start_controller(ROOT)
        federation.start_controller(ZONE)
        federation.wait_for_authority(ZONE)
        root.stop()
        shutil.rmtree(data)
        snapshot.rename(data)
        federation.start_controller(ROOT)
        site = DiagnosedZone(federation)
        site.wait_for_log(f"{ZONE}/r1", "confirm-membership --admit zone-1-control")

        failure = site.controller()["first_failure"]

    assert failure["step"] == "identity"
    assert "keep this host's data" in failure["fix"]
