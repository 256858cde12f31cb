"""The next wave begins when the one before shows that the target works."""

from __future__ import annotations

from controller.features.rollouts.progress import RolloutProgress, State, advance
from souverix.v1.rollout_pb2 import RolloutSpec, RolloutWave, RolloutWaveCounts


def test_a_percentage_is_only_left_out_when_all_domains_have_told_about_their_nodes() -> None:
    spec, nothing = RolloutSpec(waves=[RolloutWave(percent=10)]), [RolloutWaveCounts()] * 2
    first = advance(RolloutProgress(State.RUNNING), spec, nothing, max_failures=1, silent_domains=1)
    assert first.released_waves == 1
    assert first.reason == "wave 1: no report yet from 1 domain"
    assert advance(first, spec, nothing, max_failures=1, silent_domains=0).released_waves == 2


def test_a_wave_of_which_all_updates_failed_pauses_the_rollout() -> None:
    spec = RolloutSpec(waves=[RolloutWave(name="canary")])
    bad, others = RolloutWaveCounts(failed=1), RolloutWaveCounts(ready=5)
    paused = advance(
        RolloutProgress(State.RUNNING), spec, [bad, others], max_failures=10, silent_domains=0
    )
    assert (paused.state, paused.released_waves) == (State.PAUSED, 1)
    assert paused.reason == "canary: all updates failed; declare another target"
    bad.succeeded = 1
    assert (
        advance(RolloutProgress(State.RUNNING), spec, [bad, others], 10, 0).state is State.RUNNING
    )
