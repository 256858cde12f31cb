"""The store keeps old stream index pages out of memory."""

import gc
import random
import sqlite3
import tracemalloc
from contextlib import closing
from pathlib import Path

import pytest

from controller.readmodel.store.connections import StoreFileCorrupt
from controller.readmodel.store.file import StoreBatch, StoreFile
from controller.readmodel.store.inspection import read_stored_state
from federation.events.codec import stream_from_message
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2
from tests.unit.controller.readmodel.store.stored_state import MemoryLog, StoredState, create_store
from tools.lab.waiting import until

PRUNED_BATCH = event_pb2.EventBatch(
    stream={"domain": "zone", "controller": "global-control", "incarnation": "1", "lane": "LANE_STATE"}, events=[b""]
)
STREAM = stream_from_message(PRUNED_BATCH.stream)


def append_pruned_batches(log: MemoryLog, sequences: range) -> list[int]:
    """Appends batches that leave only an index entry behind. Returns their commit times, which do not compress."""
    commits, generator = log.controller.commits, random.Random(sequences.start)
    times_ms = [generator.getrandbits(40) for _ in sequences]
    for sequence, time_ms in zip(sequences, times_ms, strict=True):
        commit = event_pb2.Commit(offset=len(commits), time_ms=time_ms, batches=[PRUNED_BATCH])
        commit.batches[0].first_sequence = commit.batches[0].signature.sequence = sequence
        commits.append(commit)
    log.hash_new()
    return times_ms


def read_times_ms(state: FederationState) -> list[int | None]:
    index = state.streams[STREAM].index
    return [index.commit_time_ms(sequence + 1) for sequence in range(state.received(STREAM))]


async def checkpoint(replica: StoredState) -> None:
    replica.follow()
    await until(lambda: replica.store.durable_to == replica.state.next_offset)


@pytest.mark.parametrize("restarts", [False, True])
async def test_an_old_batch_takes_less_than_two_bytes_of_memory(path: Path, log: MemoryLog, restarts: bool) -> None:
    batch_count = 10_241
    append_pruned_batches(log, range(1, batch_count + 1))
    if restarts:
        await create_store(path, log)
    replica = StoredState(path, log)
    tracemalloc.start()
    try:
        await replica.open()
        await checkpoint(replica)
        await replica.store.close()
        gc.collect()
        traces = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/federation/rules/*")]).traces
    finally:
        tracemalloc.stop()

    assert 0 < sum(trace.size for trace in traces) < 2 * batch_count


async def test_old_batches_are_read_back_across_restarts(path: Path, log: MemoryLog) -> None:
    times_ms: list[int] = []
    for first in (1, 701, 1401):
        replica = StoredState(path, log)
        assert await replica.open() == (len(log.controller.commits) if times_ms else 0)
        times_ms += append_pruned_batches(log, range(first, first + 700))
        await checkpoint(replica)
        assert read_times_ms(replica.state) == times_ms
        await replica.store.close()

    inspected = StoredState(path, log).state
    read_stored_state(path, inspected)
    assert read_times_ms(inspected) == times_ms


async def test_pages_stay_in_memory_until_they_are_written(
    path: Path, log: MemoryLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, writes_to_allow = StoreFile.write, [False, True]

    def write_only_second_attempt(file: StoreFile, batch: StoreBatch) -> object:
        if not (writes_to_allow and writes_to_allow.pop(0)):
            raise sqlite3.OperationalError("database or disk is full")
        return write(file, batch)

    monkeypatch.setattr(StoreFile, "write", write_only_second_attempt)
    times_ms = append_pruned_batches(log, range(1, 601))
    replica = StoredState(path, log)
    await replica.open()
    await until(lambda: writes_to_allow == [True])
    assert read_times_ms(replica.state) == times_ms

    # These pages are not part of the batch that is being retried.
    times_ms += append_pruned_batches(log, range(601, 1201))
    replica.follow()
    await until(lambda: replica.store.durable_to > 0)
    assert read_times_ms(replica.state) == times_ms
    await replica.store.close()


@pytest.mark.parametrize("damage", ["DELETE FROM parts", "UPDATE parts SET data = substr(data, 1, 99)"])
async def test_a_damaged_page_causes_a_rebuild(path: Path, log: MemoryLog, damage: str) -> None:
    times_ms = append_pruned_batches(log, range(1, 601))
    await create_store(path, log)
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute(f"{damage} WHERE name LIKE 'page/%'")

    damaged = StoredState(path, log)
    assert await damaged.open() > 0
    with pytest.raises(StoreFileCorrupt):
        read_times_ms(damaged.state)
    await damaged.store.close()

    rebuilt = StoredState(path, log)
    assert await rebuilt.open() == 0
    assert read_times_ms(rebuilt.state) == times_ms
    await rebuilt.store.close()
