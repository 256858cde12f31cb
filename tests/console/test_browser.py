"""The console in a real browser: it updates itself, hides no silence, and needs neither scripts nor a mouse."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.console.consoles import showing
from tests.console.stage import CRANE, HARBOUR, HARBOUR_ADMIN, Stage
from tests.console.windows import opened
from tools.lab.waiting import wait_until

#: Most keys from the beginning of a page to what the keyboard is to reach.
MAX_KEYS = 100

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]


@pytest.fixture
def page(browser: Browser, stage: Stage) -> Iterator[Page]:
    with opened(browser, stage.console(HARBOUR_ADMIN)) as page:
        yield page


def test_the_keyboard_leads_to_an_action_without_scripts(browser: Browser, stage: Stage) -> None:
    def acknowledged() -> str:
        return str(stage.run("get attention --state acknowledged", HARBOUR))

    reason = "somebody is on the way"
    with opened(browser, stage.console(HARBOUR_ADMIN), scripts=False) as page:
        page.keyboard.press("Tab")
        expect(page.get_by_text("Skip to content")).to_be_focused()
        for name, text in (("Attention", ""), ("Acknowledge", ""), ("reason", reason)):
            _reach(page, name)
            page.keyboard.type(text)
            with page.expect_event("load"):
                page.keyboard.press("Enter")
        wait_until(lambda: reason in acknowledged(), "the acknowledged item")
        page.goto(f"/domains/{HARBOUR}/attention?state=marked")
        page.get_by_role("link", name="Open again").click()
        page.get_by_role("button", name="Open again").click()
        wait_until(lambda: reason not in acknowledged(), "the item is open again")


def _reach(page: Page, name: str) -> None:
    """Goes from one element to the next until that with this text or name."""
    for _ in range(MAX_KEYS):
        if (
            page.evaluate("document.activeElement.name || document.activeElement.textContent")
            == name
        ):
            return
        page.keyboard.press("Tab")
    raise AssertionError(f"the keyboard does not reach {name!r}")


def test_a_change_appears_by_itself(page: Page, stage: Stage) -> None:
    page.goto(f"/nodes/{CRANE}")
    stage.run(f"label node {CRANE} paint=orange", HARBOUR)
    expect(page.get_by_text("orange").first).to_be_visible()
    stage.run(f"label node {CRANE} paint-", HARBOUR)


def test_a_page_is_marked_as_old_when_the_console_has_ended(browser: Browser, stage: Stage) -> None:
    with browser.new_context() as context:
        page = context.new_page()
        with showing(stage.ctl()) as address:
            page.goto(address)
            note = page.get_by_text("The console itself does not answer")
            expect(note).to_be_hidden()
        expect(note).to_be_visible()


def test_looking_back_begins_at_the_present(page: Page) -> None:
    field = page.get_by_label("Look back to")
    field.focus()
    expect(field).not_to_have_value("")
    page.get_by_role("button", name="Show").click()
    expect(page.get_by_role("status")).to_contain_text("This is the past")
