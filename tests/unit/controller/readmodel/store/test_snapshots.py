"""Starting from another replica's snapshot equals a log replay, and a failed transfer falls back to the replay."""

import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from pathlib import Path

import pytest

from controller.eventlog import disk
from controller.readmodel.store import snapshots
from controller.readmodel.store.connections import PAGE_BYTES
from controller.readmodel.store.snapshots import SnapshotError, SnapshotSource
from controller.readmodel.store.store import Store
from tests.support.fakes.memory_store import state_contents
from tests.unit.controller.readmodel.store.stored_state import (
    NONCE,
    Fault,
    MemoryLog,
    StoredState,
    corrupt_store,
    create_store,
    mark_store_damaged,
    snapshot_source,
)


def disconnect(_: bytes) -> bytes:
    raise SnapshotError("connection reset")


def damage_index(data: bytes) -> bytes:
    """Changes a subject's name in the index, but not in its row."""
    pages = (data[start : start + PAGE_BYTES] for start in range(0, len(data), PAGE_BYTES))
    index_leaf = 10
    return b"".join(page.replace(b"nodes/n3", b"nodes/x3") if page[0] == index_leaf else page for page in pages)


def damage_checkpoint(path: Path) -> None:
    """Causes damage that shows only when the state is restored."""
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE parts SET data = x'00' WHERE name = 'position'")


@pytest.fixture
def peer_path(tmp_path: Path) -> Path:
    (tmp_path / "peer").mkdir()
    return tmp_path / "peer" / "store.sqlite"


@pytest.fixture
async def old_offset(path: Path, log: MemoryLog) -> int:
    """Creates the local store, and returns its offset."""
    log.add_nodes(2)
    await create_store(path, log)
    return len(log.controller.commits)


@pytest.fixture
async def peer(peer_path: Path, log: MemoryLog, old_offset: int) -> AsyncIterator[Store]:
    """A running replica's store, which is ahead of the local store and behind the log."""
    log.add_nodes(10)
    await create_store(peer_path, log)
    opened = StoredState(peer_path, log)
    assert await opened.open() > old_offset
    log.add_nodes(1)
    yield opened.store
    await opened.store.close()


async def start(path: Path, log: MemoryLog, source: SnapshotSource, nonce: bytes = NONCE) -> int:
    """Starts and stops a replica, checks its state, and returns the offset at which its replay began."""
    opened = StoredState(path, log)
    opened.store.snapshots.set_source(source)
    try:
        offset = await opened.open(nonce)
        await opened.store.snapshots.finish_replay()
        assert state_contents(opened.state) == state_contents(log.controller.state)
    finally:
        await opened.store.close()
    assert not list(path.parent.glob("**/store-snapshots/*"))
    return offset


@pytest.mark.parametrize("spoil", [Path.touch, Path.unlink, corrupt_store, mark_store_damaged, damage_checkpoint])
async def test_outdated_or_unusable_store_is_replaced(
    path: Path, log: MemoryLog, peer: Store, spoil: Callable[[Path], None]
) -> None:
    spoil(path)
    assert await start(path, log, snapshot_source(peer, bytes)) == peer.durable_to


async def test_recent_store_that_fails_to_restore_is_replaced(path: Path, log: MemoryLog, peer: Store) -> None:
    await create_store(path, log)
    damage_checkpoint(path)
    assert await start(path, log, snapshot_source(peer, bytes)) == peer.durable_to


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        (disconnect, "connection reset"),
        (lambda data: data[:-PAGE_BYTES], "download ended"),
        (lambda data: data + b"more", "exceeds its announced size"),
        (lambda data: data.replace(b"node 7", b"node 8"), "checksum mismatch"),
        (damage_index, "missing from index"),
    ],
)
async def test_failed_transfer_moves_on_to_the_next_replica(
    path: Path, log: MemoryLog, peer: Store, fault: Fault, error: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert await start(path, log, snapshot_source(peer, fault, bytes, disconnect)) == peer.durable_to
    [warning] = [record for record in caplog.records if record.levelname == "WARNING"]
    assert error in vars(warning)["error"]


async def test_local_store_is_kept_if_every_transfer_fails(
    path: Path, log: MemoryLog, peer: Store, old_offset: int
) -> None:
    assert await start(path, log, snapshot_source(peer, disconnect, damage_index)) == old_offset


@pytest.mark.parametrize("node_count", [3, 20], ids=["shorter", "diverged"])
async def test_snapshot_from_before_a_restore_is_rejected(tmp_path: Path, peer: Store, node_count: int) -> None:
    path, restored_log = tmp_path / "restored.sqlite", MemoryLog()
    restored_log.add_nodes(1)
    await create_store(path, restored_log)
    offset = len(restored_log.controller.commits)
    restored_log.add_nodes(node_count)
    assert await start(path, restored_log, snapshot_source(peer, bytes)) == offset


async def test_snapshot_of_another_log_is_rejected(path: Path, log: MemoryLog, peer: Store) -> None:
    assert await start(path, log, snapshot_source(peer, bytes), nonce=b"x" * 16) == 0


@pytest.mark.parametrize("is_source_full", [False, True])
async def test_snapshot_never_uses_the_reserved_disk_space(
    path: Path, log: MemoryLog, peer: Store, is_source_full: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def get_disk_space(directory: Path) -> disk.DiskSpace:
        is_full = (directory != path.parent) == is_source_full
        return disk.DiskSpace(snapshots.RESERVED_BYTES + 1 if is_full else 2**40, 2**40, False)

    monkeypatch.setattr(disk, "get_disk_space", get_disk_space)
    assert 0 < await start(path, log, snapshot_source(peer, bytes)) < peer.durable_to


async def test_required_replay_uses_no_snapshot_even_after_a_restart(path: Path, log: MemoryLog, peer: Store) -> None:
    interrupted = StoredState(path, log).store
    interrupted.snapshots.set_source(snapshot_source(peer, bytes))
    assert await interrupted.open(NONCE, log.hash_before, rebuild=True) is None
    await interrupted.close()

    assert await start(path, log, snapshot_source(peer, bytes)) == 0
    corrupt_store(path)
    assert await start(path, log, snapshot_source(peer, bytes)) == peer.durable_to


async def test_writes_during_the_copy_are_neither_blocked_nor_included(
    path: Path, log: MemoryLog, peer: Store, peer_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write_between_steps(directory: Path, _: int) -> str:
        if directory == peer_path.parent:
            damage_checkpoint(peer_path)
        return ""

    monkeypatch.setattr(snapshots, "SYNC_STEP_BYTES", PAGE_BYTES)
    monkeypatch.setattr(snapshots, "disk_unwritable_reason", write_between_steps)
    assert await start(path, log, snapshot_source(peer, bytes)) == peer.durable_to
