"""Logs on a real etcd for end-to-end tests, connected directly or over a fault-injecting proxy."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager

from controller.eventlog.etcd.access import EtcdAccess, EtcdPassword
from controller.eventlog.etcd.client import Etcd
from controller.eventlog.etcd.errors import OutcomeUnknown, SpaceExceeded
from controller.eventlog.etcd_log import EtcdLog
from controller.eventlog.port import CommitAt, Log

NONCE = bytes(range(16))
PREFIX = "/souverix/zone-a1"
#: A lease is renewed after a third of its TTL, so this one survives a 3 s stall of the test.
TTL_S = 6.0
PATIENCE_S = 60.0
POLL_S = 0.005


@asynccontextmanager
async def open_etcd_log(*endpoints: str, password: EtcdPassword | None = None) -> AsyncIterator[EtcdLog]:
    """Opens the log below PREFIX at these endpoints."""
    log = EtcdLog(EtcdAccess(endpoints=endpoints, password=password), PREFIX)
    try:
        await log.open(NONCE)
        yield log
    finally:
        await log.close()


async def read_all(log: Log) -> list[CommitAt]:
    """Returns all commits of the log."""
    commits: list[CommitAt] = []
    while page := await log.read(len(commits), 1_000_000):
        commits += page
    return commits


async def exhaust_quota(endpoint: str) -> int:
    """Overwrites an unrelated key until etcd's quota is exhausted. Returns the revision of the last write."""
    async with Etcd(EtcdAccess(endpoints=[endpoint])) as raw:
        revision = 0
        while True:
            try:
                revision = (await raw.put(b"other", bytes(100_000))).header.revision
            except SpaceExceeded:
                return revision
            except OutcomeUnknown:
                continue  # A slow answer, or an election.


async def follow_until(log: Log, end: int, seen: list[CommitAt]) -> None:
    """Collects what `follow` yields, from the start up to `end` (exclusive)."""
    async with aclosing(log.follow(0)) as tail:
        async for commits in tail:
            seen += commits
            if seen[-1][0] >= end - 1:
                return


async def until_stored(log: Log, next_offset: int) -> None:
    """Waits until the log ends at `next_offset`, as seen from here."""
    deadline_s = time.monotonic() + PATIENCE_S
    while (await log.head()).next_offset < next_offset:
        assert time.monotonic() < deadline_s, f"commit {next_offset - 1} was not stored"
        await asyncio.sleep(POLL_S)
