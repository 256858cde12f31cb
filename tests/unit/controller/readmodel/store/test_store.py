"""Tests that starting from the store equals a log replay, that an unusable store is discarded, and file error
handling.
"""

import asyncio
import sqlite3
from pathlib import Path

import pytest

import controller.readmodel.store.store as under_test
from controller.errors.exceptions import ReplicaStopping
from controller.readmodel.store.connections import StoreFileCorrupt, StoreInUse
from controller.readmodel.store.file import StoreBatch, StoreFile
from federation.events.aspects import NODE_SPEC
from federation.events.identifiers import Key
from souverix.v1 import node_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController
from tests.support.fakes.memory_store import state_contents
from tests.unit.controller.readmodel.store.stored_state import (
    NONCE,
    MemoryLog,
    StoredState,
    corrupt_store,
    create_store,
    mark_store_damaged,
)
from tools.lab.waiting import DEADLINE_S, until

# Startup.


async def test_start_from_the_store_matches_a_replay(path: Path, log: MemoryLog) -> None:
    log.add_nodes(30)
    await create_store(path, log)
    end = len(log.controller.commits)
    log.add_nodes(3)

    again = StoredState(path, log)
    assert await again.open() == end
    assert again.cold() > 20
    assert state_contents(again.state) == state_contents(log.controller.state)
    await again.store.close()


async def test_read_after_closing_is_retryable(path: Path, log: MemoryLog) -> None:
    log.add_nodes(3)
    opened = StoredState(path, log)
    await opened.open()
    await opened.store.close()

    with pytest.raises(ReplicaStopping):
        opened.store.transitions(ROOT, "nodes/n1")
    with pytest.raises(ReplicaStopping):
        await opened.store.links(ROOT, ["nodes/n1"])
    opened.store.raise_if_corrupt()


async def test_stored_conflict_stays_in_memory(path: Path, log: MemoryLog) -> None:
    log.add_nodes(10)
    other = MemoryController("region-a-control", "region-a", log.controller.root_signer)
    log.controller.declare("region-a", ROOT, other)
    key = Key("region-a", "nodes/n1", NODE_SPEC)
    for controller in (log.controller, other):
        if controller is other:
            for commit in log.controller.commits[:-1]:
                for batch in commit.batches:
                    other.receive("parent", batch)
        controller.submit(lambda p: p.write(*key, node_pb2.NodeSpec(display_name="x"), principal="a"))
    log.controller.receive_from(other)
    log.hash_new()
    assert len(log.controller.state.siblings(key)) == 2
    await create_store(path, log, max_hot_subjects=0)

    again = StoredState(path, log, max_hot_subjects=0)
    await again.open()
    assert again.state.table.get_if_hot("region-a", "nodes/n1") is not None
    assert state_contents(again.state) == state_contents(log.controller.state)
    await again.store.close()


@pytest.mark.parametrize("case", ["another log", "set back", "rewritten", "damaged", "distrusted"])
async def test_mismatched_store_is_discarded(path: Path, log: MemoryLog, case: str) -> None:
    log.add_nodes(5)
    await create_store(path, log)
    nonce = NONCE
    if case == "another log":
        nonce = b"m" * 16
    elif case == "set back":
        other = MemoryLog()
        other.add_nodes(2)
        log.controller, log.hashes = other.controller, other.hashes
    elif case == "rewritten":
        log.hashes[-1] = bytes(32)
    elif case == "damaged":
        corrupt_store(path)
    else:
        mark_store_damaged(path)

    again = StoredState(path, log)
    assert await again.open(nonce) == 0
    assert state_contents(again.state) == state_contents(log.controller.state)
    await again.store.close()
    last = StoredState(path, log)
    assert await last.open(nonce) == len(log.controller.commits)
    await last.store.close()


@pytest.mark.parametrize(
    "statement", ["UPDATE parts SET data = x'0942'", "UPDATE subjects SET aspects = x'0942'"], ids=["parts", "subjects"]
)
async def test_unreadable_store_is_discarded_before_any_of_it_is_applied(
    path: Path, log: MemoryLog, statement: str
) -> None:
    log.add_nodes(5)
    await create_store(path, log)
    with sqlite3.connect(path) as connection:
        connection.execute(statement)
    connection.close()
    again = StoredState(path, log)
    assert await again.open() == 0
    assert state_contents(again.state) == state_contents(log.controller.state)
    await again.store.close()


