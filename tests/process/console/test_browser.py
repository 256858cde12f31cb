"""The console in a real browser: live updates, stale page warnings, and use without JavaScript or a mouse."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.process.console.consoles import run_console
from tests.process.console.stage import CRANE, HARBOUR, HARBOUR_ADMIN, REGION, RELAY, TOP, SampleFederation
from tests.process.console.windows import open_console_page
from tools.lab.browser import PHONE
from tools.lab.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.timeout(300)

#: The maximum number of key presses from the top of a page to the target element.
MAX_KEYS = 100


@pytest.fixture
def page(browser: Browser, stage: SampleFederation) -> Iterator[Page]:
    with open_console_page(browser, stage.console(HARBOUR_ADMIN)) as page:
        yield page


def test_all_sections_are_visible_and_the_mobile_menu_works_without_javascript(
    stage: SampleFederation, browser: Browser
) -> None:
    with browser.new_context(viewport={"width": 1440, "height": 900}, java_script_enabled=False) as context:
        context.set_default_timeout(DEADLINE_S * 1000)
        page = context.new_page()
        page.goto(stage.console())
        for name in ("Fleet state", "Needs attention", "Rollouts"):
            box = page.get_by_role("heading", name=name, level=2).bounding_box()
            assert box is not None
            assert box["y"] < 700, name
        page.set_viewport_size(PHONE)
        link = page.get_by_role("link", name="Audit log")
        assert not link.is_visible()
        page.get_by_role("button", name="Menu").click()
        link.wait_for()


@pytest.mark.parametrize("has_htmx", [True, False])
def test_graph_keeps_selection_focus_and_scroll_position(
    stage: SampleFederation, browser: Browser, has_htmx: bool
) -> None:
    with open_console_page(browser, stage.console()) as page:
        if not has_htmx:
            page.route("**/htmx.min.js", lambda route: route.fulfill(content_type="text/javascript"))
        relay = page.locator("#canvas").get_by_role("link", name=RELAY)
        relay.focus()
        page.evaluate("scrollTo(0, 150)")
        with page.expect_event("load"):
            page.keyboard.press("Enter")
        stage.run(f"create relationship {RELAY} {CRANE} --type control --id drawn", HARBOUR)
        try:
            expect(page.get_by_label("Traffic legend")).to_contain_text("control")
            expect(relay).to_be_focused()
            expect(relay).to_have_attribute("aria-current", "true")
            assert page.evaluate("scrollY") == 150
        finally:
            stage.run(f"delete relationship {HARBOUR}/drawn", HARBOUR)
        expect(page.get_by_label("Traffic legend")).not_to_contain_text("control")
        page.get_by_label(f"Collapse {HARBOUR}").press("Enter")
        expect(page.get_by_label(f"Expand {HARBOUR}")).to_be_focused()
        expect(relay).to_have_count(0)


def test_actions_are_keyboard_accessible_without_javascript(browser: Browser, stage: SampleFederation) -> None:
    def acknowledged() -> str:
        return str(stage.run("get attention --state acknowledged", HARBOUR))

    reason = "somebody is on the way"
    with open_console_page(browser, stage.console(HARBOUR_ADMIN), scripts=False) as page:
        page.keyboard.press("Tab")
        expect(page.get_by_text("Skip to content")).to_be_focused()
        for name, text in (("Attention", ""), ("Acknowledge", ""), ("reason", reason)):
            _reach(page, name)
            page.keyboard.type(text)
            with page.expect_event("load"):
                page.keyboard.press("Enter")
        wait_until(lambda: reason in acknowledged(), "the acknowledged item")
        page.goto(f"/domains/{HARBOUR}/attention?state=marked")
        page.get_by_role("link", name="Reopen").click()
        page.get_by_role("button", name="Reopen").click()
        wait_until(lambda: reason not in acknowledged(), "the item is open again")


def _reach(page: Page, name: str) -> None:
    """Moves the keyboard focus until it reaches the element with this text or name."""
    for _ in range(MAX_KEYS):
        if page.evaluate("document.activeElement.name || document.activeElement.textContent") == name:
            return
        page.keyboard.press("Tab")
    raise AssertionError(f"the keyboard does not reach {name!r}")


def test_the_picked_domain_survives_opening_a_node(browser: Browser, stage: SampleFederation) -> None:
    with open_console_page(browser, stage.console(), scripts=False) as page:
        page.get_by_label("Selected domain").select_option(REGION)
        page.get_by_role("button", name="Go", exact=True).click()
        page.wait_for_url(f"/domains/{REGION}")
        page.goto(f"/nodes/{CRANE}")
        expect(page.get_by_label("Selected domain")).to_have_value(REGION)
        expect(page.get_by_label("Breadcrumb").get_by_role("link")).to_have_text([TOP, REGION, HARBOUR])


def test_page_updates_automatically(page: Page, stage: SampleFederation) -> None:
    page.goto(f"/nodes/{CRANE}")
    stage.run(f"label node {CRANE} paint=orange", HARBOUR)
    expect(page.get_by_text("orange").first).to_be_visible()
    stage.run(f"label node {CRANE} paint-", HARBOUR)


def test_page_updates_in_a_build_without_htmx(page: Page, stage: SampleFederation) -> None:
    page.route("**/htmx.min.js", lambda route: route.fulfill(content_type="text/javascript"))
    page.goto(f"/nodes/{CRANE}")
    assert page.evaluate("window.htmx") is None
    stage.run(f"label node {CRANE} paint=purple", HARBOUR)
    expect(page.get_by_text("purple").first).to_be_visible()
    stage.run(f"label node {CRANE} paint-", HARBOUR)


def test_page_is_marked_stale_when_the_console_stops(browser: Browser, stage: SampleFederation) -> None:
    with browser.new_context() as context:
        page = context.new_page()
        with run_console(stage.ctl()) as address:
            page.goto(address)
            note = page.get_by_text("Lost connection to the console server")
            expect(note).to_be_hidden()
        expect(note).to_be_visible()


def test_eight_windows_load_and_stay_up_to_date(stage: SampleFederation, browser: Browser) -> None:
    with browser.new_context(viewport=PHONE) as context:
        context.set_default_timeout(DEADLINE_S * 1000)
        for _ in range(8):
            context.new_page().goto(stage.console(HARBOUR_ADMIN))
        stage.run(f"create domain eighth --parent {HARBOUR}", HARBOUR)
        for page in context.pages:
            page.get_by_role("link", name="eighth").first.wait_for()
        stage.run("delete domain eighth", HARBOUR)
