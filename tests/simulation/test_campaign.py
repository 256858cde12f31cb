"""Simulated fleets hold every invariant, and the checks find each deliberate bug."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.campaign import FAILURES_SHOWN, Summary, run_campaign, run_range
from tests.simulation.planted import PLANTED, planted
from tests.simulation.run import simulate
from tests.simulation.world import InvariantViolated

#: Number of fleets, in normal runs and before a release.
FEW, MANY = 25, 1000

#: Number of seeds within which a deliberate bug must be found. The rarest appears in one of 150, most in the first
#: few.
SEEDS_A_BUG = 1000

#: Where the search for a bug begins: at the seed that found it last. This only saves time. After a change of the
#: simulation the search goes on from there, and prints the new seed.
FIRST_SEEDS = {
    "deletions-hide-changes": 82,
    "terms-unranked": 77,
    "master-always-wins": 15,
    "strategy-turns-winners": 67,
    "only-master-lifted": 106,
    "passed-on-forgotten": 218,
    "no-way-is-doubt": 51,
    "versions-refused": 72,
    "parents-uncompared": 31,
    "nodes-fall-to-winner": 63,
    "places-given-twice": 1,
    "later-edits-yield": 6,
    "downgrades-unasked": 8,
    "failed-nodes-vanish": 1,
    "completed-without-absent": 34,
    "undo-leaves-version": 1,
    "failed-canary-passes": 4,
    "waves-not-awaited": 2,
    "retired-keep-slots": 3,
    "last-come-wins": 1,
    "merge-ignores-contexts": 3,
    "answer-before-append": 15,
    "full-log-answers": 3,
    "log-without-fsync": 15,
    "current-values-removed": 3,
    "grants-unchecked": 1,
    "terms-unchecked": 9,
    "fence-off": 2,
    "later-wins": 2,
    "admissions-ignored": 11,
    "clock-never-set-back": 11,
    "own-future-stands": 59,
    "requests-forgotten": 1,
    "seals-unverified": 14,
    "old-keys-good": 14,
    "sealed-goes-on": 6,
    "void-stands": 6,
    "detours-open": 17,
    "refused-takes-place": 14,
    "not-reappended": 2,
    "old-versions-return": 13,
    "attempts-stay-behind": 39,
}

#: The invariants of rollouts. The fleets for their bugs have rollouts, unless they are too large.
OF_ROLLOUTS = {f"I{number}" for number in (18, 19, 20, *range(24, 30))}

#: Bugs that appear only after a restore. Their fleets always have restores.
AFTER_A_RESTORE = {"not-reappended", "old-versions-return", "versions-refused"}

ROOT = Path(__file__).resolve().parents[2]

#: The invariants that this simulation checks. Other tests check the rest.
INVARIANTS = {f"I{number}" for number in (*range(1, 8), *range(9, 13), *range(15, 30))}


def check(summary: Summary, seeds: int) -> None:
    """Checks that all invariants held, and that the fleets had enough faults."""
    assert not summary.failures, "\n".join(map(str, summary.failures[:FAILURES_SHOWN]))
    assert summary.seeds == seeds
    assert summary.figures.conflicts > seeds / 4
    assert summary.figures.crashes > seeds / 4
    assert summary.figures.cuts > seeds
    assert summary.figures.transfers > seeds / 4
    assert summary.figures.strategy_changes > seeds / 4
    assert summary.figures.rotations > seeds / 4
    assert summary.figures.expulsions > seeds / 4
    assert summary.figures.forgeries > seeds / 8
    assert summary.figures.full_logs > seeds / 4
    assert summary.figures.restores > seeds / 8
    assert summary.figures.waits > seeds / 8
    assert summary.figures.clashes > seeds / 8
    assert summary.figures.retirements > seeds / 8
    assert summary.figures.moves > seeds / 16
    assert summary.figures.rollouts > seeds / 8
    assert summary.figures.removed > seeds / 2


def test_some_fleets_hold_every_invariant() -> None:
    summary = run_range(0, FEW)
    assert not summary.failures, "\n".join(map(str, summary.failures))
    assert summary.seeds == FEW


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(242924, id="a second restore loses a transfer"),
        pytest.param(313450, id="a value of an unrecorded conflict is removed"),
        pytest.param(315992, id="a parent's clock is corrected before its child's"),
        pytest.param(508362, id="a rollout is edited around a forced transfer"),
        pytest.param(602541, id="a restore loses an attempt that is undone later"),
        pytest.param(606020, id="a restore loses half of a move"),
        pytest.param(613490, id="a command reaches a node in the domain that it has left"),
    ],
)
def test_a_rare_fleet_that_failed_once_holds_every_invariant(seed: int) -> None:
    simulate(seed)


def test_an_attempt_ends_although_a_wrong_clock_has_dated_its_link(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("tests.simulation.rollouts.play.SHARE", 1.0)
    simulate(3018)


@pytest.mark.system
@pytest.mark.usefixtures("outside")
@pytest.mark.timeout(900)
def test_a_thousand_fleets_hold_every_invariant() -> None:
    check(run_campaign(0, MANY), MANY)


def test_every_invariant_has_a_planted_bug() -> None:
    assert {bug.invariant for bug in PLANTED.values()} == INVARIANTS


@pytest.mark.system
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", PLANTED)
def test_a_planted_bug_is_found_by_the_check_of_its_invariant(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if name in AFTER_A_RESTORE:
        monkeypatch.setattr("tests.simulation.run.RESTORED", 1.0)
    if PLANTED[name].invariant == "I21":
        monkeypatch.setattr("tests.simulation.run.NAMESAKES", 1.0)
        monkeypatch.setattr("tests.simulation.run.RESTORED", 0.0)
    if PLANTED[name].invariant in OF_ROLLOUTS:
        monkeypatch.setattr("tests.simulation.rollouts.play.SHARE", 1.0)
    if PLANTED[name].invariant == "I28":
        monkeypatch.setattr("tests.simulation.rollouts.people.COMMANDS", 1.0)
    if name.startswith("retired-"):
        monkeypatch.setattr("tests.simulation.run.RETIRING", 1.0)
    if PLANTED[name].invariant == "I23":
        for share, value in {"MOVING": 1, "RETIRING": 0, "RESTORED": 0, "NAMESAKES": 0}.items():
            monkeypatch.setattr(f"tests.simulation.run.{share}", value)
        monkeypatch.setattr("tests.simulation.rollouts.play.SHARE", 0.0)
    first = FIRST_SEEDS.get(name, 0)
    with planted(name) as bug:
        for seed in range(first, first + SEEDS_A_BUG):
            try:
                simulate(seed)
            except InvariantViolated as violated:
                if violated.invariant == bug.invariant:
                    print(f"seed {seed} finds {name}")
                    return
    pytest.fail(f"{SEEDS_A_BUG} fleets with {name} planted hold {bug.invariant}")


@pytest.mark.usefixtures("outside")
def test_a_seed_is_the_same_simulation_in_every_process() -> None:
    told = set()
    for hash_seed in ("1", "2"):
        done = subprocess.run(
            [sys.executable, "-m", "tests.simulation", "--seed", "25", "--verbose"],
            capture_output=True,
            text=True,
            check=True,
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
        )
        told.add(done.stdout)
    assert len(told) == 1
    assert "the rollouts are at rest" in (output := told.pop())
    assert "seed 25 holds" in output
