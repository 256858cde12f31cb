"""A real agent that connects at intervals, through a relay and with TLS, as its zone and the root show it."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from souverix.trust.identity import Kind
from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.system

ROOT, ZONE, NODE = "global", "zone", "buoy"


def ctl_at(federation: LocalFederation, domain: str) -> Ctl:
    tls = federation.certificates.leaf(domain, Kind.USER, "operator")
    return Ctl(federation.server(domain), SOUVERIX_TLS=str(tls))


def after_a_visit(ctl: Ctl) -> Any:
    """Returns the node's connectivity if it is between two visits, otherwise None."""
    printed = ctl.run("get", "node", NODE, "-o", "json")
    connectivity = {} if printed.code else printed.json["node"].get("connectivity", {})
    is_complete = connectivity.get("link", {}).get("reason") == "visit_complete"
    return connectivity if is_complete and "returnEta" in connectivity else None


def test_it_says_when_it_is_back_takes_commands_then_and_renews_before_a_long_pause(
    tmp_path: Path,
) -> None:
    plans = [DomainPlan(ROOT, log="sqlite"), DomainPlan(ZONE, ROOT, log="sqlite")]
    with LocalFederation(tmp_path, plans, secured=True, enrolling=[ZONE]) as federation:
        federation.start_all()
        root, zone = ctl_at(federation, ROOT), ctl_at(federation, ZONE)
        federation.start_relay(ZONE, "mast")
        relay = federation.relay_address("mast")
        began = datetime.now(UTC)
        federation.certificates.issue(ZONE, Kind.NODE, NODE, at=began - timedelta(hours=10))

        agent = federation.start_agent(ZONE, NODE, "--connect-interval", "604800", server=relay)
        shown = wait_until(lambda: after_a_visit(root), "the first visit at the root")
        assert (shown["link"]["mode"], shown["link"]["relay"]) == (
            "CONNECTIVITY_MODE_EDGE_CACHED",
            "mast",
        )
        # It has renewed its certificate of 24 hours, and is back when the new one is due.
        back_in = datetime.fromisoformat(shown["returnEta"]) - began
        assert timedelta(hours=15) < back_in < timedelta(hours=17)
        assert " in 1" in root("get", "nodes", "--domain", ZONE).out

        assert "will expire unsent" in root("command", "ping", NODE, "--ttl", "1h").err
        command = root("command", "ping", NODE, "-o", "json").json["command"]
        assert command["expireTime"] > shown["returnEta"]
        waited = root(
            "wait", "command", command["id"], "--for", "done=true", "--wait-timeout", "1ms", code=7
        )
        assert "connecting only at intervals" in waited.err

        federation.processes[f"{ZONE}/r1"].kill()
        agent.kill()
        federation.start_controller(ZONE)
        federation.wait_for_master(ZONE)
        assert after_a_visit(zone)["returnEta"] == shown["returnEta"]

        zone("create", "attestation", NODE)
        federation.processes["agent/mast"].kill()
        agent = federation.start_agent(ZONE, NODE, "--connect-interval", "1", server=relay)
        wait_until(lambda: "dial_failed" in agent.log_path.read_text(), "a visit that fails")
        federation.start_relay(ZONE, "mast")
        wait_until(lambda: agent.log_path.read_text().count("visit_over") >= 3, "further visits")
        root("command", "ping", NODE, "--wait")
        assert root("get", "command", command["id"], "-o", "json").json["command"]["done"]
        assert "registers" in zone("describe", "attestation", NODE, "-o", "json").out
        history = zone("get", "history", NODE, "--type", "connectivity").out
        assert not any(mode in history for mode in ("LIVE", "RETURNING", "AUTONOMOUS"))
        assert NODE not in root("get", "attention", "--kind", "node-flapping").out
