"""Tests which changes to a rollout record may wait."""

from copy import deepcopy
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.features.rollouts.coalescing import is_routine_progress
from controller.features.rollouts.counts import ACTIVE, FAILED, NODE_STATES, Counts, count_nodes
from controller.features.rollouts.progress import is_complete
from controller.features.rollouts.verdict import explain_unfinished_wave
from souverix.internal.v1.records_pb2 import DomainRolloutRecord
from souverix.v1.rollout_pb2 import RolloutWave

OLD = DomainRolloutRecord(waves=[Counts(ready=2, updating=2, succeeded=1)], used=2, needed=2, reason="4 left")
NEW = DomainRolloutRecord(waves=[Counts(ready=1, soaking=2, succeeded=2)], used=2, needed=1, reason="3 left")


def test_nodes_that_advance_are_routine() -> None:
    assert is_routine_progress(OLD, NEW)
    assert not is_routine_progress(OLD, OLD)


@pytest.mark.parametrize(
    "change",
    [
        {"downstream": {"zone": {"granted": 1}}},
        {"upstream": {"region": {"returned": 1}}},
        {"needed": 3},
        {"uncovered": 1},
        {"released_waves": 2},
        {"state": "ROLLOUT_STATE_PAUSED"},
        {"is_stalled": True},
        {"target": "other"},
        {"waves": [{}]},
    ],
    ids=str,
)
def test_any_other_change_is_not_routine(change: dict[str, Any]) -> None:
    record = deepcopy(NEW)
    record.MergeFrom(DomainRolloutRecord(**change))
    assert not is_routine_progress(OLD, record)


STATES = st.sampled_from((*ACTIVE, "succeeded")) | st.sampled_from(NODE_STATES)


@given(st.lists(st.tuples(STATES, STATES), max_size=3), st.booleans(), st.integers(0, 2))
def test_outdated_record_hides_no_failure_and_passes_no_wave(
    transitions: list[tuple[str, str]], is_soaking: bool, min_succeeded: int
) -> None:
    old, new = (DomainRolloutRecord(is_stable=True, waves=[Counts(soaking=int(is_soaking))]) for _ in range(2))
    for states in transitions:
        for record, state in zip((old, new), states, strict=True):
            setattr(record.waves[0], state, getattr(record.waves[0], state) + 1)
    if not is_routine_progress(old, new):
        return

    wave = RolloutWave(min_succeeded=min_succeeded)
    assert count_nodes(old.waves, *FAILED) == count_nodes(new.waves, *FAILED)
    assert not is_complete(old)
    assert not is_complete(new)
    if explain_unfinished_wave(wave, new.waves[0]):
        assert explain_unfinished_wave(wave, old.waves[0])
