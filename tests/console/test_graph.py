"""The graph of a real federation: what it says to whom, and that the reader's view stays."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import Browser, expect

from tests.console.stage import HARBOUR, HARBOUR_ADMIN, MINE, MINE_ADMIN, REGION, RELAY, TOP, Stage
from tests.console.windows import opened

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]


@pytest.mark.parametrize("at", [TOP, REGION, HARBOUR])
def test_a_zones_administrator_sees_what_fails_with_its_relay_and_no_neighbour(
    stage: Stage, at: str
) -> None:
    text = stage.person(HARBOUR_ADMIN, at).read(f"/domains/{HARBOUR}/graph?chosen=nodes/{RELAY}")
    assert re.search(rf"Control would be lost for 1 node \w+ behind {RELAY}", text)
    assert "Traffic that leaves your domain is left out" in text
    assert MINE not in text


def test_nodes_behind_a_cut_are_unknown_above_and_current_at_their_site(stage: Stage) -> None:
    above, site = (
        stage.person(MINE_ADMIN, at).read(f"/domains/{MINE}/graph") for at in (TOP, MINE)
    )
    assert "no link for" in above
    assert "no link for" in site
    assert "unknown for" in above
    assert "unknown for" not in site
    assert f"only a part of {TOP}" in stage.person(at=MINE).read(f"/domains/{TOP}/graph")


def test_the_command_line_shows_the_same_groups(stage: Stage) -> None:
    shown = stage.ctl(HARBOUR_ADMIN, TOP)("get", "graph", HARBOUR, "--grouped").out
    assert re.search(rf"groups/{HARBOUR}/{RELAY}/\S*  GROUP  1 node\s", shown)


def test_zoom_and_place_outlast_an_update_and_folding(stage: Stage, browser: Browser) -> None:
    view = "[canvas.firstElementChild.getBoundingClientRect().width / canvas.firstElementChild.width.baseVal.value"
    view += ", canvas.scrollLeft]"
    with opened(browser, stage.console()) as page:
        page.goto(f"/domains/{TOP}/graph")
        first_zoom, _ = page.evaluate(view)
        page.locator("#canvas").press("+")
        touch = page.context.new_cdp_session(page)
        for kind, spread in (("Start", 40), ("Move", 70), ("Move", 140), ("End", 0)):
            points = [{"x": 400 + side * spread, "y": 300} for side in (-1, 1) if spread]
            touch.send("Input.dispatchTouchEvent", {"type": f"touch{kind}", "touchPoints": points})
        zoom, left = page.evaluate(view)
        assert zoom == pytest.approx(2.5 * first_zoom, rel=0.01)
        page.mouse.move(500, 300)
        page.mouse.down()
        page.mouse.move(440, 300, steps=2)
        page.mouse.up()
        edge = f"{REGION}-n1 {REGION}-n3 --type control --id drawn"
        stage.run(f"create relationship {edge}", REGION)
        try:
            expect(page.locator(".key").first).to_contain_text("control")
            assert page.evaluate(view) == pytest.approx([zoom, left + 60], rel=0.01)
        finally:
            stage.run(f"delete relationship {REGION}/drawn", REGION)
        page.get_by_label(f"Fold {HARBOUR}").press("Enter")
        expect(page.get_by_label(f"Unfold {HARBOUR}")).to_be_focused()
        expect(page.locator("#canvas")).not_to_contain_text(RELAY)
        assert page.evaluate(view)[0] == pytest.approx(zoom, rel=0.01)
