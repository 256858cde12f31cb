"""All invariants hold in simulated fleets."""

from __future__ import annotations

import pytest

from tests.simulation.campaign import SCENARIOS, run_range
from tests.simulation.disasters.play import play_disaster
from tests.simulation.planted import PLANTED
from tests.simulation.run import simulate, simulate_rollouts

#: The fuzzing stage of a release runs a thousand.
FLEETS = 10

#: The invariants that this simulation checks. Other tests check the rest.
INVARIANTS = {f"I{number}" for number in (*range(1, 8), *range(9, 13), *range(15, 40))}


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_invariants_hold_for_sample_fleets(scenario: str) -> None:
    summary = run_range(0, FLEETS, scenario=scenario)
    assert not summary.failures, "\n".join(map(str, summary.failures))
    assert summary.seeds == FLEETS


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(242924, id="a second restore loses a transfer"),
        pytest.param(313450, id="a value of an unrecorded conflict is removed"),
        pytest.param(315992, id="a parent's clock is corrected before its child's"),
    ],
)
def test_invariants_hold_for_regression_fleets(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulation.run.RESTORED_AND_ROTATED", 0)
    simulate(seed)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(1181, id="a revocation voids a transfer"),
        pytest.param(1194, id="a root and its region lose the same transfer"),
    ],
)
def test_invariants_hold_for_regression_disasters(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.simulation.disasters.play.ROTATED", 0)
    play_disaster(seed)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(201068, id="an unstaged edit hides a soaking revision"),
        pytest.param(201689, id="an unstaged edit returns to a version that has failed"),
    ],
)
def test_invariants_hold_for_regression_rollouts(seed: int) -> None:
    simulate_rollouts(seed)


def test_invalidated_transfer_in_a_retired_domain_affects_no_other_domain() -> None:
    play_disaster(900004)


def test_rollouts_do_not_wait_for_a_domain_that_a_name_collision_has_orphaned() -> None:
    simulate_rollouts(2041)


def test_every_invariant_has_a_planted_bug() -> None:
    assert {bug.invariant for bug in PLANTED.values()} == INVARIANTS
