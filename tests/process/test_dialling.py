"""Real processes connect through an HTTP proxy, and follow leader changes."""

import os
from pathlib import Path

import pytest

from souverix.trust.identity import Kind
from tests.process.ctl import Ctl
from tools.lab.clients import STEADY_LEASE_TTL_S
from tools.lab.federation import LocalFederation
from tools.lab.http_proxy import HttpProxy
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

ROOT, ZONE = "global", "edge-zone-a1"


def federation_in(directory: Path, root_log: str, replicas: int) -> LocalFederation:
    plans = [
        DomainPlan(ROOT, kind="global", level="global", log=root_log, replicas=replicas),
        DomainPlan(ZONE, ROOT, log="sqlite"),
    ]
    return LocalFederation(directory, plans)


def ctl_at(federation: LocalFederation, domain: str, server: str, **environment: str) -> Ctl:
    tls = federation.client_tls(domain)
    assert tls is not None
    files = federation.certificates.leaf(domain, Kind.USER, "operator")
    name = tls.server_name or ""
    return Ctl(server, SOUVERIX_TLS=str(files), SOUVERIX_SERVER_NAME=name, **environment)


def is_linked(ctl: Ctl) -> bool:
    """Whether the node is live at the root, and the zone has a session with it."""
    return "LIVE" in ctl.run("get", "node", "n1").out and "LIVE" in ctl.run("get", "peers").out


def test_every_binary_connects_through_a_proxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    federation = federation_in(tmp_path, "sqlite", 1)
    hub = federation.address(ROOT).replace("127.0.0.1", "hub.invalid")
    federation.parent_addresses[f"{ZONE}-control"] = [hub]
    with HttpProxy({"hub.invalid": "127.0.0.1"}, "site:secret") as proxy, federation:
        url = f"http://site:secret@{proxy.endpoint}"
        with monkeypatch.context() as site:
            site.setenv("https_proxy", url)
            federation.start_all()
            federation.start_agent(ROOT, "n1", server=hub)
        ctl = ctl_at(federation, ROOT, hub, https_proxy=url)
        wait_until(lambda: is_linked(ctl), "agent and zone linked through the proxy")

        sent, fetched = tmp_path / "sent", tmp_path / "fetched"
        sent.write_bytes(os.urandom(100_000))
        digest = ctl("create", "payload", str(sent), "--domain", ZONE).out.split()[0]
        at_zone = ctl_at(federation, ZONE, federation.address(ZONE), https_proxy=url)
        at_zone("get", "payload", digest, "--out", str(fetched))
        assert fetched.read_bytes() == sent.read_bytes()

        rejection = ctl_at(federation, ROOT, hub, https_proxy=proxy.endpoint).run("get", "nodes")
        assert "the proxy returned status 407" in " ".join(rejection.err.split())
        assert "the proxy's access rules" in " ".join(rejection.err.split())
    assert set(proxy.asked) == {hub}
    assert not [log for log in tmp_path.glob("*.log") if "site:secret" in log.read_text()]


def test_clients_follow_the_leader_hint_and_skip_a_frozen_leader(tmp_path: Path) -> None:
    with federation_in(tmp_path, "etcd", 2) as federation:
        federation.configure(ROOT, f"log.lease_ttl_s = {STEADY_LEASE_TTL_S}")
        federation.start_etcd(ROOT)
        frozen = federation.start_controller(ROOT, 1)
        federation.wait_for_leader(ROOT)
        federation.start_controller(ROOT, 2)
        leader, standby = federation.addresses(ROOT)
        wait_until(lambda: federation.status(ROOT, 2), "the standby")

        federation.parent_addresses[f"{ZONE}-control"] = [standby]
        federation.start_controller(ZONE)
        federation.start_agent(ROOT, "n1", server=standby)
        wait_until(lambda: is_linked(ctl_at(federation, ROOT, leader)), "links by the hint")
        ctl_at(federation, ROOT, standby)("create", "policy", f"{ROOT}/p1", "--version", "app=2.0.0")

        federation.enroll(ROOT, Kind.NODE, "n2")
        frozen.pause()
        try:
            federation.start_agent(ROOT, "n2")
            both = ctl_at(federation, ROOT, federation.server(ROOT))
            wait_until(lambda: "LIVE" in both.run("get", "node", "n2").out, "n2 at the new leader")
        finally:
            frozen.kill()
