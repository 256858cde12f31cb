"""The relay's report buffer: deduplication, ordering, size limits and persistence."""

from pathlib import Path

import pytest

from souverix.agent.v1 import nodelink_pb2
from souverix.node.errors import DiskUnwritable, StateDirUnusable
from souverix.node.relay.store import (
    MAX_BUFFERED_BYTES,
    MAX_STORED_AGE_S,
    SCHEMA,
    RelayStore,
    StoredBatch,
    StoredWelcome,
)
from souverix.node.storage.statedir import Database, open_database
from tests.support.small_disk import no_free_space
from tests.unit.node.agent_fixtures import AFTER_TEST


def stored_batch(first: int, last: int = 0, *, node: str = "n1", source: str = "s1", time_us: int = 5) -> StoredBatch:
    reports = [b"report %d" % number for number in range(first, (last or first) + 1)]
    batch = nodelink_pb2.ReplayChunk(number=1, first_sequence=first, reports=reports)
    return StoredBatch(node, source, time_us, batch)


def database_in(path: Path) -> Database:
    database = open_database(path / "relay.db", SCHEMA, "its reports")
    AFTER_TEST.callback(database.close)
    return database


def open_store(path: Path, relay: str = "relay-1", max_bytes: int = MAX_BUFFERED_BYTES) -> RelayStore:
    return RelayStore(database_in(path), relay, max_bytes)


@pytest.fixture
def store(tmp_path: Path) -> RelayStore:
    return open_store(tmp_path)


def stored_reports(store: RelayStore, node: str = "n1", source: str = "s1") -> list[bytes]:
    batch = store.get_batch(node, source)
    return list(batch.reports) if batch is not None else []


def test_batch_replaces_the_stored_batch_unless_it_ends_earlier(store: RelayStore) -> None:
    store.store_batches([stored_batch(1, 3)])
    store.store_batches([stored_batch(1, 2)])
    assert stored_reports(store) == [b"report 1", b"report 2", b"report 3"]
    store.store_batches([stored_batch(2, 4)])
    assert stored_reports(store) == [b"report 2", b"report 3", b"report 4"]
    assert store.buffered_reports == 3


def test_buffered_reports_survive_a_restart(tmp_path: Path, store: RelayStore) -> None:
    store.store_batches([stored_batch(1), stored_batch(1, 2, node="n2", time_us=1)])
    again = open_store(tmp_path)
    assert again.source == store.source
    assert (again.buffered_reports, again.buffered_bytes) == (3, store.buffered_bytes)
    assert again.get_stored_batches() == [("n2", "s1"), ("n1", "s1")]
    assert again.oldest_us() == 1
    assert again.get_batch("n1", "s1") == stored_batch(1).batch


def test_batch_is_deleted_once_fully_delivered(store: RelayStore) -> None:
    store.store_batches([stored_batch(1, 3), stored_batch(1, node="n2"), stored_batch(1, source="s2")])
    store.acknowledge("n1", "s1", 2)
    assert len(stored_reports(store)) == 3
    store.acknowledge("n1", "s1", 3)
    assert stored_reports(store) == []
    assert store.buffered_reports == 2
    assert stored_reports(store, node="n2") == stored_reports(store, source="s2") == [b"report 1"]


def test_full_store_rejects_new_batches(tmp_path: Path) -> None:
    store = open_store(tmp_path, max_bytes=20)
    store.store_batches([stored_batch(1, node=f"n{number}") for number in range(9)])
    assert 0 < store.buffered_reports < 9
    assert store.is_full
    store.store_batches([stored_batch(1, node="late")])
    assert stored_reports(store, node="late") == []
    for number in range(9):
        store.acknowledge(f"n{number}", "s1", 1)
    assert not store.is_full


def test_failed_disk_write_is_not_counted_as_buffered(tmp_path: Path) -> None:
    database = database_in(tmp_path)
    store = RelayStore(database, "relay-1")
    batches = [stored_batch(1), stored_batch(1, 10_000, node="n2")]
    with no_free_space(), pytest.raises(DiskUnwritable):
        store.store_batches(batches)
    assert (store.buffered_reports, store.buffered_bytes) == (0, 0)
    store.store_batches(batches)
    assert store.buffered_reports == 10_001


def test_undelivered_batches_eventually_expire(store: RelayStore) -> None:
    store.store_batches([stored_batch(1, time_us=0), stored_batch(1, node="n2", time_us=10_000_000)])
    assert store.expire(MAX_STORED_AGE_S * 1_000_000 + 1_000_000) == 1
    assert (stored_reports(store), stored_reports(store, node="n2")) == ([], [b"report 1"])


def test_the_last_welcome_of_a_node_is_remembered(store: RelayStore) -> None:
    assert store.get_welcome("n1") is None
    for epoch in (1, 2):
        fence = nodelink_pb2.Fence(placement_epoch=epoch)
        frame = nodelink_pb2.ConnectResponse(fence=fence, welcome=nodelink_pb2.Welcome(domain="z"))
        store.store_welcomes([("n1", StoredWelcome(f"s{epoch}", frame))])
    found = store.get_welcome("n1")
    assert found is not None
    assert (found.source, found.frame.fence.placement_epoch) == ("s2", 2)


def test_a_store_belongs_to_one_relay(tmp_path: Path, store: RelayStore) -> None:
    with pytest.raises(StateDirUnusable, match="belongs to relay relay-1"):
        open_store(tmp_path, "relay-2")
