"""The simulation finds each planted bug, through the invariant that the bug violates."""

from __future__ import annotations

import pytest

from tests.simulation.disasters.play import play_disaster
from tests.simulation.planted import PLANTED, planted
from tests.simulation.run import simulate, simulate_rollouts
from tests.simulation.world import InvariantViolated

#: Number of seeds within which a deliberate bug must be found. The rarest appears in one of 150, most in the first
#: few.
SEEDS_A_BUG = 1000

#: Where the search for a bug begins: at the seed that found it last. This only saves time. After a change of the
#: simulation the search goes on from there, and prints the new seed.
FIRST_SEEDS = {
    "never-judged-again": 1,
    "source-writes-on": 1,
    "end-not-awaited": 17,
    "former-parent-writes-on": 3,
    "late-declarations-stay": 3,
    "retired-return": 3,
    "epochs-across-chains": 1,
    "clash-ends-link": 1,
    "deletions-hide-changes": 82,
    "terms-unranked": 77,
    "master-always-wins": 15,
    "strategy-turns-winners": 67,
    "only-master-lifted": 106,
    "passed-on-forgotten": 218,
    "no-way-is-doubt": 51,
    "versions-refused": 118,
    "parents-uncompared": 31,
    "nodes-fall-to-winner": 63,
    "slots-granted-twice": 6,
    "slots-never-freed": 22,
    "retired-keep-slots": 3,
    "empty-canary-skipped": 1,
    "completed-without-offline": 4,
    "failed-nodes-vanish": 16,
    "no-way-back-ignored": 15,
    "leftovers-delivered": 7,
    "stragglers-forgotten": 4,
    "pauses-ignored": 19,
    "hidden-pinned-early": 1,
    "enrolled-on-current": 3,
    "pruned-at-once": 5,
    "steps-stay-behind": 14,
    "waiting-waves-pass": 6,
    "stragglers-start-together": 1,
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
    "old-versions-return": 106,
    "recovery-mode-skipped": 1,
    "recovery-ends-alone": 1,
    "late-zones-not-retired": 14,
    "parent-never-answers": 10,
}

#: The invariants that the rollout scenario checks.
OF_ROLLOUTS = {f"I{number}" for number in (18, 19, 20, *range(24, 30), *range(34, 40))}

#: The invariants that the disaster scenario checks.
OF_DISASTERS = {f"I{number}" for number in range(30, 34)}

#: Bugs that appear only after a restore. Their fleets always have restores.
AFTER_A_RESTORE = {"not-reappended", "old-versions-return", "versions-refused"}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", PLANTED)
def test_planted_bug_is_detected_by_its_invariant(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if name in AFTER_A_RESTORE:
        monkeypatch.setattr("tests.simulation.run.RESTORED", 1.0)
    if PLANTED[name].invariant == "I21":
        monkeypatch.setattr("tests.simulation.run.NAMESAKES", 1.0)
        monkeypatch.setattr("tests.simulation.run.RESTORED", 0.0)
    if PLANTED[name].invariant == "I28":
        monkeypatch.setattr("tests.simulation.rollouts.play.WITH_JOB", 1.0)
    if PLANTED[name].invariant == "I37":
        monkeypatch.setattr("tests.simulation.rollouts.play.WITH_WAITING_WAVES", 1.0)
    if PLANTED[name].invariant == "I38":
        monkeypatch.setattr("tests.simulation.rollouts.play.WITH_GROUPS", 1.0)
    if PLANTED[name].invariant == "I39":
        monkeypatch.setattr("tests.simulation.rollouts.play.WITH_AIR_GAPS", 1.0)
    if name.startswith("retired-"):
        monkeypatch.setattr("tests.simulation.run.RETIRING", 1.0)
    if PLANTED[name].invariant == "I23":
        for share, value in {"MOVING": 1, "RETIRING": 0, "RESTORED": 0, "NAMESAKES": 0}.items():
            monkeypatch.setattr(f"tests.simulation.run.{share}", value)
        monkeypatch.setattr("tests.simulation.fleet.WITH_ROLLOUTS", 0.0)
    play = play_disaster if PLANTED[name].invariant in OF_DISASTERS else simulate
    if PLANTED[name].invariant in OF_ROLLOUTS:
        play = simulate_rollouts
    first = FIRST_SEEDS.get(name, 0)
    with planted(name) as bug:
        for seed in range(first, first + SEEDS_A_BUG):
            try:
                play(seed)
            except InvariantViolated as violated:
                if violated.invariant == bug.invariant:
                    print(f"seed {seed} finds {name}")
                    return
    pytest.fail(f"{SEEDS_A_BUG} fleets with {name} planted hold {bug.invariant}")
