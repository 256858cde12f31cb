from __future__ import annotations

from pathlib import Path

import pytest

from souverix.node.clock import US_PER_S
from souverix.node.storage.ledger import PURGE_SKEW_S, EntryState, Ledger, build_result
from souverix.v1 import command_pb2
from tests.unit.node.agent_fixtures import LATER_US, NODE, NOW_US, command_frame, open_database

SUCCEEDED = command_pb2.DELIVERY_STATE_SUCCEEDED
PURGED_FROM_US = LATER_US + PURGE_SKEW_S * US_PER_S + 1


@pytest.fixture
def ledger(tmp_path: Path) -> Ledger:
    return Ledger(open_database(tmp_path), NODE)


def record(ledger: Ledger, *command_ids: str) -> None:
    for command_id in command_ids:
        ledger.record(command_frame(command_id), NOW_US, LATER_US)


def finish(ledger: Ledger, command_id: str) -> None:
    assert ledger.mark_running(command_id)
    assert ledger.finish(EntryState.RUNNING, build_result(command_id, SUCCEEDED, NOW_US))


def test_commands_are_queued_in_arrival_order(ledger: Ledger) -> None:
    record(ledger, "b", "a")
    first = ledger.next_pending()
    assert first is not None
    assert (first.command_id, first.action, first.expire_us) == ("b", command_frame("b").action, LATER_US)
    finish(ledger, "b")
    second = ledger.next_pending()
    assert second is not None
    assert second.command_id == "a"
    assert ledger.count_unfinished() == 1


def test_command_is_started_only_once(ledger: Ledger) -> None:
    record(ledger, "c")
    assert ledger.mark_running("c")
    assert not ledger.mark_running("c")
    assert [entry.command_id for entry in ledger.list_running()] == ["c"]


def test_a_result_is_recorded_once_only(ledger: Ledger) -> None:
    record(ledger, "c")
    finish(ledger, "c")
    other = build_result("c", command_pb2.DELIVERY_STATE_FAILED, NOW_US, "too late")
    assert not ledger.finish(EntryState.RUNNING, other)
    assert not ledger.finish(EntryState.PENDING, other)
    assert ledger.result("c") == build_result("c", SUCCEEDED, NOW_US)


def test_invalid_state_transition_is_an_error(ledger: Ledger) -> None:
    record(ledger, "c")
    finish(ledger, "c")
    with pytest.raises(ValueError, match="no transition from FINISHED"):
        ledger.finish(EntryState.FINISHED, build_result("c", SUCCEEDED, NOW_US))


def test_results_wait_until_they_are_acknowledged(ledger: Ledger) -> None:
    record(ledger, "a", "b", "c")
    finish(ledger, "a")
    finish(ledger, "b")
    assert ledger.unacknowledged() == ["a", "b"]
    ledger.acknowledge("a")
    ledger.acknowledge("c")
    finish(ledger, "c")
    assert ledger.unacknowledged() == ["b", "c"]
    assert ledger.has_command("a")


def test_acknowledged_entries_are_removed_after_expiry_plus_skew(ledger: Ledger) -> None:
    record(ledger, "confirmed", "unconfirmed", "waiting")
    finish(ledger, "confirmed")
    finish(ledger, "unconfirmed")
    ledger.acknowledge("confirmed")
    assert ledger.purge(PURGED_FROM_US - 2) == 0
    assert ledger.purge(PURGED_FROM_US) == 1
    assert [ledger.has_command(name) for name in ("confirmed", "unconfirmed", "waiting")] == [False, True, True]


def test_full_ledger_evicts_only_expired_entries(tmp_path: Path) -> None:
    ledger = Ledger(open_database(tmp_path), NODE, max_entries=2)
    record(ledger, "a", "b")
    finish(ledger, "a")
    assert not ledger.has_capacity(NOW_US)
    assert ledger.has_capacity(PURGED_FROM_US)
    assert not ledger.has_command("a")
    assert ledger.has_command("b")
