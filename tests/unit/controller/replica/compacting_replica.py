"""A replica whose log is compacted into small segments."""

import asyncio
import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.config.sections import ControllerConfig, ControllerSection, TrustSection
from controller.eventlog.archive import archived_log
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.archive.directory import ArchiveDirectory
from controller.eventlog.sqlite_log import SqliteLog
from controller.pki.signing import Ed25519Signer
from controller.replica import compaction
from controller.replica.compaction import LogCompactor
from controller.replica.replica import Replica
from federation.events.aspects import POLICY
from souverix.v1 import policy_pb2
from tests.unit.controller.replica.no_links import NoLinks
from tools.lab.waiting import DEADLINE_S, until

SEGMENT_BYTES = 16 * 1024
BUDGET_BYTES = 4 * SEGMENT_BYTES
SIGNER = Ed25519Signer.generate()


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archived_log, "SEGMENT_BYTES", SEGMENT_BYTES)
    monkeypatch.setattr(compaction, "SEGMENT_BYTES", SEGMENT_BYTES)
    monkeypatch.setattr(compaction, "INTERVAL_S", 0.01)
    monkeypatch.setattr(compaction, "RETRY_S", 0.01)


class CompactingReplica:
    """A replica whose compaction runs only when the test triggers it."""

    def __init__(self, directory: Path, name: str, limit_bytes: int | None = None) -> None:
        data_dir = directory / name
        config = ControllerConfig(
            ControllerSection("zone-control", "zone", data_dir, replica=name),
            TrustSection(SIGNER.public_key.hex(), directory / "key.pem"),
        )
        self.stored_log = SqliteLog(directory / "log.sqlite", "test")
        archive = ArchiveDirectory(data_dir / "archive")
        self.log = ArchivedLog(self.stored_log, archive, limit_bytes)
        self.replica = Replica(config, self.log, SIGNER, NoLinks())
        self.compaction = LogCompactor(self.replica, self.log, BUDGET_BYTES)
        self.life = asyncio.create_task(self.replica.run())

    async def write(self, count: int = 1) -> None:
        """Writes incompressible commits of about 2 KB."""
        for _ in range(count):
            body = policy_pb2.PolicySpec(version=random.randbytes(1024).hex())
            await self.replica.journal().submit(
                lambda p, body=body: p.write("zone", "policies/p", POLICY, body, principal="u")
            )

    async def stored(self) -> None:
        """Waits until the read model is durable."""
        replica = self.replica
        await until(lambda: replica.store.durable_to == replica.state.next_offset, "a durable read model")

    async def stop(self) -> None:
        self.life.cancel()
        await asyncio.gather(self.life, return_exceptions=True)
        await self.log.close()

    def kept_bytes(self) -> int:
        return sum(segment.commit_bytes for segment in self.log.untrimmed_segments())

    async def all_offsets(self) -> list[int]:
        read: list[int] = []
        while page := await self.log.read(len(read), 1 << 20):
            read += [offset for offset, _ in page]
        return read


@pytest.fixture
async def leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[CompactingReplica]:
    monkeypatch.setattr("controller.readmodel.store.store.WRITE_INTERVAL_S", 0.01)
    replica = CompactingReplica(tmp_path, "r1")
    await asyncio.wait_for(replica.replica.wait_until_replayed(), DEADLINE_S)
    await until(lambda: replica.replica.is_leader, "leadership")
    yield replica
    await replica.stop()
