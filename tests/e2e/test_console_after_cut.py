"""When a domain is back, the console shows what was decided there without its master of record."""

from __future__ import annotations

from pathlib import Path

from tests.e2e.consoles import console_of
from tests.e2e.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import wait_until

TOP, ZONE = "global", "zone"


def test_decisions_of_a_domain_that_was_cut_off_are_listed_on_its_return(tmp_path: Path) -> None:
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="sqlite"),
        DomainPlan(ZONE, TOP, log="sqlite", master_of_record=f"{TOP}-control"),
    ]
    federation = LocalFederation(tmp_path, plans)
    with LinkProxy(federation.address(TOP)) as link:
        federation.parent_addresses[f"{ZONE}-control"] = [link.endpoint]
        with federation:
            federation.start_all()
            with console_of(Ctl(federation.server(TOP))) as person:
                page = f"/domains/{ZONE}/decided-alone"
                assert "Nothing." in person.read(page)
                link.cut()
                zone = Ctl(federation.server(ZONE))
                written = ("create", "policy", f"{ZONE}/emergency", "--target-version", "2.0")
                wait_until(lambda: zone.run(*written).code == 0, "the zone writes alone")
                link.heal()
                wait_until(lambda: "CreatePolicy" in person.read(page), "the decision at the top")
                assert f"domains/{ZONE}/policies/emergency {ZONE}-control" in person.read(page)
