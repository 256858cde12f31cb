"""Tests damage to the store that leaves every value readable."""

import asyncio
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import pytest

from controller.readmodel.store.connections import PAGE_BYTES, StoreFileCorrupt
from federation.events.aspects import ACTUAL_STATE, POLICY
from souverix.v1 import node_pb2, policy_pb2
from tests.support.builders.components import running_app
from tests.support.fakes.memory_controller import ROOT
from tests.support.fakes.memory_store import state_contents
from tests.unit.controller.readmodel.store.stored_state import MemoryLog, StoredState, create_store


async def store_version(path: Path, log: MemoryLog, version: str) -> None:
    log.add_nodes(2)
    log.write("policies/p", POLICY, policy_pb2.PolicySpec(version=version))
    for node in ("nodes/n0", "nodes/n1"):
        log.write(node, ACTUAL_STATE, node_pb2.ActualState(components=running_app(version)))
    await create_store(path, log)


def execute(path: Path, statement: str) -> None:
    with closing(sqlite3.connect(path)) as connection, connection:
        assert connection.execute(statement).rowcount


@pytest.mark.parametrize(
    "statement",
    [
        "DELETE FROM subjects WHERE subject = 'policies/p'",
        "DELETE FROM parts WHERE name = 'authority'",
        "UPDATE subjects SET subject = 'nodes/n7' WHERE subject = 'nodes/n1'",
        "UPDATE subjects SET mark = mark + 1 WHERE subject = 'nodes/n1'",
        "UPDATE subjects SET history_checksum = 0 WHERE subject = 'nodes/n1'",
        "UPDATE subjects SET aspects = x'00' WHERE subject = 'policies/p'",
        "DELETE FROM subjects",
        "UPDATE domains SET name = 'other'",
        "UPDATE reports_pointers SET entry = entry - 1",
    ],
)
async def test_lost_rows_and_damaged_keys_are_found_at_startup(path: Path, log: MemoryLog, statement: str) -> None:
    await store_version(path, log, "1")
    execute(path, statement)

    replica = StoredState(path, log)
    assert await replica.open() == 0
    await replica.store.close()


@pytest.mark.parametrize(
    "statement",
    ["DELETE FROM reports_pointers", "UPDATE reports_pointers SET entry = 1", "UPDATE subjects SET mark = mark + 1"],
)
async def test_later_damage_is_found_when_a_node_is_loaded(path: Path, log: MemoryLog, statement: str) -> None:
    await store_version(path, log, "1")
    replica = StoredState(path, log)
    await replica.open()
    execute(path, statement)

    with pytest.raises(StoreFileCorrupt):
        replica.store.load(ROOT, "nodes/n1")
    await replica.store.close()


@pytest.mark.parametrize("page_rows", [1, 2, 3])
async def test_intact_store_is_restored_across_page_boundaries(
    path: Path, log: MemoryLog, monkeypatch: pytest.MonkeyPatch, page_rows: int
) -> None:
    monkeypatch.setattr("controller.readmodel.store.store.PAGE_ROWS", page_rows)
    await store_version(path, log, "1")

    replica = StoredState(path, log)
    assert await replica.open() > 0
    assert state_contents(replica.state) == state_contents(log.controller.state)
    await replica.store.close()


async def test_no_lost_page_write_changes_the_state(path: Path, log: MemoryLog) -> None:
    await store_version(path, log, "1")
    old = await asyncio.to_thread(path.read_bytes)
    await store_version(path, log, "2")
    new = await asyncio.to_thread(path.read_bytes)

    for start in range(0, len(old), PAGE_BYTES):
        end, copy = start + PAGE_BYTES, path.with_stem(str(start))
        copy.write_bytes(new[:start] + old[start:end] + new[end:])
        replica = StoredState(copy, log)
        await replica.open()
        with suppress(StoreFileCorrupt):
            assert state_contents(replica.state) == state_contents(log.controller.state)
        await replica.store.close()
