"""The attention queue and the menu in a browser."""

import pytest
from playwright.sync_api import Browser, expect

from tests.process.console.stage import CONTESTED, HARBOUR, HARBOUR_ADMIN, REGION, SampleFederation
from tests.process.console.windows import open_console_page

pytestmark = pytest.mark.timeout(300)


def test_the_overview_groups_drift_and_links_to_the_conflicts(browser: Browser, stage: SampleFederation) -> None:
    with open_console_page(browser, stage.console(), scripts=False) as page:
        for kind in ("node-drift", "conflict-open"):
            expect(page.locator(f'a[href$="attention?kind={kind}"]')).to_have_count(1)


def test_the_items_of_a_kind_are_listed_and_snoozed(browser: Browser, stage: SampleFederation) -> None:
    title = f"{len(CONTESTED)} conflicts are open in {HARBOUR}"
    with open_console_page(browser, stage.console(HARBOUR_ADMIN), scripts=False) as page:
        page.get_by_role("link", name="Attention", exact=True).click()
        page.get_by_role("link", name=title).click()
        expect(page.get_by_role("link", name="Resolve")).to_have_count(len(CONTESTED))
        page.get_by_role("link", name="Snooze all shown").click()
        page.get_by_label("Reason").fill("after the shift")
        page.get_by_role("button", name="Snooze").click()
        expect(page.get_by_text("No items of this kind")).to_be_visible()
        page.get_by_role("link", name="Acknowledged or snoozed").click()
        page.get_by_role("link", name="Reopen all shown").click()
        page.get_by_role("button", name="Reopen").click()
        expect(page.get_by_text("No items of this kind")).to_be_visible()


def test_the_menu_follows_a_link_and_leads_back_up(browser: Browser, stage: SampleFederation) -> None:
    with open_console_page(browser, stage.console(), scripts=False) as page:
        page.goto(f"/domains/{HARBOUR}/attention")
        expect(page.get_by_label("Selected domain")).to_have_value(HARBOUR)
        expect(page.locator("#count-nodes")).to_have_text(str(stage.count(at=HARBOUR)))
        page.get_by_role("link", name=f"Up to {REGION}").press("Enter")
        page.wait_for_url(f"/domains/{REGION}/attention")
        expect(page.get_by_label("Selected domain")).to_have_value(REGION)
