"""The console with 1,000 zones in a browser."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Locator, Page, expect

from tests.fleet.fleet import Fleet
from tests.fleet.wide import add_regions
from tests.process.console.windows import BARRIERS
from tests.release.console.in_process import assert_accessible, expect_visible_text, open_details, run_fleet
from tools.lab.browser import PHONE

pytestmark = pytest.mark.timeout(600)

HEALTHY_ZONES = "domain-groups/region-0/healthy"


@pytest.fixture(scope="module")
def fleet(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """Ten regions of 100 zones. In each region, two zones are partitioned, two have failed and two drift."""
    with run_fleet(tmp_path_factory.mktemp("fleet")) as fleet:
        add_regions(fleet, regions=10, zones=1000)
        yield fleet


def card(page: Page, vertex: str) -> Locator:
    return page.locator(f'[id="branch/{vertex}"] > .row > .vertex')


def test_healthy_zones_are_grouped_and_exceptions_are_shown(console: Page) -> None:
    for number in range(10):
        expect(card(console, f"domains/region-{number}")).to_be_visible()

    console.goto("/domains/region-0?colour=health")
    expect_visible_text(card(console, HEALTHY_ZONES), "94 domains", "healthy")
    expect(card(console, "domains/z0000")).to_have_count(0)
    for zone in ("z0003", "z0053"):
        expect_visible_text(card(console, f"domains/{zone}"), "autonomous unreachable for")
    for zone in ("z0005", "z0055"):
        expect(card(console, f"domains/{zone}").get_by_title("failed")).to_be_visible()


def test_each_domain_shows_its_node_count_and_drift(console: Page) -> None:
    console.goto("/domains/region-0?colour=drift")
    for domain, nodes, drifting in (("region-0", "100 nodes", "2 drifting"), ("z0007", "1 node", "drifting")):
        expect_visible_text(card(console, f"domains/{domain}"), nodes)
        expect(card(console, f"domains/{domain}").get_by_title("drifting")).to_have_text(drifting)
    expect_visible_text(open_details(console, "Drift by domain"), r"z0007 1 100\s*%")


def tab_to(page: Page, link_id: str) -> None:
    for _ in range(150):
        page.keyboard.press("Tab")
        if page.evaluate("document.activeElement.id") == link_id:
            return
    pytest.fail(f"the Tab key does not reach {link_id}")


def test_the_keyboard_leads_from_the_overview_to_a_grouped_zone(console: Page) -> None:
    group = "toggle/domain-groups/region-9/healthy"
    for link_id in ("toggle/domains/region-9", group, f"{group}/0", "domains/z0900"):
        tab_to(console, link_id)
        with console.expect_navigation():
            console.keyboard.press("Enter")
        expect(console.locator(":focus")).to_have_id(link_id)
        expect(console.locator(":focus")).to_be_in_viewport()
    expect_visible_text(console.get_by_label("Selection"), "z0900-control is the master-of-record")


def test_pages_are_accessible_and_need_no_sideways_scrolling(console: Page) -> None:
    for path in ("/?expanded=domains/region-0", "/domains/z0003", "/domains/global/attention"):
        console.goto(path)
        assert_accessible(console)
        console.emulate_media(color_scheme="dark")
        assert console.evaluate(BARRIERS) == []
        console.set_viewport_size(PHONE)
        for canvas in console.locator("#canvas").all():
            assert canvas.evaluate("canvas => canvas.scrollWidth - canvas.clientWidth") == 0
