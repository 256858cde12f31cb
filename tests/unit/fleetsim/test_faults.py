"""Scenario faults are reproducible, labeled, and assigned in the configured proportions."""

from dataclasses import replace

import pytest

from souverix.fleetsim.faults import SCENARIOS, FaultProfile, Misbehaviour, generate_faults
from souverix.node.link.link import HANDSHAKE_TIMEOUT_S

NODES = [f"n{number}" for number in range(1000)]


@pytest.mark.parametrize("name", list(SCENARIOS))
def test_seed_determines_the_fleet(name: str) -> None:
    scenario = SCENARIOS[name]
    first = [generate_faults(scenario, 1, node) for node in NODES]
    assert first == [generate_faults(scenario, 1, node) for node in NODES]
    other = [generate_faults(scenario, 2, node) for node in NODES]
    assert first != other


@pytest.mark.parametrize("name", list(SCENARIOS))
def test_proportions_match_the_scenario(name: str) -> None:
    scenario = SCENARIOS[name]
    profiles = [generate_faults(scenario, 1, node) for node in NODES]
    shares = (
        (scenario.outage_share, sum(bool(t.outage_period_s) for t in profiles)),
        (scenario.slow_share, sum(bool(t.late_s) for t in profiles)),
        (scenario.unruly_share, sum(t.misbehaviour is not Misbehaviour.NONE for t in profiles)),
        (float(scenario.upgrades), sum(t.upgrade_after_s is not None for t in profiles)),
    )
    for share, found in shares:
        assert found / len(NODES) == pytest.approx(share, abs=0.06)
        assert bool(found) == bool(share)


def test_every_kind_of_misbehaviour_occurs() -> None:
    found = {generate_faults(SCENARIOS["unruly"], 1, node).misbehaviour for node in NODES}
    assert found == set(Misbehaviour)


def test_outages_recur_predictably() -> None:
    faults = FaultProfile(outage_period_s=100, outage_duration_s=20, outage_offset_s=30)
    assert faults.outage_end_s(29.9) is None
    assert faults.next_outage_s(10) == 30
    assert faults.outage_end_s(30) == 50
    assert faults.outage_end_s(49.9) == pytest.approx(50)
    assert faults.outage_end_s(50) is None
    assert faults.next_outage_s(50) == 130
    assert faults.outage_end_s(135) == 150
    assert replace(faults, outage_period_s=0).next_outage_s(5) is None


def test_no_outage_takes_more_than_half_of_the_time() -> None:
    for node in NODES:
        faults = generate_faults(SCENARIOS["outages"], 4, node)
        assert not faults.outage_period_s or faults.outage_duration_s <= faults.outage_period_s / 2


@pytest.mark.parametrize("name", list(SCENARIOS))
def test_a_slow_node_leaves_a_busy_controller_time_for_the_handshake(name: str) -> None:
    late_s = max(generate_faults(SCENARIOS[name], 1, node).late_s for node in NODES)
    assert HANDSHAKE_TIMEOUT_S - 2 * late_s >= 2.0, "the challenge and the welcome are both late"
