"""The rollout page and the policy editor in a browser."""

import pytest
from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import Browser, Page, expect

from tests.process.console.stage import HARBOUR, HARBOUR_ADMIN, MINE, REGION, SampleFederation
from tests.process.console.windows import BARRIERS, open_console_page
from tests.release.console.crawl import Document
from tests.release.console.figures import Figures, agrees
from tools.lab.browser import PHONE, WIDE

pytestmark = pytest.mark.timeout(300)


def check_accessibility(page: Page) -> None:
    for size in (PHONE, WIDE):
        page.emulate_media(color_scheme="dark" if size is PHONE else "light")
        page.set_viewport_size(size)
        assert not page.evaluate(BARRIERS)


def test_waves_are_shown_by_domain(browser: Browser, stage: SampleFederation) -> None:
    url = f"/domains/{REGION}/rollouts/codecs"
    with open_console_page(browser, stage.console()) as page:
        page.add_init_script(AXE_SCRIPT)
        page.goto(url)
        check_accessibility(page)
        expect(page.locator(".waves tbody th").first).to_contain_text(f"{MINE} ◆ autonomous")
        expect(page.locator(".waves [aria-current]")).to_have_text("first waiting here")
        page.locator(".waves").get_by_role("link", name=HARBOUR).click()
        expect(page.locator(".verdict")).to_contain_text(f"Waiting in {HARBOUR}")
    figures = Figures(stage.client())
    for key, text in Document(stage.http().get(url)).figures:
        assert not key.startswith("rollout") or agrees(text, figures.expected(key)), key


def test_a_failed_rollout_is_not_safe_to_advance(browser: Browser, stage: SampleFederation) -> None:
    with open_console_page(browser, stage.console(HARBOUR_ADMIN)) as page:
        page.add_init_script(AXE_SCRIPT)
        page.goto(f"/domains/{HARBOUR}/jobs/recalibrate")
        check_accessibility(page)
        expect(page.locator(".verdict")).to_contain_text("Not safe to advance Why 1 node failed")


def test_the_editor_leads_from_an_error_to_the_plan(browser: Browser, stage: SampleFederation) -> None:
    with open_console_page(browser, stage.console(HARBOUR_ADMIN)) as page:
        page.add_init_script(AXE_SCRIPT)
        page.goto(f"/do/create-policy?domain={HARBOUR}")
        editor, preview = page.get_by_label("Policy YAML"), page.get_by_role("button", name="Preview")
        editor.fill(editor.input_value().replace("NAME", "winter").replace("60s", "60"))
        with page.expect_event("load"):
            preview.click()
        check_accessibility(page)
        page.get_by_role("link", name="Line 12").press("Enter")
        page.keyboard.type("s")
        with page.expect_event("load"):
            preview.click()
        check_accessibility(page)
        expect(page.locator(".review")).to_contain_text("nodes to update")
        editor.press("#")
        expect(page.get_by_role("button", name="Create policy")).to_be_disabled()
