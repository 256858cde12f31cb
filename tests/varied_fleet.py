"""A small federation in which something is wrong nearly everywhere, to look at and to test the console with.

It has simulated nodes of which some are cut off, late or off their desired state, a zone that is not heard, a conflict,
a rollout that goes on and one that failed, and a node in quarantine.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from souverix.console.app import PAGES
from tests.e2e.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import wait_until

TOP, REGION, HARBOUR, MINE = "global", "north", "north-harbour", "north-mine"

#: Simulated nodes, and how they behave.
FLEETS = {HARBOUR: (24, "mixed"), MINE: (8, "outages"), REGION: (5, "slow")}

NODE, SICK = f"{HARBOUR}-n07", f"{HARBOUR}-n11"

#: Short, so that outages show at once.
_CONNECTIVITY = "\n[connectivity]\nautonomous_after_s = 1.0\n"

#: What pages show, if not the whole fleet.
_DOMAINS = {
    "/domains/{domain}/conflicts": REGION,
    "/domains/{domain}/decided-alone": REGION,
    "/domains/{domain}/rollouts/{rollout}": HARBOUR,
}
_QUERIES = {
    "/domains/{domain}/nodes": "?by=mode",
    "/domains/{domain}/software": "?purl=pkg:deb/debian/openssl",
    "/nodes/{node}/why": "?field=target_version",
}


@dataclass
class VariedFleet:
    """The running federation: the command line of its topmost controller, and a command that was sent."""

    ctl: Ctl
    command: str

    def addresses(self) -> dict[str, str]:
        """Returns an address for each page of the console. Raises `KeyError` if a page shows what is not here."""
        places = {"node": NODE, "rollout": "gateway", "command": self.command}
        return {
            page: page.format(domain=_DOMAINS.get(page, TOP), **places) + _QUERIES.get(page, "")
            for page in PAGES
        }


@contextmanager
def varied_fleet(directory: Path) -> Iterator[VariedFleet]:
    """Runs the federation."""
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="sqlite"),
        DomainPlan(REGION, TOP, kind="region", level="regional", log="sqlite"),
        DomainPlan(HARBOUR, REGION, log="sqlite"),
        DomainPlan(MINE, REGION, log="sqlite"),
    ]
    federation = LocalFederation(directory, plans, lease_ttl_s=5.0)
    with LinkProxy(federation.address(TOP)) as up, LinkProxy(federation.address(REGION)) as mine:
        federation.parent_addresses[f"{REGION}-control"] = [up.endpoint]
        federation.parent_addresses[f"{MINE}-control"] = [mine.endpoint]
        with federation:
            for domain in FLEETS:
                config = federation.config_path(domain)
                config.write_text(config.read_text() + _CONNECTIVITY)
            federation.start_all()
            ctls = {plan.domain: Ctl(federation.server(plan.domain)) for plan in plans}
            for domain, (count, scenario) in FLEETS.items():
                federation.start_simulated_agents(domain, count, 1, "--scenario", scenario)
            _write_on_both_sides(ctls[TOP], ctls[REGION], up)
            everything = sum(count for count, _ in FLEETS.values())
            wait_until(lambda: _count(ctls[TOP], "") == everything, "all nodes at the top")
            _disturb(ctls)
            wait_until(lambda: _count(ctls[TOP], "drift.state = DRIFTING"), "drift at the top")
            wait_until(lambda: _count(ctls[TOP], "phase = QUARANTINED"), "the quarantine")
            mine.cut()
            sent = ctls[HARBOUR]("command", "ping", NODE, "-o", "json").json
            yield VariedFleet(ctls[TOP], sent["command"]["id"])


def _count(ctl: Ctl, text: str) -> int:
    nodes = ctl("get", "nodes", "--subtree", "--filter", text, "-o", "json").json
    return len(nodes.get("nodes", []))


def _write_on_both_sides(top: Ctl, region: Ctl, link: LinkProxy) -> None:
    """Makes a conflict: both change a policy of the region while they are cut off from each other."""
    policy = f"{REGION}/radio"
    region("create", "policy", policy, "--node-tag", "radio", "--config", "channel=1", "--yes")
    wait_until(lambda: top.run("get", "policy", policy).code == 0, "the policy at the top")
    link.cut()
    wait_until(lambda: "STATE_DISCONNECTED" in top("get", "peers", "-o", "json").out, "the cut")
    top("set", "policy", policy, "--config", "channel=36", "--yes")
    region("set", "policy", policy, "--config", "channel=11", "--config", "power_dbm=17", "--yes")
    link.heal()
    wait_until(lambda: "conflicts/" in top("get", "conflicts", "-o", "json").out, "the conflict")


def _disturb(ctls: Mapping[str, Ctl]) -> None:
    """Declares what nodes do not have, and begins rollouts."""
    harbour, mine = ctls[HARBOUR], ctls[MINE]
    mine("create", "policy", f"{MINE}/base", "--target-version", "souverix-rempart-1.4.7", "--yes")
    for node, limit in ((NODE, 400), (f"{HARBOUR}-n03", 250)):
        document = ("--config", f"limit={limit}", "--config", 'upstreams=["10.0.0.1:5060"]')
        harbour(
            "set", "desired-state", node, "--target-version", "souverix-rempart-1.5.0", *document
        )
    quarantine = ("--reason", "its disk reports errors", "--exit-condition", "a new disk")
    harbour("set", "lifecycle", SICK, "quarantine", *quarantine)
    waves = ("--wave", "first: 10%", "--wave", "half: 50%", "--soak-time", "5s")
    few = ("--max-unavailable", "3")
    harbour(
        "create", "rollout", f"{HARBOUR}/gateway", "--target-version", "2.0", *waves, *few, "--yes"
    )
    script = ("--action", "run-script recalibrate", "--max-failures", "2")
    harbour("create", "rollout", f"{HARBOUR}/recalibrate", *script, "--yes")
