"""A site that can reach only its relay recovers from a long outage, enrolls machines, and updates them."""

import io
import os
import socket
import sys
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from souverix.node.relay.enrollment import MAX_PROXIED
from souverix.trust.documents import sha256_digest
from souverix.trust.identity import Kind
from tests.process.ctl import Ctl
from tests.support.processes import forked_programs
from tests.support.processes.starter import accepts_connections, free_port
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S, wait_until

ZONE, RELAY = "global", "relay-1"
DAY = timedelta(days=1)


@dataclass
class RelayedSite:
    """`listeners` are the enrollment listeners of the standby and the leader, behind the uplink."""

    federation: LocalFederation
    ctl: Ctl
    uplink: LinkProxy
    listeners: list[LinkProxy]
    port: int

    @property
    def enrollment(self) -> str:
        return f"127.0.0.1:{self.port}"

    def expired(self, kind: Kind, name: str) -> Path:
        begun = datetime.now(UTC) - 3 * DAY
        return self.federation.certificates.issue(ZONE, kind, name, at=begun, lifetime=DAY)

    def start_relay(self, *options: str, tls: Path | None = None) -> None:
        listeners = ",".join(listener.endpoint for listener in self.listeners)
        options += ("--enrollment", listeners, "--enrollment-listen", self.enrollment)
        self.federation.start_relay(ZONE, RELAY, *options, server=self.uplink.endpoint, tls=tls)
        wait_until(lambda: accepts_connections(self.port), "the relay listening")

    def start_agent(self, node: str, *options: str, tls: Path | None = None) -> None:
        options += ("--enrollment", self.enrollment)
        relay = self.federation.relay_address(RELAY)
        self.federation.start_agent(ZONE, node, *options, server=relay, tls=tls)

    def wait_until_live(self, node: str) -> None:
        wait_until(lambda: " LIVE " in self.ctl.run("get", "node", node).out, f"{node} LIVE")

    def log(self, name: str) -> str:
        return self.federation.processes[f"agent/{name}"].log_path.read_text()


#: Only the CAs of this setup are old enough to issue certificates that have expired.
with_old_ca = pytest.mark.parametrize("site", [Setup.OFFLINE_CA], indirect=True)


@pytest.fixture
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RelayedSite]:
    setup = getattr(request, "param", Setup.JOIN)
    plan = DomainPlan(ZONE, kind="global", level="global", replicas=2)
    federation = LocalFederation(tmp_path, [plan], setup=setup, enrolling=[ZONE])
    with federation, ExitStack() as stack:
        federation.start_all()
        leader = federation.wait_for_leader(ZONE)
        uplink, *listeners = (
            stack.enter_context(LinkProxy(address))
            for address in (
                federation.address(ZONE, leader),
                federation.enrollment_address(ZONE, 3 - leader),
                federation.enrollment_address(ZONE, leader),
            )
        )
        operator = federation.certificates.leaf(ZONE, Kind.USER, "operator")
        ctl = Ctl(federation.address(ZONE, leader), SOUVERIX_TLS=str(operator))
        yield RelayedSite(federation, ctl, uplink, listeners, free_port())


@with_old_ca
def test_site_recovers_from_expired_certificates_automatically_and_enrolls_a_machine(
    site: RelayedSite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(forked_programs.CONSTANTS, "souverix.node.link.renewing.INITIAL_PAUSE_S", 0.3)
    links = (site.uplink, *site.listeners)
    for link in links:
        link.cut()
    site.start_relay(tls=site.expired(Kind.RELAY, RELAY))
    site.start_agent("edge-1", tls=site.expired(Kind.NODE, "edge-1"))
    wait_until(lambda: "when it cannot reach a controller" in site.log("edge-1"), "a failed recovery")
    wait_until(lambda: "enrollment_not_forwarded" in site.log(RELAY), "the relay's word of it")
    for link in links:
        link.heal()
    site.wait_until_live("edge-1")

    token = site.ctl("create", "token", ZONE, "--node", "edge-2", "-o", "json").json["secret"]
    command = [sys.executable, "-m", "souverix.node.main", "enroll", "--node", "edge-2"]
    command += ["--controller", site.enrollment, "--token", token, "--tls", str(tmp_path / "new")]
    command += ["--root-fingerprint", site.federation.certificates.root_fingerprint]
    with ExitStack() as silent:
        for _ in range(MAX_PROXIED):
            silent.enter_context(socket.create_connection(("127.0.0.1", site.port)))
        enrolled = forked_programs.run(command)
    assert enrolled.returncode == 0, enrolled.stderr
    site.start_agent("edge-2", tls=tmp_path / "new")
    site.wait_until_live("edge-2")


def test_relay_restart_during_a_download_does_not_fail_the_update(site: RelayedSite, tmp_path: Path) -> None:
    content, release = os.urandom(2_000_000), tmp_path / "release.tar"
    with tarfile.open(release, "w") as archive:
        member = tarfile.TarInfo("program")
        member.size = len(content)
        archive.addfile(member, io.BytesIO(content))
    site.ctl("create", "payload", str(release))
    site.ctl(
        *("create", "artifact", f"{ZONE}/gateway", "--kind", "package", "--component", "gateway"),
        *("--component-version", "2.0", "--digest", sha256_digest(release.read_bytes())),
    )
    installed, settings = tmp_path / "gateway", tmp_path / "node.toml"
    installed.mkdir()
    settings.write_text(f"[components.gateway]\nupdater = 'files'\nenvironment = {{ DIRECTORY = '{installed}' }}\n")
    site.start_relay()
    site.start_agent("edge-1", "--config", str(settings))
    site.wait_until_live("edge-1")
    site.uplink.slow(100_000)
    site.ctl("create", "policy", f"{ZONE}/release", "--version", "gateway=2.0", "--yes")
    with site.ctl.start("command", "apply-desired", "edge-1", "--wait") as waiting:
        try:
            state = tmp_path / "agent-edge-1"
            wait_until(lambda: any(p.stat().st_size for p in state.rglob("*.part")), "a first part")
            site.federation.processes[f"agent/{RELAY}"].kill()
            wait_until(lambda: "link_lost" in site.log("edge-1"), "the agent to notice")
            site.uplink.heal()
            site.start_relay()
            assert waiting.wait(DEADLINE_S) == 0
        finally:
            waiting.kill()
    assert (installed / "current" / "program").read_bytes() == content
