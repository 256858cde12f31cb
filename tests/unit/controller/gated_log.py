"""A real SQLite log whose appends a test can delay or make fail, as the port allows."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator
from enum import Enum
from pathlib import Path

from controller.eventlog.errors import LogError
from controller.eventlog.port import CommitAt, Head, Leadership, LeadershipLease
from controller.eventlog.sqlite_log import SqliteLeadershipLease, SqliteLog


class LeasedLog(SqliteLog):
    """A SQLite log that records its leases, so that a test can revoke leadership."""

    def __init__(self, path: Path, fresh_identity: str) -> None:
        super().__init__(path, fresh_identity)
        self.leases: list[SqliteLeadershipLease] = []

    async def campaign(self, candidate_id: str, ttl_s: float) -> SqliteLeadershipLease:
        self.leases.append(await super().campaign(candidate_id, ttl_s))
        return self.leases[-1]


class CommitStored(Enum):
    """Whether the commit of a failed append is in the log."""

    WRITTEN = "written"
    NOT_WRITTEN = "not written"


class GatedLog:
    """The log port on a `SqliteLog`."""

    def __init__(self, path: Path) -> None:
        self.log = SqliteLog(path, "test-log")
        #: Appends wait until it is set.
        self.gate = asyncio.Event()
        self.gate.set()
        #: Set while an append waits at the gate.
        self.waiting = asyncio.Event()
        #: How the next appends fail: the error, and whether the commit is in the log nevertheless.
        self.failures: deque[tuple[LogError, CommitStored]] = deque()
        self.appended: list[bytes] = []
        #: How long each append takes on the virtual clock.
        self.latency_s = 0.0

    @property
    def identity(self) -> str:
        return self.log.identity

    async def exists(self) -> bool:
        return await self.log.exists()

    async def open(self, fresh_nonce: bytes) -> Head:
        return await self.log.open(fresh_nonce)

    async def head(self) -> Head:
        return await self.log.head()

    async def append(self, leadership: Leadership, expected: Head, commit: bytes) -> Head:
        if not self.gate.is_set():
            self.waiting.set()
            await self.gate.wait()
            self.waiting.clear()
        if self.latency_s:
            await asyncio.sleep(self.latency_s)
        failure = self.failures.popleft() if self.failures else None
        if failure is not None and failure[1] is CommitStored.NOT_WRITTEN:
            raise failure[0]
        head = await self.log.append(leadership, expected, commit)
        if failure is not None:
            raise failure[0]
        self.appended.append(commit)
        return head

    async def read(self, first_offset: int, max_bytes: int) -> list[CommitAt]:
        return await self.log.read(first_offset, max_bytes)

    async def hash_before(self, offset: int) -> bytes:
        return await self.log.hash_before(offset)

    def follow(self, first_offset: int) -> AsyncGenerator[list[CommitAt]]:
        return self.log.follow(first_offset)

    async def campaign(self, candidate_id: str, ttl_s: float) -> LeadershipLease:
        return await self.log.campaign(candidate_id, ttl_s)

    async def current_leader(self) -> str | None:
        return await self.log.current_leader()

    async def put_record(self, leadership: Leadership, name: str, record: bytes) -> None:
        await self.log.put_record(leadership, name, record)

    async def get_record(self, name: str) -> bytes:
        return await self.log.get_record(name)

    async def close(self) -> None:
        await self.log.close()
