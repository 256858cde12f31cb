"""Drift, policy staleness and the constraints on a node, in a browser."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.fleet.fleet import Controller, Fleet
from tests.release.console.in_process import open_details

INTERCONNECT_POLICY = Path(__file__).parents[3] / "deploy/examples/interconnect/policy.yaml"


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    """A zone with the node `n1`."""
    zone = fleet.add_controller("zone")
    fleet.add_node("n1", zone)
    return zone


def test_drifted_objects_are_counted_at_every_level(fleet: Fleet, zone: Controller, console: Page) -> None:
    fleet.add_node("n2", fleet.root)
    zone.ctl("set node n1 --tag interconnect")
    fleet.root.ctl("set node n2 --tag interconnect")
    fleet.root.ctl(f"create policy global/seven-limits -f {INTERCONNECT_POLICY} --yes")
    fleet.advance(seconds=15)

    console.goto("/")
    cells = open_details(console, "Drift by domain").locator(".objects")
    expect(cells).to_have_text(["14", "7"])
    cells.last.get_by_role("link").click()
    console.get_by_role("link", name="n1", exact=True).click()
    expect(console.locator("#desired-state")).to_contain_text("Out of spec 7 objects")


def test_drift_is_counted_by_component_type(fleet: Fleet, zone: Controller, console: Page) -> None:
    zone.ctl("set node n1 --component-type ibcf --tag interconnect")
    zone.ctl(f"create policy zone/interconnect -f {INTERCONNECT_POLICY} --yes")
    fleet.advance(seconds=15)

    console.goto("/domains/global/nodes?by=component_type")
    drifting = console.get_by_role("row", name="ibcf").first.get_by_role("cell").nth(1)
    expect(drifting).to_have_text("1")


def test_an_offline_node_shows_how_stale_its_policy_is(fleet: Fleet, console: Page) -> None:
    node = fleet.add_node("n1", fleet.root)
    fleet.root.ctl("create policy global/base --policy-version v1 --config app:port=1 --yes")
    fleet.advance(seconds=15)
    node.stop()
    summary = console.locator("#desired-state")

    fleet.root.ctl("set policy global/base --config app:port=2 --yes")
    fleet.advance(seconds=120)
    console.goto("/nodes/n1")
    expect(summary).to_contain_text("Out of spec 1 object")
    expect(summary).not_to_contain_text("stale")

    fleet.root.ctl("set policy global/base --policy-version v2 --yes")
    fleet.advance(seconds=190)
    console.reload()
    expect(summary).to_contain_text("Policy stale by 3m last reported base v1, should be v2")


def test_interconnect_limits_appear_as_drift(fleet: Fleet, zone: Controller, console: Page) -> None:
    zone.ctl("set node n1 --tag interconnect")
    zone.ctl(f"create policy zone/interconnect -f {INTERCONNECT_POLICY} --yes")
    fleet.advance(seconds=15)

    console.goto("/")
    open_details(console, "Drift by domain").locator("td.heat").last.get_by_role("link").click()
    console.get_by_role("link", name="n1", exact=True).click()
    for value in ("peering", "stir", "topology", "emergency"):
        expect(console.locator("#comparison").get_by_role("row", name=value).first).to_be_visible()


def test_a_node_names_the_window_that_it_waits_for(fleet: Fleet, zone: Controller, console: Page) -> None:
    window = f"{datetime.now(UTC) + timedelta(days=3):%a} 02:00-04:00"
    zone.ctl(f"set domain zone --maintenance-window '{window}'")
    zone.ctl("create policy zone/base --config app:port=1 --yes")
    fleet.advance(seconds=15)

    console.goto("/nodes/n1")
    expect(console.locator("#desired-state")).to_contain_text(f"allows changes only during {window}")


def test_restricted_data_names_the_domain_that_keeps_it(fleet: Fleet, zone: Controller, console: Page) -> None:
    zone.ctl("set domain zone --restrict-data observations")
    fleet.advance(seconds=15)

    console.goto("/nodes/n1")
    expect(console.locator("#custody")).to_contain_text("observations: restricted to zone")


def test_the_overview_lists_rollouts_by_policy(fleet: Fleet, zone: Controller, console: Page) -> None:
    zone.ctl("create policy zone/sip --config app:port=1 --soak-time 1h --yes")
    fleet.advance(seconds=15)

    console.goto("/")
    expect(console.locator(".rollout-brief")).to_contain_text("zone/sip running")
