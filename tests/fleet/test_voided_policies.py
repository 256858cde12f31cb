"""Tests that a policy whose creation was voided governs no node, even if an honest controller has edited it since."""

import pytest

from tests.fleet import theft
from tests.fleet.sites import Sites

STAGED = "--soak-time 10s"


@pytest.mark.parametrize("strategy", ["", STAGED], ids=["unstaged", "staged"])
def test_an_edit_does_not_keep_a_voided_policy_in_effect(sites: Sites, strategy: str) -> None:
    fleet = sites.fleet
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    daemon = sites.add_node("n1", zone)
    sites.ctl("create policy global/sip --version sip=1.0 --yes")
    sites.wait_until(lambda: daemon.version == "1.0")
    since = theft.mark_time(fleet)
    region.ctl(f"create policy region/forged --version sip=6.6 {strategy} --yes")
    sites.wait_until(lambda: daemon.version == "6.6")
    fleet.partition(region)  # The root then writes the edit itself, instead of forwarding it.
    sites.wait(60)
    sites.ctl("set policy region/forged --version sip=6.7 --yes")
    fleet.heal(region)
    sites.wait_until(lambda: daemon.version == "6.7")
    assert "forged" in sites.ctl("get policies").out

    theft.revoke(fleet, region, since)
    theft.rebuild(fleet, region)

    assert "forged" not in sites.ctl("get policies").out
    sites.wait_until(lambda: daemon.version == "1.0", step_s=10)

    # A new policy with the same name starts without the old revisions.
    sites.ctl(f"create policy region/forged --version sip=2.0 {STAGED} --yes")
    assert len(sites.ctl("rollout history region/forged -o json").json["revisions"]) == 1
    sites.wait_until(lambda: daemon.version == "2.0", step_s=10)
