"""The next wave begins when the one before shows that the target works. `explain` says the same."""

from __future__ import annotations

from typing import Any

import pytest

from controller.features.rollouts.progress import RolloutProgress, State, advance
from controller.features.rollouts.verdict import advise, why_unsafe
from controller.fleet.rollout.demands import Declaration
from souverix.internal.v1 import facts_pb2
from souverix.v1 import advice_pb2
from souverix.v1.rollout_pb2 import RolloutSpec, RolloutWave
from souverix.v1.rollout_pb2 import RolloutWaveCounts as Counts

RUNNING = RolloutProgress(State.RUNNING)


def rollout(*waves: RolloutWave, first_rank: int = 1) -> Declaration:
    order = facts_pb2.RolloutOrder(first_rank=first_rank)
    return Declaration("global", "rollouts/r", RolloutSpec(waves=waves), order)


def test_a_percentage_is_only_left_out_when_all_domains_have_told_about_their_nodes() -> None:
    tenth, nothing = rollout(RolloutWave(percent=10)), [Counts()] * 2
    first = advance(RUNNING, tenth, nothing, silent_domains=1)
    assert (first.released_waves, first.reason) == (1, "wave 1: no report yet from 1 domain")
    assert advance(first, tenth, nothing, silent_domains=0).released_waves == 2


@pytest.mark.parametrize(
    ("limits", "canaries", "goes_on"),
    [
        ({}, Counts(succeeded=9, failed=1), False),
        ({}, Counts(succeeded=9, stuck=1), False),
        ({}, Counts(succeeded=9, silent=1), False),
        ({}, Counts(succeeded=1, deferred=9, skipped=3), True),
        ({"max_failed": 1}, Counts(succeeded=9, failed=1), True),
        ({"max_failed": 1}, Counts(succeeded=9, failed=1, stuck=1), False),
        ({"max_failed": 5}, Counts(failed=1), False),
        ({"max_failed_percent": 10}, Counts(succeeded=9, failed=1), True),
        ({"max_failed_percent": 10}, Counts(succeeded=8, failed=1, deferred=90), False),
    ],
)
def test_the_engine_and_the_advice_follow_the_same_limits(
    limits: dict[str, Any], canaries: Counts, goes_on: bool
) -> None:
    declared, waves = rollout(RolloutWave(name="canary", **limits)), [canaries, Counts(ready=5)]
    progress = advance(RUNNING, declared, waves, 0)
    expected = (State.RUNNING, 2) if goes_on else (State.PAUSED, 1)
    assert (progress.state, progress.released_waves) == expected
    run = facts_pb2.RolloutRun(target=declared.target, waves=waves, reason=progress.reason)
    advice, reasons = advise(declared, run, [])
    assert advice == (advice_pb2.ADVICE_SAFE if goes_on else advice_pb2.ADVICE_UNSAFE)
    assert goes_on or reasons == [progress.reason]


def test_a_subtree_stops_at_a_number_but_not_at_a_share() -> None:
    waves = [Counts(failed=1), Counts()]
    assert why_unsafe(rollout(RolloutWave()), waves, is_whole=False)
    assert not why_unsafe(rollout(RolloutWave(max_failed_percent=10)), waves, is_whole=False)


def test_a_node_that_comes_after_the_end_waits_for_a_wave_that_has_not_passed() -> None:
    declared = rollout(RolloutWave(name="canary"))
    ended = advance(RUNNING, declared, [Counts(superseded=1), Counts(superseded=2)], 0)
    assert (ended.state, ended.released_waves) == (State.TAIL, 1)
    again = advance(ended, declared, [Counts(superseded=1), Counts(ready=1)], 0)
    assert (again.state, again.released_waves) == (State.RUNNING, 1)


def test_the_reason_of_a_pause_follows_the_failures_unless_a_person_gave_it() -> None:
    declared = rollout(RolloutWave(name="canary"))
    bad, good = [Counts(stuck=1), Counts(ready=1)], [Counts(succeeded=1), Counts(ready=1)]
    paused = advance(RUNNING, declared, bad, 0)
    assert advance(paused, declared, good, silent_domains=1) == paused
    recovered = advance(paused, declared, good, 0)
    assert (recovered.state, recovered.reason.endswith("now; resume it")) == (State.PAUSED, True)
    assert advance(recovered, declared, bad, 0) == paused
    by_person = RolloutProgress(State.PAUSED, reason="lunch")
    assert advance(by_person, declared, good, 0) == by_person
