"""All invariants hold in simulated fleets."""

import pytest

from tests.simulation.campaign import SCENARIOS, SEEDS_FOR_ALL_PAIRS, Summary, run_range
from tests.simulation.disasters.play import simulate_disaster
from tests.simulation.history import History
from tests.simulation.mix import SHARES
from tests.simulation.planted import PLANTED
from tests.simulation.run import simulate, simulate_fleet, simulate_rollouts
from tests.simulation.theft.play import simulate_theft

#: The fuzzing stage of a release runs a thousand.
FLEETS = 10

DECLARED_SHARE = "tests.simulation.declared_domains.WITH_DECLARED_DOMAINS"

#: The invariants that this simulation checks. Other tests check the rest.
INVARIANTS = {f"I{number}" for number in (*range(1, 8), *range(9, 13), *range(15, 47))}


@pytest.fixture
def without_builds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps the history of a seed that was found before controllers published builds, and so stamped writes."""
    monkeypatch.setattr("tests.simulation.fields.builds.WITH_BUILDS", 0.0)


@pytest.mark.parametrize(
    "scenario", [pytest.param(name, marks=() if name == "rollouts" else pytest.mark.smoke) for name in SCENARIOS]
)
def test_invariants_hold_for_sample_fleets(scenario: str) -> None:
    summary = run_range(0, FLEETS, scenario=scenario)
    assert not summary.failures, "\n".join(map(str, summary.failures))
    assert summary.seeds == FLEETS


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
@pytest.mark.usefixtures("without_builds")
def test_domains_are_declared_first_around_partitions_and_restores(
    scenario: str, first_seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DECLARED_SHARE, 1.0)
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


@pytest.mark.parametrize("seed", [242924, 313450, 315992, 980125])
@pytest.mark.usefixtures("without_builds")
def test_invariants_hold_for_regression_fleets(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    # These seeds reproduce their histories only without declared domains.
    monkeypatch.setattr(DECLARED_SHARE, 0.0)
    simulate(seed)


@pytest.mark.usefixtures("without_builds")
def test_a_node_receives_its_held_components_when_a_backlog_hold_ends() -> None:
    simulate(541)


@pytest.mark.usefixtures("without_builds")
def test_an_operator_discards_a_forgery_that_names_a_key_whose_grant_was_lost() -> None:
    assert simulate_fleet(434).history.unverifiable_forgeries


@pytest.mark.parametrize("seed", [1181, 1194, 900004])
@pytest.mark.usefixtures("without_builds")
def test_invariants_hold_for_regression_disasters(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    # These seeds reproduce their histories only with this limit.
    monkeypatch.setattr("tests.simulation.disasters.fleet.MAX_CHILD_EVENTS", 60)
    simulate_disaster(seed)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(1200632, id="an operator accepts events whose key both their writer and its parent have lost"),
        pytest.param(1200908, id="a child returns a collapsed batch to its rebuilt parent"),
        pytest.param(1101642, id="a key is retired during an undetected rollback"),
        pytest.param(323, id="a grant becomes valid when another zone returns the lost key that signed it"),
    ],
)
@pytest.mark.usefixtures("without_builds")
def test_invariants_hold_for_regression_restores(seed: int) -> None:
    simulate_disaster(seed)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(976017, id="an unknown key signs the replacement's stream"),
        pytest.param(1101692, id="a fork takes the place of a new zone's declaration"),
        pytest.param(1101882, id="a new zone receives its retirement instead of its join"),
        pytest.param(1200065, id="a fork repair drops a zone's key grant"),
        pytest.param(1200260, id="a replaced root reuses a voided term for itself"),
        pytest.param(1200374, id="a collision record expires after it has prevented an acknowledgement"),
        pytest.param(1200855, id="a voided key signs a zone's next key grant"),
    ],
)
@pytest.mark.usefixtures("without_builds")
def test_invariants_hold_for_regression_thefts(seed: int) -> None:
    simulate_theft(seed)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(201068, id="an unstaged edit hides a soaking revision"),
        pytest.param(201689, id="an unstaged edit returns to a version that has failed"),
        pytest.param(5048, id="a step names a voided revision that the root never received"),
        pytest.param(960136, id="a held component is pinned to a version that it does not run"),
    ],
)
@pytest.mark.usefixtures("without_builds")
def test_invariants_hold_for_regression_rollouts(seed: int) -> None:
    simulate_rollouts(seed)


@pytest.mark.usefixtures("without_builds")
def test_rollouts_do_not_wait_for_a_domain_that_a_name_collision_has_orphaned() -> None:
    simulate_rollouts(2041)


def test_every_invariant_has_a_planted_bug() -> None:
    assert {bug.invariant for bug in PLANTED.values()} == INVARIANTS
