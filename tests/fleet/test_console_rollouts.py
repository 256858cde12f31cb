"""Following and controlling the rollouts of policies and jobs in the console."""

from __future__ import annotations

import pytest

from tests.fleet.console import console_page
from tests.fleet.fleet import Fleet
from tests.fleet.node_config import config_of

POLICY, PAGE = "domains/global/policies/sip", "/domains/global/rollouts/sip"


@pytest.mark.parametrize(("action", "is_degraded"), [("abort", True), ("undo", False)])
def test_a_revision_is_rolled_back(fleet: Fleet, action: str, is_degraded: bool) -> None:
    node = fleet.add_node("n1")
    fleet.root.ctl("create policy global/sip --config app:port=1 --soak-time 1s --yes")
    fleet.advance(seconds=30)
    fleet.root.ctl("set policy global/sip --config app:port=2 --soak-time 10m --yes")
    fleet.advance(seconds=30)
    assert config_of(node) == {"port": 2}
    assert f"/do/{action}-rollout" in console_page(fleet, PAGE).text

    console_page(fleet, f"/do/{action}-rollout?name={POLICY}", {"skip-waves": ""})
    fleet.advance(seconds=30)

    assert config_of(node) == {"port": 1}
    for page in (PAGE, f"/{POLICY}"):
        assert ("policy is degraded" in console_page(fleet, page).text) is is_degraded
    assert ("aborted" in console_page(fleet, "/nodes/n1").text) is is_degraded


def test_a_job_is_controlled_separately_from_a_policy_of_the_same_name(fleet: Fleet) -> None:
    fleet.root.ctl("create node offline")
    fleet.root.ctl("create policy global/sip --config app:port=1 --wave 10% --yes")
    fleet.root.ctl("create job global/sip --action restart --yes")
    fleet.advance(seconds=10)

    console_page(fleet, "/do/pause-rollout?name=domains/global/jobs/sip&job=yes", {})

    assert "Why it paused" in console_page(fleet, "/domains/global/jobs/sip").text
    assert "Where it stands" in console_page(fleet, PAGE).text


def test_the_policy_form_shows_the_plan_and_the_current_waves(fleet: Fleet) -> None:
    fleet.add_node("n1")
    wave = "canary: 10% tags:lab; max-failed=0"
    fleet.root.ctl(f"create policy global/sip --config app:port=1 --wave '{wave}' --yes")

    assert f"{wave}</textarea>" in console_page(fleet, f"/do/edit-policy?name={POLICY}").text
    creation = "/do/create-policy?domain=global&id=db&config=db:port=1&max-unavailable=1"
    assert "node to update" in console_page(fleet, creation).text


def test_a_deleted_policy_keeps_its_revisions(fleet: Fleet) -> None:
    fleet.root.ctl("create policy global/sip --version sip=2.0 --wave 10% --yes")
    fleet.root.ctl("delete policy global/sip --yes")

    assert "sip=2.0" in console_page(fleet, PAGE).text
