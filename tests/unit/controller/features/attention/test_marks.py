"""Tests that a mark applies to one occurrence of an item, at its original severity and size, until it is withdrawn."""

from dataclasses import replace

import pytest

from controller.features.attention.checks.connectivity import NODE_DISCONNECTED
from controller.features.attention.checks.health import NODE_UNHEALTHY
from controller.features.attention.conditions import Cause, item_id
from controller.features.attention.marks import (
    MAX_SNOOZE_S,
    MarkState,
    build_withdrawal,
    check_mark,
    get_mark_state,
    new_mark,
)
from controller.features.attention.queue import QueueItem
from controller.fleet.attention.rules import Severity
from federation.errors import InvalidWrite, WrongState
from souverix.v1 import attention_pb2

NOW_MS = 1_800_000_000_000
CAUSE = Cause(NODE_DISCONNECTED, "edge-a1", "nodes/n1")
ITEM = QueueItem(*CAUSE, Severity.MEDIUM, NOW_MS - 60_000, "words", "souverixctl x", nodes=1, id=item_id(CAUSE))
GROUP = replace(ITEM, subject="domains/edge-a1", nodes=10, examples=("nodes/n1", "nodes/n2"))
OPEN, ACKNOWLEDGED, SNOOZED = MarkState.OPEN, MarkState.ACKNOWLEDGED, MarkState.SNOOZED
SEEN = new_mark(ITEM, None, ACKNOWLEDGED, "on it", 0, NOW_MS)


def test_an_item_without_a_mark_is_open() -> None:
    assert get_mark_state(None, ITEM, NOW_MS) is OPEN


def test_mark_applies_only_to_its_occurrence() -> None:
    assert get_mark_state(SEEN, ITEM, NOW_MS) is ACKNOWLEDGED
    assert get_mark_state(SEEN, replace(ITEM, since_ms=NOW_MS), NOW_MS) is OPEN


def test_mark_does_not_apply_once_the_item_escalates_or_grows_significantly() -> None:
    assert get_mark_state(SEEN, replace(ITEM, severity=Severity.HIGH), NOW_MS) is OPEN
    assert get_mark_state(SEEN, replace(ITEM, severity=Severity.LOW), NOW_MS) is ACKNOWLEDGED
    group = new_mark(GROUP, None, ACKNOWLEDGED, "power cut", 0, NOW_MS)
    assert get_mark_state(group, replace(GROUP, nodes=19), NOW_MS) is ACKNOWLEDGED
    assert get_mark_state(group, replace(GROUP, nodes=20), NOW_MS) is OPEN


def test_group_mark_lasts_while_any_original_member_is_affected() -> None:
    group = new_mark(GROUP, None, ACKNOWLEDGED, "power cut", 0, NOW_MS)
    assert get_mark_state(group, replace(GROUP, since_ms=NOW_MS), NOW_MS) is ACKNOWLEDGED
    assert get_mark_state(group, replace(GROUP, since_ms=NOW_MS + 1), NOW_MS) is OPEN


def test_mark_on_an_item_without_a_recorded_start_lasts_until_withdrawn() -> None:
    hot = replace(ITEM, kind=NODE_UNHEALTHY)
    mark = new_mark(hot, None, ACKNOWLEDGED, "fan ordered", 0, NOW_MS)
    assert get_mark_state(mark, replace(hot, since_ms=NOW_MS + 5), NOW_MS) is ACKNOWLEDGED
    assert get_mark_state(build_withdrawal(mark), hot, NOW_MS) is OPEN


def test_item_reopens_when_its_snooze_expires() -> None:
    mark = new_mark(ITEM, None, SNOOZED, "tonight", 1000, NOW_MS)
    assert get_mark_state(mark, ITEM, NOW_MS + 999) is SNOOZED
    assert get_mark_state(mark, ITEM, NOW_MS + 1000) is OPEN


def test_mark_is_withdrawn_only_once() -> None:
    mark = new_mark(ITEM, SEEN, OPEN, "wrong node", 0, NOW_MS)
    assert get_mark_state(mark, ITEM, NOW_MS) is OPEN
    for held in (None, mark, build_withdrawal(SEEN)):
        with pytest.raises(WrongState):
            new_mark(ITEM, held, OPEN, "", 0, NOW_MS)


def test_mark_stores_the_kind_subject_and_occurrence_of_its_item() -> None:
    assert (SEEN.kind, SEEN.subject) == (attention_pb2.ATTENTION_KIND_NODE_DISCONNECTED, "nodes/n1")
    assert SEEN.occurrence_time.ToMilliseconds() == ITEM.since_ms
    assert (build_withdrawal(SEEN).kind, build_withdrawal(SEEN).subject) == (SEEN.kind, SEEN.subject)


@pytest.mark.parametrize("span_ms", [0, -1, MAX_SNOOZE_S * 1000 + 1])
def test_snooze_duration_is_limited(span_ms: int) -> None:
    with pytest.raises(InvalidWrite):
        check_mark(SNOOZED, "why", span_ms)


def test_mark_requires_a_reason() -> None:
    with pytest.raises(InvalidWrite):
        check_mark(ACKNOWLEDGED, "", 0)
    check_mark(OPEN, "", 0)
