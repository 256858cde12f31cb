"""Nodes that wait, are offline or join later defeat neither waves, nor the disruption budget, nor the status."""

from __future__ import annotations

import re

import pytest

from tests.fleet.sites import RESTART_S, Sites, format_window

LAB_WAVE = {"name": "lab", "nodeFilter": "id = lab"}
LAB = {"waves": [LAB_WAVE], "soakTime": "10s"}
RINGS = {"waves": [LAB_WAVE, {"name": "pilot", "nodeFilter": "id = pilot"}], "soakTime": "10s"}
SIDES = {"waves": [{"nodeFilter": "labels.side = a"}], "soakTime": "10s"}

#: A node ID that a 99 % wave of the policy global/sip does not include.
OUTSIDE_99_PERCENT = "n70"


def test_waves_keep_their_order_in_a_maintenance_window(sites: Sites) -> None:
    """The lab may be updated at any time, and production only in its window. The release fails only in production."""
    zone = sites.fleet.add_controller("zone")
    lab = sites.add_node("lab")
    pilot, other = sites.add_node("pilot", zone), sites.add_node("n1", zone)
    pilot.crashes_on = other.crashes_on = "2.0"
    sites.start(strategy := RINGS | {"onFailure": "abort"})
    sites.ctl("set domain zone --yes --maintenance-window", window := format_window(3, 120))

    sites.push("2.0", strategy)
    sites.wait(60)

    status = sites.ctl("rollout status global/sip").out
    assert (lab.version, sites.get_state()) == ("2.0", "RUNNING")
    assert re.search(rf"pilot: 1 node waiting, such as pilot until \S+T{window[:5]}:00Z", status)
    assert (
        f"domains/zone allows changes only during {window}; to proceed without this wave" in status
    )
    assert not sites.fleet.root.attention("ROLLOUT_BLOCKED")

    sites.wait_until(lambda: pilot.restarts)
    sites.wait(50)
    assert (other.versions, sites.get_state(), lab.version) == ([], "ABORTED", "1.0")


def test_one_frozen_zone_holds_the_promotion_only_until_its_wave_has_evidence(sites: Sites) -> None:
    frozen = sites.fleet.add_controller("frozen")
    sites.add_node("lab")
    late, early = sites.add_node("n1", frozen), sites.add_node("n2")
    sites.start(LAB)
    sites.ctl("set domain frozen --yes --freeze '2000-01-01/2100-01-01 holidays'")
    sites.ctl("set desired-state n2 --maintenance-window", format_window(3, 120))

    sites.push("2.0", LAB)
    sites.wait(60)
    assert sites.get_state() == "RUNNING"

    sites.wait_until(lambda: sites.get_state() == "TAIL", step_s=10)
    assert (early.versions, late.versions) == (["2.0"], [])


@pytest.mark.parametrize("first_wave", [LAB_WAVE, {"percent": 99}])
def test_production_is_not_the_canary_while_the_lab_awaits_its_window(
    sites: Sites, first_wave: dict[str, object]
) -> None:
    lab, production = sites.add_node("lab"), sites.add_node(OUTSIDE_99_PERCENT)
    sites.start(strategy := LAB | {"waves": [first_wave]})
    sites.ctl("set desired-state lab --maintenance-window", format_window(2, 120))

    sites.push("2.0-bad", strategy)
    sites.wait_until(lambda: lab.restarts or production.restarts)

    assert production.versions == []


def test_a_filter_that_matches_no_node_stalls_until_the_suggested_command_is_run(
    sites: Sites,
) -> None:
    production = sites.add_node("n1")
    sites.start(LAB)

    sites.push("2.0", LAB)
    sites.wait(60)

    (item,) = sites.fleet.root.attention("ROLLOUT_BLOCKED")
    assert production.versions == []
    assert "lab: no node that matches the wave's filter" in item.cause
    sites.ctl(re.findall(r"`souverixctl (.+)`", item.cause)[0], "--yes")
    sites.wait_until(lambda: sites.get_state() == "COMPLETED", step_s=10)
    assert production.versions == ["2.0"]


def test_a_returning_zone_follows_the_waves(sites: Sites) -> None:
    zone = sites.fleet.add_controller("zone")
    sites.add_node("lab", side="a")
    first, second = (sites.add_node(side, zone, side=side) for side in "ab")
    sites.start(SIDES)
    sites.fleet.partition(zone)
    sites.wait(15)
    sites.push("2.0", SIDES)
    sites.wait_until(lambda: sites.get_state() == "TAIL", step_s=10)

    sites.fleet.heal(zone)
    sites.wait_until(lambda: first.restarts)
    assert "waiting for wave 1 in zone" in zone.ctl("rollout status global/sip").out
    sites.wait_until(lambda: second.restarts)

    assert second.restarts[0][0] - first.restarts[0][0] > RESTART_S
