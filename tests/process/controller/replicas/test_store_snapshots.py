"""A replica starts from another replica's state store, over mTLS and with a real etcd."""

import asyncio
import random
from contextlib import aclosing

import pytest

from controller.eventlog.archive import archived_log
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.features.replicas import replicator
from controller.fleet.audit.entries import write_audit
from controller.readmodel.store import snapshots, store
from controller.replica import compaction
from controller.replica.replica import Replica
from souverix.payloads.files import PayloadChunks
from souverix.v1 import audit_pb2
from tests.process.controller.replicas.replicated import Replicas
from tests.unit.controller.enrollment_harness import DOMAIN
from tools.lab.waiting import until

ENTRY_BYTES = 2000


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicator, "MIN_SNAPSHOT_BACKLOG_BYTES", 20 * ENTRY_BYTES)
    monkeypatch.setattr(snapshots, "CHUNK_BYTES", 16_384)
    monkeypatch.setattr(store, "WRITE_INTERVAL_S", 0.1)
    monkeypatch.setattr(compaction, "INTERVAL_S", 0.1)


async def write_entries(leader: Replica, count: int) -> None:
    """Commits audit entries, and waits until the state store has them."""
    for _ in range(count):
        message = random.randbytes(ENTRY_BYTES // 2).hex()
        record = audit_pb2.AuditRecord(principal="user:alice", message=message)
        await leader.journal().submit(lambda p, r=record: write_audit(p, r, domain=DOMAIN))
    end_offset = leader.state.next_offset
    await until(lambda: leader.store.durable_to >= end_offset, "the checkpoint")


def count_entries(replica: Replica) -> int:
    return sum(len(item.write.body().message) == ENTRY_BYTES for item in replica.state.audits)


class PausedTransfer:
    """Pauses a replica's outgoing snapshot after its first message."""

    def __init__(self, source: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
        self.paused, self.resumed = asyncio.Event(), asyncio.Event()
        self._export = source.store.snapshots.export
        monkeypatch.setattr(source.store.snapshots, "export", self._export_with_pause)

    async def _export_with_pause(self) -> PayloadChunks:
        async with aclosing(self._export()) as chunks:
            async for chunk in chunks:
                yield chunk
                self.paused.set()
                await self.resumed.wait()


async def test_new_replica_starts_from_a_snapshot_while_the_log_is_trimmed(
    replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (archived_log, compaction):
        monkeypatch.setattr(module, "SEGMENT_BYTES", 8192)
    first = replicas.hosts["r1"].replica
    log, transfer = first.log, PausedTransfer(first, monkeypatch)
    assert isinstance(log, ArchivedLog)
    await write_entries(first, 60)

    starting = asyncio.create_task(replicas.start("r2"))
    await until(transfer.paused.is_set, "the transfer")
    snapshot_offset = first.state.next_offset
    await write_entries(first, 30)
    await until(lambda: log.start > snapshot_offset, "the compaction")
    transfer.resumed.set()
    second = (await starting).replica

    assert second.applied_bytes < 60 * ENTRY_BYTES
    copy = second.log
    assert isinstance(copy, ArchivedLog)
    await until(lambda: copy.archived_to >= log.archived_to, "the newest segments")
    await replicas.lose("r1")
    await until(lambda: second.is_leader, "the failover")
    await write_entries(second, 1)
    assert count_entries(second) == 91
    assert (await copy.read(0, 1))[0][0] == 0


async def test_returning_replica_uses_a_snapshot_only_if_it_is_far_behind(replicas: Replicas) -> None:
    first = replicas.hosts["r1"].replica
    await replicas.start("r2")
    for missed_count, is_replayed in ((10, True), (30, False)):
        await replicas.stop("r2")
        await write_entries(first, missed_count)
        second = (await replicas.start("r2")).replica
        assert count_entries(second) == count_entries(first)
        assert (second.applied_bytes > missed_count * ENTRY_BYTES) == is_replayed


async def test_replica_replays_the_log_if_the_source_stops_during_the_transfer(
    replicas: Replicas, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    first = replicas.hosts["r1"].replica
    transfer = PausedTransfer(first, monkeypatch)
    await write_entries(first, 30)

    starting = asyncio.create_task(replicas.start("r2"))
    await until(transfer.paused.is_set, "the transfer")
    await replicas.lose("r1")

    assert count_entries((await starting).replica) == 30
    assert "failed to copy the state store from another replica" in caplog.text
