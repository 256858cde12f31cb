"""The simulation finds each planted bug, through the invariant that the bug violates."""

from collections.abc import Callable

import pytest

from tests.simulation.disasters.play import simulate_disaster
from tests.simulation.mix import SHARES
from tests.simulation.planted import PLANTED, plant_bug
from tests.simulation.run import simulate, simulate_rollouts
from tests.simulation.theft.play import simulate_theft
from tests.simulation.world import InvariantViolated

#: Number of seeds within which a deliberate bug must be found. The rarest appears in one of 300, most in the first
#: few.
SEEDS_PER_BUG = 1000

#: Where the search for a bug begins: at the seed that found it last. This only saves time. After a change of the
#: simulation the search goes on from there, and prints the new seed.
FIRST_SEEDS = {
    "answer-before-append": 54,
    "completed-without-offline": 13,
    "deletions-hide-changes": 79,
    "detours-open": 10,
    "empty-canary-skipped": 14,
    "end-not-awaited": 12,
    "epochs-across-chains": 3,
    "failed-nodes-vanish": 7,
    "fence-off": 24,
    "forged-epoch-wins": 5,
    "grants-unchecked": 13,
    "joins-outranked": 48,
    "late-zones-not-retired": 14,
    "later-wins": 22,
    "leftovers-delivered": 18,
    "lost-writes-undone": 15,
    "master-always-wins": 41,
    "never-repaired": 7,
    "no-way-back-ignored": 3,
    "no-way-is-doubt": 87,
    "nodes-fall-to-winner": 352,
    "not-reappended": 317,
    "old-keys-good": 122,
    "old-versions-return": 273,
    "only-master-lifted": 114,
    "own-future-stands": 99,
    "parent-never-answers": 5,
    "parents-uncompared": 119,
    "passed-on-forgotten": 66,
    "pauses-ignored": 5,
    "protections-ranked": 6,
    "pruned-at-once": 90,
    "pruned-batches-unverified": 27,
    "refused-takes-place": 210,
    "replaced-changes-return": 4,
    "signatures-unverified": 35,
    "slots-never-freed": 80,
    "source-writes-on": 18,
    "steps-stay-behind": 33,
    "stragglers-start-together": 15,
    "strategy-turns-winners": 218,
    "terms-unchecked": 11,
    "terms-unranked": 133,
    "theft-not-undone": 3,
    "thief-follows-node": 27,
    "timestamp-caps-ignored": 4,
    "versions-refused": 12,
    "waiting-waves-pass": 4,
}

#: The invariants that the rollout scenario checks.
ROLLOUT_INVARIANTS = {f"I{number}" for number in (18, 19, 20, *range(24, 30), *range(34, 40), 43, 44, 47)}

#: The invariants that the disaster scenario checks.
DISASTER_INVARIANTS = {f"I{number}" for number in range(30, 34)}

#: The invariants that the theft scenario checks.
THEFT_INVARIANTS = {"I40", "I41", "I42"}

#: The fault kinds that a bug or an invariant needs besides partitions and transfers. Its fleets have only these.
NEEDED_FAULTS = {
    "I3": "crash full-log",
    "I7": "clock",
    "I10": "forgery revocation void-since",
    "I11": "forgery revocation",
    "I16": "rollback",
    "I17": "rollback",
    "I21": "collision",
    "I22": "retirement",
    "I23": "move",
    "current-values-removed": "pruning",
    "fence-off": "pause",
    "refused-takes-place": "forgery revocation",
    "versions-refused": "rollback",
    "voided-unreported": "void-since",
    "clash-ends-link": "collision",
    "slots-never-freed": "crash restore rollback revocation",
    "retired-keep-slots": "retirement",
    "terms-unchecked": "void-since restore",
}

#: The optional phases of a rollout history, and the invariants that need them. The other fleets leave them out.
ROLLOUT_PHASES = {
    "WITH_JOB": {"I20", "I28"},
    "WITH_WAITING_WAVES": {"I37"},
    "WITH_GROUPS": {"I38"},
    "WITH_AIR_GAPS": {"I39"},
    "WITH_LOST_RELEASES": {"I43", "I44"},
    "WITH_MERGES": {"I46"},
    "WITH_POSTPONEMENT": {"I47"},
    "WITH_INTERRUPTED_SOAK": set[str](),
}


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", PLANTED)
def test_planted_bug_is_detected_by_its_invariant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    invariant = PLANTED[name].invariant
    needed = NEEDED_FAULTS.get(name) or NEEDED_FAULTS.get(invariant, "")
    for kind in SHARES:
        monkeypatch.setitem(SHARES, kind, float(kind in ("partition", "transfer", *needed.split())))
    monkeypatch.setattr("tests.simulation.fleet.WITH_ROLLOUTS", 0.0)
    monkeypatch.setattr("tests.simulation.fleet.SIZES", (3, 4, 4, 5))
    monkeypatch.setattr("tests.simulation.declared_domains.WITH_DECLARED_DOMAINS", float(invariant == "I45"))
    monkeypatch.setattr("tests.simulation.fields.builds.WITH_BUILDS", float(invariant == "I46"))
    if name == "terms-unchecked":
        # Only a transfer that depends on a missing transfer has to wait.
        monkeypatch.setattr("tests.simulation.mix.MAX_TRANSFERS", 60)
        monkeypatch.setattr("tests.simulation.fleet._random_tree", lambda _: [0, 0, 1, 2])
    for phase, invariants in ROLLOUT_PHASES.items():
        monkeypatch.setattr(f"tests.simulation.rollouts.play.{phase}", float(invariant in invariants))
    if invariant == "I47":
        restriction = "closing window" if name == "deadlines-unsent" else "quarantine"
        monkeypatch.setattr("tests.simulation.rollouts.play.RESTRICTIONS", (restriction,))
    play = simulate_disaster if invariant in DISASTER_INVARIANTS else simulate
    if invariant in ROLLOUT_INVARIANTS or name == "one-side-delivered":
        play = simulate_rollouts
    if invariant in THEFT_INVARIANTS:
        play = simulate_theft
    first = FIRST_SEEDS.get(name, 0)
    for seed in range(first, first + SEEDS_PER_BUG):
        with plant_bug(name):
            is_violated = find_violation(play, seed) == invariant
        if is_violated and find_violation(play, seed) != invariant:
            print(f"seed {seed} finds {name}")
            return
    pytest.fail(f"{SEEDS_PER_BUG} fleets with {name} planted hold {invariant}")


def find_violation(play: Callable[[int], object], seed: int) -> str:
    """Returns the invariant that a seed violates, or an empty string."""
    try:
        play(seed)
    except InvariantViolated as violated:
        return violated.invariant
    return ""
