"""Command line and console show what both sides decided during a cut, although the zone's clock is wrong."""

from __future__ import annotations

from pathlib import Path

from tests.process.console.consoles import console_of
from tests.process.ctl import Ctl
from tests.process.dated_federation import DatedFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import wait_until

TOP, ZONE = "global", "zone"
PAGE = f"/domains/{ZONE}/outages"


def test_both_sides_report_the_decisions_of_a_cut(tmp_path: Path) -> None:
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="sqlite"),
        DomainPlan(ZONE, TOP, log="sqlite"),
    ]
    federation = DatedFederation(tmp_path, plans)
    federation.set_ahead(ZONE, -3600)
    with LinkProxy(federation.address(TOP)) as link:
        federation.parent_addresses[f"{ZONE}-control"] = [link.endpoint]
        with federation:
            for domain in (TOP, ZONE):
                path = federation.config_path(domain)
                path.write_text(path.read_text() + "[connectivity]\nautonomous_after_s = 1.0\n")
            federation.start_all()
            top, zone = Ctl(federation.server(TOP)), Ctl(federation.server(ZONE))

            def report(ctl: Ctl) -> str:
                return ctl.run("describe", "outage", ZONE).out

            def has_recorded_the_cut(domain: str) -> bool:
                # The record is all that waits to be sent.
                return "messages" in report(Ctl(federation.server(domain)))

            wait_until(lambda: zone.run("create", "node", "n1").code == 0, "the zone's authority")
            with console_of(top) as person:
                zone("federation", "sync-now")
                link.cut()
                wait_until(lambda: all(map(has_recorded_the_cut, (TOP, ZONE))), "the outage")
                zone("create", "policy", f"{ZONE}/radio", "--target-version", "2.0")
                why = ("--reason", "odd traffic", "--exit-condition", "checked")
                zone("set", "lifecycle", "n1", "quarantine", *why)
                top("create", "policy", f"{TOP}/base", "--target-version", "3.0")
                assert "Incomplete: the outage has not ended" in person.read(PAGE)
                assert "zone-control and below: none known" in report(top)
                link.heal()
                wait_until(lambda: "incomplete" not in report(top) + report(zone), "the return")
                assert "odd traffic" in person.read(PAGE).partition("quarantine node n1")[2]
                assert "no outage of zone" in person.read(f"{PAGE}?by=1")
            for ctl in (top, zone):
                below, _, above = report(ctl).partition("global-control and above")
                assert "target_version: (none) -> 2.0" in below
                assert "why: odd traffic" in below
                assert "target_version: (none) -> 3.0" in above
                assert "Conflicts: none\n" in above
                assert "zone-control" in ctl("get", "outages", ZONE).out
