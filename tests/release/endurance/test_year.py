"""A zone runs for a simulated year. All invariants hold, and its history and memory stay bounded."""

import pytest

from federation.storage.retention import SupersededEventFinder
from tests.simulation.world import InvariantViolated
from tests.simulation.year import MONTHS, NODES, simulate_year

#: The seed of the year that is checked in detail, and those of further years.
SEED, MANY = 9, range(1, 9)


def test_zone_runs_for_a_year() -> None:
    figures = simulate_year(SEED)
    assert figures.restores == 1
    assert figures.crashes == figures.partitions == MONTHS
    assert figures.acknowledged > MONTHS
    assert figures.removed > NODES * 360


@pytest.mark.parametrize("seed", MANY)
def test_invariants_hold_for_other_simulated_years(seed: int) -> None:
    assert simulate_year(seed).restores == 1


def test_missing_history_pruning_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SupersededEventFinder, "scan", lambda superseded, commit: None)
    with pytest.raises(InvariantViolated, match="old reports"):
        simulate_year(SEED)
