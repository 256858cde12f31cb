"""Connectivity states and a disconnected zone's panel in a browser."""

import re

import pytest
from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import Browser, expect

from tests.process.console.stage import ADMIN, HARBOUR, MINE, MINE_ADMIN, REGION, SampleFederation
from tests.process.console.windows import BARRIERS, open_console_page

pytestmark = pytest.mark.timeout(300)


@pytest.mark.parametrize(("user", "peer"), [(ADMIN, MINE), (MINE_ADMIN, REGION)])
def test_disconnected_zone_is_autonomous_on_both_sides(
    browser: Browser, stage: SampleFederation, user: str, peer: str
) -> None:
    with open_console_page(browser, stage.console(user)) as page:
        page.add_init_script(AXE_SCRIPT)
        page.goto(f"/domains/{MINE}")
        panel = page.get_by_role("region", name=f"Link to {peer}")
        expect(panel.get_by_role("heading")).to_contain_text("autonomous")
        meter = panel.get_by_role("meter", name="Sync debt")
        expect(meter).to_have_attribute("aria-valuetext", re.compile("behind"))
        expect(panel).to_contain_text("Expected return unknown")
        expect(panel).to_contain_text("change policies")
        expect(panel.get_by_role("alert")).to_have_count(0)
        assert not page.evaluate(BARRIERS)


def test_nodes_behind_a_partition_show_their_last_known_state(browser: Browser, stage: SampleFederation) -> None:
    with open_console_page(browser, stage.console()) as page:
        page.goto(f"/domains/{MINE}")
        panel = page.get_by_role("region", name=f"Link to {MINE}")
        panel.get_by_role("link", name="nodes were live").press("Enter")
        row = page.get_by_role("row", name=f"{MINE}-n1")
        expect(row).to_contain_text(re.compile(r"was ● live\s+[<\d ]+m ago"))


def test_live_pulses_unless_motion_is_reduced(browser: Browser, stage: SampleFederation) -> None:
    with open_console_page(browser, stage.console()) as page:
        page.goto(f"/domains/{HARBOUR}/nodes")
        symbol = page.locator(".mode > .mode-live").first
        expect(symbol).to_have_css("animation-name", "mode-pulse")
        page.emulate_media(reduced_motion="reduce")
        expect(symbol).to_have_css("animation-name", "none")
