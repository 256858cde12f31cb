"""Rollouts, the preview of a policy and the hand-over say what is so, also to one zone and across a cut."""

from __future__ import annotations

import re

import pytest

from tests.console.stage import (
    HARBOUR,
    HARBOUR_ADMIN,
    MINE,
    MINE_ADMIN,
    NODE,
    REGION,
    REGION_ADMIN,
    TOP,
    Stage,
)

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]

PAUSED = f"domains/{HARBOUR}/rollouts/recalibrate"


@pytest.mark.parametrize(
    ("user", "zone", "at"), [(HARBOUR_ADMIN, HARBOUR, TOP), (MINE_ADMIN, MINE, MINE)]
)
def test_a_zone_sees_its_share_and_who_decides(stage: Stage, user: str, zone: str, at: str) -> None:
    person = stage.person(user, at)
    assert "codecs" in person.read(f"/domains/{zone}/rollouts")
    share = person.read(f"/domains/{zone}/rollouts/{REGION}.codecs")
    assert ("state as of" in share) == (zone == MINE)
    assert f"{zone}-n" in share
    assert f"{REGION}-n1" not in share
    assert f"Only an administrator of {REGION} can pause" in share
    assert f"of {REGION} can hand {zone} over" in person.read(f"/domains/{zone}/authority")


def test_a_rollout_with_too_many_failures_offers_only_what_helps(stage: Stage) -> None:
    person = stage.person(HARBOUR_ADMIN)
    page = person.read(f"/{PAUSED}")
    assert "Why it paused The update of 1 node failed, the limit is 1. " in page
    buttons = ("Retry rollout", "Allow more failures", "Resume rollout", "Undo rollout")
    assert [each in page for each in buttons] == [True, True, False, False]
    assert "it would stay paused" in person.ask("resume-rollout", name=PAUSED)
    assert "to update" in person.ask("tolerate-failures", name=PAUSED, **{"max-failures": "5"})


def test_a_rollout_without_a_target_names_the_fields_to_fill(stage: Stage) -> None:
    asked = stage.person(HARBOUR_ADMIN).ask("start-rollout", domain=HARBOUR, id="empty")
    assert "Version The rollout brings its nodes nothing; give “Version”" in asked


def test_the_form_of_a_policy_shows_values_and_what_overrules_them(stage: Stage) -> None:
    shown = stage.person(HARBOUR_ADMIN).ask(
        "create-policy", domain=HARBOUR, id="unwritten", config="heater=eco\nlimit=1"
    )
    assert re.search(r'heater "[^"]+" "eco" buoy-1', shown)
    assert f"limit The node's own value wins {NODE}" in shown


def test_the_hand_over_of_a_cut_off_zone_waits_and_can_be_cancelled(stage: Stage) -> None:
    person, form = stage.person(REGION_ADMIN), {"domain": MINE, "to": f"{REGION}-control"}
    asked = person.ask("transfer-authority", **form)
    assert f"Decides afterwards {REGION}-control" in asked
    assert "will wait until it is back" in asked
    try:
        assert f"waits until {MINE}-control has released" in person.do("transfer-authority", **form)
    finally:
        cancelled = person.do("cancel-transfer", domain=MINE, to=f"{MINE}-control")
    assert f"cancelled: {MINE}-control decides" in cancelled
