"""The console in a real browser: it updates itself, hides no silence, and can be used by everybody."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, Page, ViewportSize, expect

from tests.e2e.consoles import showing
from tests.e2e.ctl import Ctl
from tests.varied_fleet import (
    HARBOUR,
    MINE,
    NODE,
    REGION,
    SICK,
    TOP,
    VariedFleet,
    varied_fleet,
)
from tools.lab.browser import PHONE, WIDE, chromium
from tools.lab.waiting import DEADLINE_S, wait_until

PAUSE = f"/do/pause-rollout?name=domains/{HARBOUR}/rollouts/gateway"
ON_MANY = f"/do/quarantine?domain={HARBOUR}&filter="

#: Most keys from the beginning of a page to what the keyboard is to reach.
MAX_KEYS = 100

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("outside"), pytest.mark.timeout(300)]

# Otherwise it waits five seconds, whatever the page's timeout is.
expect.set_options(timeout=DEADLINE_S * 1000)


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[VariedFleet]:
    with varied_fleet(tmp_path_factory.mktemp("federation")) as fleet:
        yield fleet


@pytest.fixture(scope="module")
def browser(outside: None) -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture(scope="module")
def address(fleet: VariedFleet) -> Iterator[str]:
    """The address with the key."""
    with showing(fleet.ctl) as address:
        yield address


@contextmanager
def opened(browser: Browser, address: str, *, scripts: bool = True) -> Iterator[Page]:
    """A page that has opened the console. What the browser complains about, and requests to others, fail the test."""
    home = address.partition("?")[0]
    complaints: list[str] = []
    with browser.new_context(base_url=home, java_script_enabled=scripts) as context:
        context.set_default_timeout(DEADLINE_S * 1000)
        page = context.new_page()
        page.on("console", lambda message: complaints.append(message.text))
        page.on("pageerror", lambda error: complaints.append(str(error)))
        page.on("request", lambda request: _check_host(request.url, home, complaints))
        page.goto(address)
        yield page
    assert not complaints


def _check_host(url: str, home: str, complaints: list[str]) -> None:
    if not url.startswith(home):
        complaints.append(f"request to {url}")


@pytest.fixture
def page(browser: Browser, address: str) -> Iterator[Page]:
    with opened(browser, address) as page:
        yield page


@pytest.mark.parametrize(("theme", "size"), [("light", WIDE), ("dark", PHONE)])
def test_no_page_keeps_anybody_out(
    page: Page, fleet: VariedFleet, theme: Literal["light", "dark"], size: ViewportSize
) -> None:
    page.emulate_media(color_scheme=theme)
    page.set_viewport_size(size)
    problems = []
    for address in (*fleet.addresses().values(), PAUSE, ON_MANY):
        answer = page.goto(address)
        assert answer is not None
        assert answer.ok, address
        found = Axe().run(page).response["violations"]
        problems += [(address, each["help"], each["nodes"][0]["html"]) for each in found]
        if page.evaluate("document.documentElement.scrollWidth > innerWidth"):
            problems.append((address, "wider than the screen", ""))
    assert not problems


def test_everything_can_be_read_and_done_without_scripts(
    browser: Browser, address: str, fleet: VariedFleet
) -> None:
    with opened(browser, address, scripts=False) as page:
        for each in fleet.addresses().values():
            page.goto(each)
            expect(page.locator("h1")).to_be_visible()
        page.goto("/")
        page.get_by_role("link", name="gateway", exact=True).click()
        page.get_by_role("link", name="Pause rollout").click()
        page.get_by_role("button", name="Pause rollout").click()
    wait_until(lambda: _is_paused(fleet.ctl), "the pause")


def _is_paused(ctl: Ctl) -> bool:
    rollout = ctl("get", "rollout", f"{HARBOUR}/gateway", "-o", "json").json["rollout"]
    return bool(rollout["state"] == "ROLLOUT_STATE_PAUSED")


# It stands before the next test, because that one acknowledges the first item.
def test_a_few_steps_from_the_overview_show_who_is_cut_off_and_why_a_node_is_not_updated(
    page: Page,
) -> None:
    page.get_by_role("link", name=f"{MINE}-control").click()
    expect(page.locator("h1")).to_contain_text("Topology")
    page.goto("/")
    page.get_by_role("searchbox").fill(SICK.removeprefix("north-"))
    page.get_by_role("button", name="Find").first.click()
    page.get_by_role("link", name=SICK).click()
    page.get_by_role("link", name="gateway").click()
    expect(page.get_by_role("row", name=SICK)).to_contain_text("away")


def test_the_keyboard_alone_leads_from_the_overview_to_an_action(
    page: Page, fleet: VariedFleet
) -> None:
    page.keyboard.press("Tab")
    expect(page.get_by_text("Skip to content")).to_be_focused()
    for name in ("Next step", "Acknowledge"):
        _reach(page, name)
        page.keyboard.press("Enter")
    page.wait_for_url("**/do/acknowledge?*")
    _reach(page, "reason")
    page.keyboard.type("somebody is on the way")
    page.keyboard.press("Enter")
    wait_until(lambda: _acknowledged(fleet.ctl), "the acknowledged item")
    page.get_by_text("Accepted: Acknowledge").wait_for()
    page.goto(f"/domains/{TOP}/attention")
    page.get_by_text("somebody is on the way").locator("..").get_by_text("Next step").click()
    page.get_by_role("link", name="Open again").click()
    page.get_by_role("button", name="Open again").click()
    wait_until(lambda: not _acknowledged(fleet.ctl), "the item is open again")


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


def _acknowledged(ctl: Ctl) -> bool:
    return bool(ctl("get", "attention", "--state", "acknowledged", "-o", "json").json.get("items"))


def test_a_change_appears_by_itself(page: Page, fleet: VariedFleet) -> None:
    page.goto(f"/nodes/{NODE}")
    fleet.ctl("set", "desired-state", NODE, "--target-version", "2.7")
    expect(page.get_by_text("2.7").first).to_be_visible()


def test_a_page_is_marked_as_old_when_the_console_has_ended(
    browser: Browser, fleet: VariedFleet
) -> None:
    with browser.new_context() as context:
        page = context.new_page()
        with showing(fleet.ctl) as address:
            page.goto(address)
            note = page.get_by_text("The console itself does not answer")
            expect(note).to_be_hidden()
        expect(note).to_be_visible()


def test_a_value_that_lost_a_conflict_is_restored_from_the_overview(page: Page) -> None:
    page.get_by_role("link", name="conflict", exact=True).click()
    page.get_by_role("link", name="Restore this value").click()
    expect(page.get_by_role("main")).to_contain_text(
        f"The value of {TOP}-control for domains/{REGION}/policies/radio"
    )
    page.get_by_role("button", name="Restore this value").click()
    expect(page.get_by_role("status")).to_contain_text("Accepted: Restore this value")
    expect(page.get_by_role("main")).to_contain_text("None are open")


def test_looking_back_begins_at_the_present(page: Page) -> None:
    field = page.get_by_label("Look back to")
    field.focus()
    expect(field).not_to_have_value("")
    page.get_by_role("button", name="Show").click()
    expect(page.get_by_role("status")).to_contain_text("This is the past")
