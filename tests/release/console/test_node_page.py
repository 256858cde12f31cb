"""The node page in a browser: its summary, timeline and chain of custody."""

from collections.abc import Iterator

import pytest
from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import Browser, Page, expect

from tests.process.console.stage import (
    ADMIN,
    BUOY,
    GATEWAY,
    HARBOUR,
    HARBOUR_ADMIN,
    NODE,
    REGION,
    SICK,
    SampleFederation,
)
from tests.process.console.windows import BARRIERS, open_console_page
from tools.lab.browser import PHONE, WIDE

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def page(browser: Browser, stage: SampleFederation) -> Iterator[Page]:
    with open_console_page(browser, stage.console(HARBOUR_ADMIN)) as window:
        window.set_viewport_size(WIDE)
        yield window


def test_first_screen_shows_health_drift_and_who_decides(page: Page) -> None:
    page.goto(f"/nodes/{NODE}")

    expect(page.locator("#summary")).to_be_in_viewport(ratio=1)
    expect(page.locator(".answer")).to_have_text(["ok", "drifting", f"{HARBOUR}-control"])
    expect(page.locator("#desired-state")).to_contain_text("should be souverix-rempart-1.5.0")
    expect(page.locator("#authority")).to_contain_text(f"codecs of {REGION}")
    expect(page.locator("#authority")).to_contain_text(f"by user:{ADMIN} decides app version")
    expect(page.get_by_role("row", name="app version")).to_contain_text("souverix-rempart-1.4.6")


def test_timeline_merges_all_kinds(page: Page) -> None:
    page.goto(f"/nodes/{NODE}")

    kinds = set(page.locator(".events .kind").all_inner_texts())
    assert {"connectivity", "lifecycle", "command", "edit"} <= kinds
    for bar in ("Connectivity:", "Lifecycle:"):
        expect(page.locator("#timeline").get_by_role("img", name=bar)).to_be_visible()


def test_timeline_filter_is_in_the_url_and_needs_no_scripts(browser: Browser, stage: SampleFederation) -> None:
    with open_console_page(browser, stage.console(HARBOUR_ADMIN), scripts=False) as page:
        page.goto(f"/nodes/{SICK}?span=day")
        page.get_by_label("Event kind").get_by_role("link", name="Lifecycle").press("Enter")

        expect(page).to_have_url(f"/nodes/{SICK}?kind=lifecycle&span=day#timeline")
        expect(page.locator(".events")).to_contain_text("its disk reports errors")
        assert set(page.locator(".events .kind").all_inner_texts()) == {"lifecycle"}


def test_chain_of_custody_marks_each_link_and_shows_its_evidence(page: Page) -> None:
    page.goto(f"/nodes/{GATEWAY}")

    links = page.locator(".chain > li")
    expect(links).to_contain_text(
        [
            "Hardware origin",
            "Node identity reported",
            "Firmware",
            "Software signatures",
            "SBOM reported",
            "Attestation unknown",
        ]
    )
    links.last.locator("summary").press("Enter")
    expect(links.last.get_by_text("boot cannot be verified without a TPM")).to_be_visible()


@pytest.mark.parametrize("node", [NODE, BUOY])
def test_expanded_page_is_accessible(page: Page, node: str) -> None:
    page.add_init_script(AXE_SCRIPT)
    page.goto(f"/nodes/{node}")
    page.locator("details").evaluate_all("(all) => all.forEach((each) => each.open = true)")

    assert page.evaluate(BARRIERS) == []
    page.emulate_media(color_scheme="dark")
    page.set_viewport_size(PHONE)
    assert page.evaluate(BARRIERS) == []
