"""Node queries, bulk actions and competing authority claims in a browser."""

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.fleet.fleet import RECONNECT_TIME_S, Fleet
from tests.release.console.in_process import assert_accessible, expect_visible_text, open_console

pytestmark = pytest.mark.timeout(300)

NODES = "/domains/global/nodes"


def add_nodes(fleet: Fleet) -> None:
    """Adds three nodes. `n1` and `n2` have the tag `outdoor`, and `n2` is quarantined."""
    for node in ("n1", "n2", "n3"):
        fleet.add_node(node)
    for node in ("n1", "n2"):
        fleet.root.ctl(f"set node {node} --tag outdoor")
    fleet.root.ctl("set lifecycle n2 quarantine --reason suspicious --exit-condition inspected")


def test_nodes_are_counted_by_phase(fleet: Fleet, console: Page) -> None:
    add_nodes(fleet)
    console.goto(NODES)
    console.get_by_label("Counts").get_by_role("link", name="phase").click()

    counts = console.locator("section", has_text="Nodes by phase")
    expect_visible_text(counts, r"active 2\b", r"quarantined 1\b")
    assert_accessible(console)
    counts.get_by_role("link", name="quarantined").click()
    expect(console.get_by_role("rowheader")).to_have_text(["n2"])


def test_nodes_are_found_by_tag_and_policy(fleet: Fleet, console: Page) -> None:
    add_nodes(fleet)
    fleet.root.ctl("set node n3 --tag indoor")
    fleet.root.ctl("create policy global/fans --node-tag indoor --config app:fans=1 --yes")
    fleet.advance(seconds=3)

    console.goto(NODES)
    for query, nodes in (("tags:outdoor", ["n2", "n1"]), ("policies:fans", ["n3"])):
        console.get_by_role("textbox", name="Filter").fill(query)
        console.get_by_role("button", name="Apply").click()
        expect(console.get_by_role("rowheader")).to_have_text(nodes)
    console.get_by_role("searchbox").fill("indoor")
    console.keyboard.press("Enter")
    expect(console.get_by_role("rowheader")).to_have_text(["fans", "n3 indoor"])


def test_bulk_actions_respect_permissions_and_lifecycle_constraints(browser: Browser, fleet: Fleet) -> None:
    add_nodes(fleet)
    with open_console(browser, fleet, fleet.add_user("vic", "viewer")) as page:
        page.goto(NODES)
        page.get_by_text("Actions for all matching nodes").click()
        expect(page.get_by_role("button", name="Quarantine", exact=True)).to_be_disabled()
        expect_visible_text(page.get_by_role("main"), "requires the operator role")

    with open_console(browser, fleet) as page:
        page.goto(f"{NODES}?filter=tags:outdoor")
        page.get_by_text("Actions for all matching nodes").click()
        page.get_by_role("link", name="Quarantine", exact=True).click()
        expect_visible_text(
            page.locator(".effect"),
            "Preview 1 node",
            "Not possible for 1 resource: quarantine is not allowed from quarantined",
        )
        assert_accessible(page)
        page.get_by_label("Reason").fill("storm damage")
        page.get_by_role("button", name="Quarantine").click()
        expect_visible_text(page.locator(".effect"), "1 node changed")
    assert fleet.root.node_ids("phase = QUARANTINED") == ["n1", "n2"]


def test_a_forced_transfer_shows_the_competing_claim(fleet: Fleet, console: Page) -> None:
    zone = fleet.add_controller("zone")
    fleet.partition(zone)
    fleet.advance(seconds=15)
    fleet.root.ctl("federation transfer-authority zone --to global-control --force --reason lost")

    console.goto("/?selected=domains/zone")
    selection = console.get_by_label("Selection")
    expect_visible_text(selection, r"global-control \(forced transfer\) is the master-of-record for zone")
    claim = selection.get_by_text("zone-control may be acting as the master-of-record")
    expect(claim).to_be_visible()
    assert_accessible(console)

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    expect(claim).to_have_count(0)
