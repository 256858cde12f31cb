"""All invariants hold in simulated fleets."""

import pytest

from tests.simulation.campaign import (
    SCENARIO_INVARIANTS,
    SCENARIOS,
    SEEDS_FOR_ALL_INVARIANTS,
    SEEDS_FOR_ALL_PAIRS,
    Summary,
    run_range,
)
from tests.simulation.history import History
from tests.simulation.mix import SHARES
from tests.simulation.planted import PLANTED
from tests.simulation.run import simulate_fleet, simulate_rollouts

#: The fuzzing stage of a release runs a thousand.
FLEETS, FLEETS_WITH_ROLLOUTS = 10, 6

#: The invariants that this simulation checks. Other tests check the rest.
INVARIANTS = {f"I{number}" for number in (*range(1, 8), *range(9, 13), *range(15, 48))}


@pytest.mark.smoke
@pytest.mark.parametrize("scenario", sorted(SCENARIOS.keys() - {"rollouts"}))
def test_invariants_hold_for_sample_fleets(scenario: str) -> None:
    summary = run_range(0, FLEETS, scenario=scenario)
    assert not summary.failures, "\n".join(map(str, summary.failures))
    assert summary.seeds == FLEETS
    assert summary.examinations["I1"] >= FLEETS


@pytest.mark.parametrize("seed", range(FLEETS_WITH_ROLLOUTS))
def test_invariants_hold_for_sample_rollouts(seed: int) -> None:
    simulate_rollouts(seed)


@pytest.mark.parametrize(
    "kinds",
    [
        "revocation void-since",
        "revocation void-since pruning",
        "restore rollback air-gap",
        "restore revocation collision",
    ],
)
def test_invariants_hold_for_combined_faults_at_three_levels(kinds: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulation.fleet.WITH_ROLLOUTS", 0)
    for seed in (1013, 1031, 1050):
        simulate_fleet(seed, parents=(0, 0, 1), kinds={"partition", "crash", "transfer", *kinds.split()})


@pytest.mark.parametrize(("scenario", "first_seed"), [("faults", 0), ("disasters", 0), ("theft", 17)])
def test_domains_are_declared_first_around_partitions_and_restores(
    scenario: str, first_seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.simulation.fields.builds.WITH_BUILDS", 0.0)
    monkeypatch.setattr("tests.simulation.declared_domains.WITH_DECLARED_DOMAINS", 1.0)
    monkeypatch.setattr("tests.simulation.declared_domains.DECLARED_FIRST", 1.0)
    monkeypatch.setattr("tests.simulation.declared_domains.PARTITIONED", 1.0)
    monkeypatch.setattr("tests.simulation.fleet.WITH_ROLLOUTS", 0.0)

    summary = run_range(first_seed, FLEETS, scenario=scenario)

    assert not summary.failures, "\n".join(map(str, summary.failures))
    figures = summary.figures
    assert figures.declared_joins > FLEETS
    assert figures.waiting_writes > FLEETS
    assert figures.contested_declarations
    assert figures.joins_after_restore
    assert figures.lost_joins


def test_large_campaign_must_combine_every_pair_of_fault_kinds() -> None:
    summary = Summary(seeds=SEEDS_FOR_ALL_PAIRS)
    for absent in ("pruning", "restore"):
        history = History(faults=SHARES.keys() - {absent})
        history.count_pairs()
        summary.figures.add(history.figures)

    assert summary.missing_pairs == [("pruning", "restore")]
    assert summary.format_pairs().splitlines()[2].split() == ["clock", "2", "2"]


def test_a_large_campaign_must_give_every_invariant_something_to_examine() -> None:
    summary = Summary("theft", SEEDS_FOR_ALL_INVARIANTS - 1)
    summary.examinations.update(f"I{number}" for number in SCENARIO_INVARIANTS["theft"] if number != 41)
    assert not summary.idle_invariants

    summary.add(Summary("theft", 1))

    assert summary.idle_invariants == ["I41"]


def test_every_invariant_belongs_to_a_scenario() -> None:
    assert {f"I{number}" for numbers in SCENARIO_INVARIANTS.values() for number in numbers} == INVARIANTS


def test_every_invariant_has_a_planted_bug() -> None:
    assert {bug.invariant for bug in PLANTED.values()} == INVARIANTS
