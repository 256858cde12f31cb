"""The overview's first screen in a browser: what it says, and how few words it needs."""

import re

import pytest
from playwright.sync_api import Page, expect

from tests.fleet.fleet import Controller, Fleet
from tests.release.console.in_process import assert_accessible, expect_visible_text

pytestmark = pytest.mark.timeout(300)

#: The budget of the first screen, including the menu and the side panels.
MAX_WORDS = 165

#: Returns the words and numbers that are visible without scrolling.
VISIBLE_WORDS = r"""() => {
  const words = [], texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT), range = new Range();
  for (let text; (text = texts.nextNode()); ) {
    if (!text.parentElement.checkVisibility() || text.parentElement.closest(".unseen, .skip")) continue;
    for (const word of text.data.matchAll(/\S*[\p{L}\p{N}]\S*/gu)) {
      range.setStart(text, word.index);
      range.setEnd(text, word.index + word[0].length);
      const box = range.getBoundingClientRect();
      if (box.width && box.top < innerHeight) words.push(word[0]);
    }
  }
  return words;
}"""


def add_sites(fleet: Fleet) -> Controller:
    """Adds the demo's tree with a relay, drift and a rollout, and returns `zone-a1`."""
    region = fleet.add_controller("region-a", level="regional")
    zone, harbour = (fleet.add_controller(name, region) for name in ("zone-a1", "zone-a2"))
    island = fleet.add_air_gapped_controller("island")
    fleet.root.ctl("set authority island --sync manual")
    fleet.root.send_bundle(island)
    for controller, name, count in ((zone, "a", 4), (harbour, "b", 3), (island, "i", 2)):
        for number in range(count):
            fleet.add_node(f"{name}{number}", controller, settings={"software_version": "1.0.0"})
    fleet.add_node("ferry", harbour, relay=fleet.add_relay("harbour-relay", harbour))
    zone.ctl("set desired-state a0 --version app=9.0.0")
    harbour.ctl("create policy zone-a2/gateway --config app:port=1 --wave 25% --soak-time 1h --yes")
    fleet.advance(seconds=15)
    island.send_bundle(fleet.root)
    fleet.advance(seconds=70)
    return zone


def read_first_screen(page: Page) -> str:
    """Checks the word budget and that the whole graph fits, and returns the visible words."""
    page.goto("/")
    expect(page.locator("#canvas")).to_be_in_viewport(ratio=1)
    words = page.evaluate(VISIBLE_WORDS)
    assert len(words) <= MAX_WORDS, words
    return " ".join(words)


def test_the_first_screen_is_calm_and_names_only_the_disconnected_site(fleet: Fleet, console: Page) -> None:
    zone = add_sites(fleet)
    headline, panels = console.locator(".headline"), console.locator(".side")

    words = read_first_screen(console)
    expect_visible_text(headline, r"1 site is autonomous\. 9 nodes are live, and 2 were healthy 1 minute ago\.")
    assert not re.search(r"may be|unknown|disconnected|Master-of-record|Autonomy", words)
    expect(console.get_by_role("main")).not_to_contain_text("*")
    assert (words.split().count("9"), words.split().count("1m")) == (1, 1)

    fleet.partition(zone)
    fleet.advance(seconds=130)

    read_first_screen(console)
    expect_visible_text(headline, r"2 sites are autonomous\. 5 nodes are live, and 6 were healthy up to 3 minutes ago")
    expect(headline.locator(".warn")).to_have_text("zone-a1 has been disconnected for 2 minutes.")
    expect_visible_text(panels, "may be missing")
    assert_accessible(console)


def test_a_last_known_state_keeps_its_colour_but_is_muted_and_marked(fleet: Fleet, console: Page) -> None:
    zone = fleet.add_controller("zone")
    fleet.add_node("near")
    fleet.add_node("far", zone)
    fleet.advance(seconds=15)
    fleet.partition(zone)
    fleet.advance(seconds=60)

    for colour, state in (("connectivity", "live"), ("health", "healthy")):
        console.goto(f"/?colour={colour}")
        current, last_known = (
            console.get_by_title(title).locator(".symbol") for title in (f"near: {state}", f"far: was {state}")
        )
        expect(last_known).to_have_css("color", current.evaluate("symbol => getComputedStyle(symbol).color"))
        expect(last_known).not_to_have_css("opacity", "1")
        expect(last_known).to_have_css("outline-style", "dashed")
        expect(current).to_have_css("outline-style", "none")
        bar = console.locator("#canvas").get_by_role("img", name=f"{state} 50 %, was {state} 50 %")
        expect(bar.locator(".hatch")).to_have_attribute("width", "50.00%")
