"""Nodes that wait, are offline or join later defeat neither waves, nor the disruption budget, nor the status."""

from __future__ import annotations

from tests.fleet.sites import RESTART_S, Sites

LAB_WAVE = {"name": "lab", "nodeFilter": "id = lab"}
LAB = {"waves": [LAB_WAVE], "soakTime": "10s"}
RINGS = {"waves": [LAB_WAVE, {"name": "pilot", "nodeFilter": "id = pilot"}], "soakTime": "10s"}
SIDES = {"waves": [{"nodeFilter": "labels.side = a"}], "soakTime": "10s"}


def test_a_release_reaches_the_lab_before_production(sites: Sites) -> None:
    lab, production = sites.add_node("lab"), sites.add_node("n1")
    sites.start(LAB)

    sites.push("2.0", LAB)
    sites.wait_until(lambda: production.restarts)

    assert production.restarts[0][0] - lab.restarts[0][0] > RESTART_S
