from pathlib import Path

import pytest

from souverix.agent.v1.nodelink_pb2 import CommandResult
from souverix.node.clock import US_PER_S
from souverix.node.errors import DiskUnwritable
from souverix.node.storage.ledger import PURGE_SKEW_S, EntryState, Ledger, LedgerEntry
from souverix.v1 import command_pb2
from tests.unit.node.agent_fixtures import LATER_US, NODE, NOW_US, open_database

SUCCEEDED = CommandResult(state=command_pb2.DELIVERY_STATE_SUCCEEDED)
FAILED = CommandResult(state=command_pb2.DELIVERY_STATE_FAILED)
PURGED_FROM_US = LATER_US + PURGE_SKEW_S * US_PER_S + 1


@pytest.fixture
def ledger(tmp_path: Path) -> Ledger:
    return Ledger(open_database(tmp_path), NODE, min_entries=2)


def record(ledger: Ledger, *command_ids: str, now_us: int = NOW_US) -> None:
    for command_id in command_ids:
        ledger.add(LedgerEntry(command_id, EntryState.RUNNING, "", True, now_us, LATER_US))


def get_entry(ledger: Ledger, command_id: str = "c") -> LedgerEntry:
    entry = ledger.find(command_id)
    assert entry is not None
    return entry


def finish(ledger: Ledger, command_id: str) -> None:
    ledger.finish(get_entry(ledger, command_id), SUCCEEDED)


def test_a_command_is_repeated_only_once(ledger: Ledger) -> None:
    record(ledger, "c")
    ledger.interrupt(get_entry(ledger), FAILED)
    assert (get_entry(ledger).state, ledger.unacknowledged()) == (EntryState.INTERRUPTED, [])
    ledger.repeat(get_entry(ledger))
    assert (get_entry(ledger).state, get_entry(ledger).result) == (EntryState.RUNNING, None)
    ledger.interrupt(get_entry(ledger), FAILED)
    assert (get_entry(ledger).state, get_entry(ledger).result) == (EntryState.FINISHED, FAILED)


def test_a_result_is_recorded_once_only(ledger: Ledger) -> None:
    record(ledger, "c")
    running = get_entry(ledger)
    ledger.finish(running, SUCCEEDED)
    ledger.finish(running, FAILED)
    assert get_entry(ledger).result == SUCCEEDED


def test_invalid_state_transition_is_an_error(ledger: Ledger) -> None:
    record(ledger, "c")
    finish(ledger, "c")
    with pytest.raises(ValueError, match="no transition from FINISHED"):
        ledger.repeat(get_entry(ledger))


def test_results_wait_until_they_are_acknowledged(ledger: Ledger) -> None:
    record(ledger, "a", "b", "c")
    finish(ledger, "a")
    finish(ledger, "b")
    assert ledger.unacknowledged() == ["a", "b"]
    ledger.acknowledge("a")
    ledger.acknowledge("c")
    finish(ledger, "c")
    assert ledger.unacknowledged() == ["b", "c"]
    assert ledger.find("a")


def test_acknowledged_entries_are_removed_after_expiry_plus_skew(ledger: Ledger) -> None:
    record(ledger, "confirmed", "unconfirmed", "waiting")
    finish(ledger, "confirmed")
    finish(ledger, "unconfirmed")
    ledger.acknowledge("confirmed")
    assert ledger.purge(PURGED_FROM_US - 2) == 0
    assert ledger.purge(PURGED_FROM_US) == 1
    assert [bool(ledger.find(name)) for name in ("confirmed", "unconfirmed", "waiting")] == [False, True, True]


def test_a_clock_step_does_not_remove_the_newest_entries(ledger: Ledger) -> None:
    record(ledger, "a", "b", "c")
    for command_id in "abc":
        finish(ledger, command_id)
        ledger.acknowledge(command_id)
    record(ledger, "d", now_us=PURGED_FROM_US)
    assert [bool(ledger.find(name)) for name in "abcd"] == [False, True, True, True]


def test_full_ledger_evicts_only_expired_entries(tmp_path: Path) -> None:
    ledger = Ledger(open_database(tmp_path), NODE, min_entries=1, max_entries=2)
    record(ledger, "a", "b")
    finish(ledger, "a")
    with pytest.raises(DiskUnwritable, match="ledger is full"):
        record(ledger, "c")
    record(ledger, "c", now_us=PURGED_FROM_US)
    assert [bool(ledger.find(name)) for name in "abc"] == [False, True, True]