async def test_store_with_another_format_or_merge_rules_is_discarded(
    path: Path, log: MemoryLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create_store(path, log)
    with sqlite3.connect(path) as connection:
        connection.execute("PRAGMA user_version = 99")
    connection.close()
    again = StoredState(path, log)
    assert await again.open() == 0
    await again.store.close()
    monkeypatch.setattr(under_test, "MERGE_RULES_DIGEST", "another release's")
    last = StoredState(path, log)
    assert await last.open() == 0
    await last.store.close()


async def test_directory_is_locked_by_one_process(opened: StoredState, path: Path, log: MemoryLog) -> None:
    second = StoredState(path, log)
    with pytest.raises(StoreInUse, match="data_dir for each replica"):
        await second.open()
    await second.store.close()


# Failures.


async def test_unreadable_file_stops_the_process_and_is_recreated(path: Path, log: MemoryLog) -> None:
    log.add_nodes(10)
    await create_store(path, log)
    one = StoredState(path, log)
    await one.open()
    with sqlite3.connect(path) as connection:
        connection.execute("UPDATE subjects SET aspects = x'0942'")
    connection.close()
    with pytest.raises(StoreFileCorrupt, match="restarts to rebuild it"):
        one.state.winner(Key(ROOT, "nodes/n1", NODE_SPEC))
    log.write("nodes/n99", NODE_SPEC, node_pb2.NodeSpec())
    with pytest.raises(StoreFileCorrupt):
        one.follow()
    await one.store.close()
    again = StoredState(path, log)
    assert await again.open() == 0
    assert state_contents(again.state) == state_contents(log.controller.state)
    await again.store.close()


async def test_failed_disk_write_is_retried_and_pauses_eviction(
    opened: StoredState, log: MemoryLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(under_test, "RETRY_S", 0.01)
    write, tries = StoreFile.write, []

    def refuse(file: StoreFile, batch: StoreBatch) -> object:
        tries.append(1)
        if len(tries) < 3:
            raise sqlite3.OperationalError("disk I/O error")
        return write(file, batch)

    monkeypatch.setattr(StoreFile, "write", refuse)
    log.add_nodes(20)
    opened.follow()
    await until(lambda: len(tries) == 2, "a second try")
    await until(lambda: opened.cold() == 15, "cooling")
    assert state_contents(opened.state) == state_contents(log.controller.state)


async def test_replay_does_not_wait_for_a_read_only_disk(
    opened: StoredState, log: MemoryLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(file: StoreFile, batch: StoreBatch) -> object:
        raise sqlite3.OperationalError("database or disk is full")

    monkeypatch.setattr(under_test, "MAX_CHANGED_SUBJECTS", 10)
    monkeypatch.setattr(under_test, "RETRY_S", 0.01)
    monkeypatch.setattr(StoreFile, "write", refuse)
    log.add_nodes(20)
    opened.follow()
    await asyncio.wait_for(opened.store.wait_for_writer(), DEADLINE_S)
    assert state_contents(opened.state) == state_contents(log.controller.state)


async def test_replay_waits_for_the_file(opened: StoredState, log: MemoryLog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(under_test, "MAX_CHANGED_SUBJECTS", 10)
    log.add_nodes(20)
    opened.follow()
    await asyncio.wait_for(opened.store.wait_for_writer(), DEADLINE_S)
    assert opened.cold() == 15


class Counter:
    """A fold that counts commits."""

    def __init__(self) -> None:
        self.commits = 0

    def serialize(self) -> bytes:
        return self.commits.to_bytes(4, "big")

    def restore(self, data: bytes) -> None:
        self.commits = int.from_bytes(data, "big")


async def test_registered_folds_are_stored_at_the_same_offset(path: Path, log: MemoryLog) -> None:
    log.add_nodes(3)
    one, counter = StoredState(path, log), Counter()
    one.store.register_fold("commits", counter)
    counter.commits = len(log.controller.commits)
    await one.open()
    await one.store.close()
    again, restored = StoredState(path, log), Counter()
    again.store.register_fold("commits", restored)
    assert await again.open() == restored.commits == len(log.controller.commits)
    await again.store.close()
