"""The first screen is true for each person at each controller, in any number of windows."""

from __future__ import annotations

import pytest
from playwright.sync_api import Browser

from tests.console.stage import ADMIN, HARBOUR, HARBOUR_ADMIN, MINE, MINE_ADMIN, REGION, TOP, Stage
from tools.lab.browser import PHONE
from tools.lab.waiting import DEADLINE_S

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]


@pytest.mark.parametrize("user", [ADMIN, MINE_ADMIN])
def test_a_site_that_is_cut_off_opens_on_its_own_domain(stage: Stage, user: str) -> None:
    page = stage.person(user, MINE).read("/")
    assert f"{stage.count(at=MINE)} nodes in {MINE}" in page
    assert f"{MINE} is cut off from {REGION}" in page
    assert "may change policies" in page
    assert "Unreachable for" not in page


def test_a_site_says_that_it_knows_only_a_part_of_the_fleet(stage: Stage) -> None:
    assert "these numbers are incomplete" in stage.person(ADMIN, MINE).read(f"/domains/{TOP}")


def test_nodes_behind_a_cut_are_healthy_only_where_they_are_heard(stage: Stage) -> None:
    assert "healthy 0 " in stage.person().read(f"/domains/{MINE}")
    assert "healthy 0 " not in stage.person(MINE_ADMIN).read("/")


def test_a_linked_zone_is_not_called_in_sync_because_its_backlog_is_unknown(stage: Stage) -> None:
    page = stage.person(HARBOUR_ADMIN, REGION).read("/")
    assert "What waits there for this controller is not measured here" in page
    assert "in sync" not in page


def test_somebody_with_two_zones_is_led_to_both_and_to_nothing_above(stage: Stage) -> None:
    for zone in ("east", "west"):
        stage.run(f"create domain {zone} --parent {TOP}")
        stage.run(f"create role-binding {zone}/tom --role viewer --member user:tom")
    page = stage.http("tom", TOP).get("/").text
    for zone in ("east", "west"):
        stage.run(f"delete role-binding {zone}/tom")
        stage.run(f"delete domain {zone}")
        assert f'href="/domains/{zone}"' in page
    assert f'href="/domains/{TOP}' not in page


def test_eight_windows_load_and_stay_up_to_date(stage: Stage, browser: Browser) -> None:
    with browser.new_context(viewport=PHONE) as context:
        context.set_default_timeout(DEADLINE_S * 1000)
        for _ in range(8):
            context.new_page().goto(stage.console(HARBOUR_ADMIN))
        stage.run(f"create domain eighth --parent {HARBOUR}", HARBOUR)
        for page in context.pages:
            page.get_by_role("link", name="eighth").wait_for()
        stage.run("delete domain eighth", HARBOUR)


def test_all_parts_are_in_sight_and_a_phone_has_the_menu_without_scripts(
    stage: Stage, browser: Browser
) -> None:
    with browser.new_context(
        viewport={"width": 1440, "height": 900}, java_script_enabled=False
    ) as context:
        context.set_default_timeout(DEADLINE_S * 1000)
        page = context.new_page()
        page.goto(stage.console())
        for name in ("Health", "Drift by domain", "Needs attention", "Rollouts"):
            box = page.get_by_role("heading", name=name, level=2).bounding_box()
            assert box is not None
            assert box["y"] < 700, name
        page.set_viewport_size(PHONE)
        link = page.get_by_role("link", name="Audit log")
        assert not link.is_visible()
        page.get_by_role("button", name="Menu").click()
        link.wait_for()
