"""The next wave opens only when there is evidence that the target works."""

from typing import Any

import pytest

from controller.features.rollouts.counts import Counts
from controller.features.rollouts.progress import MAX_CANARIES, advance_waves
from controller.features.rollouts.rollout import Rollout
from controller.features.rollouts.verdict import describe_exceeded_failure_limit
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from souverix.internal.v1.records_pb2 import DomainRolloutRecord
from souverix.v1.rollout_pb2 import RolloutStrategy


def advance_rollout(first: Counts, rest: Counts, wave: Any = None, **fields: Any) -> tuple[DomainRolloutRecord, bool]:
    record = DomainRolloutRecord(waves=[first, rest], released_waves=1, **fields)
    rollout = Rollout(DomainRollout("top", "top", "policies/p"), RolloutStrategy(waves=[wave or {"percent": 10}]))
    return record, advance_waves(record, rollout)


@pytest.mark.parametrize(("awaited", "released"), [(1, 1), (0, 2)])
def test_a_wave_waits_only_for_reports_of_reachable_domains(awaited: int, released: int) -> None:
    record, _ = advance_rollout(
        Counts(succeeded=1, deferred=9), Counts(ready=5), silent_domains=1, awaited_domains=awaited
    )
    assert record.released_waves == released


@pytest.mark.parametrize(
    ("rest", "fields", "changes_nothing", "is_stable"),
    [
        (Counts(unchanged=2), {}, True, True),
        (Counts(ready=2), {}, True, False),
        (Counts(deferred=1), {}, True, False),
        (Counts(unchanged=2), {"silent_domains": 1}, False, False),
        (Counts(deferred=1), {"has_changes": True}, False, False),
        (Counts(failed=1), {}, False, False),
    ],
)
def test_without_evidence_a_revision_is_stable_only_when_all_nodes_have_it(
    rest: Counts, fields: Any, changes_nothing: bool, is_stable: bool
) -> None:
    record, promotes = advance_rollout(Counts(), rest, **fields)
    assert (record.changes_nothing, promotes, record.released_waves) == (changes_nothing, is_stable, 1)


def test_the_list_of_named_canaries_is_bounded() -> None:
    named = [f"n{number}" for number in range(MAX_CANARIES)]
    record, _ = advance_rollout(Counts(), Counts(ready=1), canaries=named, candidate={"node": "next", "wave": 1})
    assert record.canaries == [*named[1:], "next"]


def test_unreachable_minimum_stalls_the_rollout_only_while_nodes_remain() -> None:
    record, promotes = advance_rollout(Counts(succeeded=1), Counts(ready=1), {"min_succeeded": 3}, has_changes=True)
    assert (promotes, record.is_stalled, record.reason) == (False, True, "wave 1: 1 of 3 nodes updated")
    assert advance_rollout(Counts(succeeded=1), Counts(unchanged=1), {"min_succeeded": 3})[1]


@pytest.mark.parametrize(
    ("first", "rest", "is_safe"),
    [
        (Counts(succeeded=9, failed=1), Counts(), False),
        (Counts(succeeded=9, stuck=1), Counts(), False),
        (Counts(succeeded=9, silent=1), Counts(), False),
        (Counts(succeeded=1, deferred=9, blocked=3), Counts(failed=2), True),
        (Counts(succeeded=1), Counts(failed=3), False),
    ],
)
def test_failure_limits_are_enforced(first: Counts, rest: Counts, is_safe: bool) -> None:
    strategy = RolloutStrategy(waves=[{}], max_failures=2)
    assert bool(describe_exceeded_failure_limit(strategy, [first, rest])) != is_safe
