"""The fleet state graph in a browser."""

from collections.abc import Iterator

import pytest
from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import Browser, Locator, Page, expect

from tests.process.console.stage import CRANE, HARBOUR, MINE, NODE, REGION, RELAY, TOP, SampleFederation
from tests.process.console.windows import BARRIERS, open_console_page
from tests.release.console.in_process import expect_visible_text, open_details
from tools.lab.browser import PHONE, WIDE

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def page(browser: Browser, stage: SampleFederation) -> Iterator[Page]:
    """The overview without JavaScript, which none of the graph's controls need."""
    with open_console_page(browser, stage.console(), scripts=False) as page:
        page.set_viewport_size(WIDE)
        yield page


def row(page: Page, vertex: str) -> Locator:
    return page.locator(f'[id="branch/{vertex}"] > .row')


def choose(page: Page, switch: str, choice: str) -> None:
    page.get_by_role("navigation", name=switch).get_by_role("link", name=choice, exact=True).click()


def test_the_first_screen_shows_every_domain_with_its_authority(page: Page) -> None:
    for domain, level in {TOP: "global", REGION: "regional", HARBOUR: "local", MINE: "local"}.items():
        card = row(page, f"domains/{domain}").locator(".vertex")
        expect(card).to_be_in_viewport(ratio=1)
        expect(card.get_by_title("Authority level")).to_have_text(level)
    colours = page.get_by_title("Authority level").evaluate_all(
        "levels => Object.fromEntries(levels.map(each => [each.textContent, getComputedStyle(each).color]))"
    )
    assert len(set(colours.values())) == len(colours)
    expect(row(page, f"domains/{HARBOUR}")).to_contain_text("4 open conflicts")
    expect(page.locator("#canvas").get_by_text("open conflicts")).to_have_count(1)
    expect(row(page, f"domains/{MINE}")).to_contain_text("unreachable for")
    expect_visible_text(page.get_by_role("heading", level=1), r"\d+ nodes are live")
    expect_visible_text(open_details(page, "Connectivity and health"), r"live \d+", r"healthy \d+")


def select(page: Page, domain: str) -> Locator:
    row(page, f"domains/{domain}").locator(".name").click()
    return page.get_by_label("Selection")


def test_a_selected_domain_shows_its_master_of_record_and_autonomy(page: Page) -> None:
    expect_visible_text(select(page, MINE), f"{MINE}-control is the master-of-record", "may change policies")


def test_sync_links_show_mode_direction_lag_and_backlog(page: Page) -> None:
    open_link, lost_link = (row(page, f"domains/{domain}").locator(".edge") for domain in (REGION, MINE))
    expect(open_link.locator(".two-way")).to_be_visible()
    expect_visible_text(lost_link, "disconnected")
    expect(lost_link.locator(".two-way")).to_have_count(0)
    expect_visible_text(select(page, REGION), r"continuous, syncing Lag \d+s Backlog ↓ \d+ queued")
    expect_visible_text(select(page, MINE), r"continuous, disconnected Lag \d")


def test_domains_expand_down_to_relays_and_nodes(page: Page) -> None:
    page.get_by_label(f"Collapse {REGION}", exact=True).click()
    expect(row(page, f"domains/{REGION}")).to_contain_text("subdomain offline")
    expect(row(page, f"nodes/{RELAY}")).to_have_count(0)
    page.get_by_label(f"Expand {REGION}").press("Enter")
    group = row(page, f"groups/{HARBOUR}/{RELAY}/")
    group.get_by_label("Expand").press("Enter")
    group.get_by_text(CRANE).press("Enter")
    page.get_by_label("Selection").get_by_role("link", name="View node").click()
    page.wait_for_url(f"/nodes/{CRANE}")


def test_one_switch_colours_the_nodes_and_the_legend_explains_them(page: Page) -> None:
    open_details(page, "View")
    for colour, title in (
        ("Health", f"{MINE}-n1: was healthy"),
        ("Drift", f"{NODE}: drifting"),
        ("Version", f"{CRANE}: 1.4.5"),
        ("Connectivity", f"{CRANE}: live"),
    ):
        choose(page, "Colour by", colour)
        expect(page.get_by_title(title)).to_be_visible()
        expect_visible_text(page.get_by_label("Node legend"), title.partition(": ")[2].removeprefix("was "))
    choose(page, "Colour by", "Rollout")
    choose(page, "Rollout", f"{HARBOUR}/clocks")
    expect(page.get_by_title(f"{HARBOUR}-n14: updated")).to_be_visible()
    expect(page.get_by_title(f"{CRANE}: not in this rollout")).to_be_visible()


def test_policies_and_trust_domains_are_outlined(page: Page) -> None:
    open_details(page, "View")
    for outline, choice, domain in (("Policy", f"{MINE}/base", MINE), ("Trust domain", HARBOUR, HARBOUR)):
        choose(page, "Outline", outline)
        choose(page, "Boundary", choice)
        expect(page.locator("#canvas .boundary")).to_have_id(f"branch/domains/{domain}")


def test_a_relay_shows_its_failure_impact_and_relationships(page: Page) -> None:
    expect_visible_text(open_details(page, "Legend").get_by_label("Traffic legend"), "signalling", "media", "bypass")
    row(page, f"nodes/{RELAY}").get_by_role("link").click()
    expect(row(page, f"groups/{HARBOUR}/{RELAY}/")).to_contain_text("affected")
    expect(page.get_by_label("Selection")).to_contain_text("Control would be lost for 1 node")
    expect(page.get_by_label("Selection")).to_contain_text("Signalling")


def test_the_graph_is_accessible_and_needs_no_sideways_scrolling(browser: Browser, stage: SampleFederation) -> None:
    with open_console_page(browser, stage.console()) as page:
        page.add_init_script(AXE_SCRIPT)
        page.goto(f"/?colour=rollout&outline=policy&selected=domains/{MINE}")
        for size in (WIDE, PHONE):
            page.set_viewport_size(size)
            page.emulate_media(color_scheme="dark" if size is WIDE else "light")
            assert page.evaluate(BARRIERS) == []
            assert page.evaluate("canvas.scrollWidth - canvas.clientWidth") == 0
            expect(page.get_by_role("link", name="Close")).to_be_in_viewport()


def test_the_heat_map_leads_to_the_drifting_nodes(page: Page) -> None:
    open_details(page, "Drift by domain").locator("td.heat a").first.click()
    expect(page.get_by_role("link", name=NODE)).to_be_visible()
