"""Appends to a log, reads it and follows it."""

from collections.abc import Awaitable, Callable
from contextlib import aclosing

from controller.eventlog.port import CommitAt, Head, Leadership, Log, StoredLog

#: A lease is renewed after a third of its TTL, so this one survives a 3 s stall of the test.
TTL_S = 6.0
PATIENCE_S = 60.0

NONCE = bytes(range(16))
NewLog = Callable[[], StoredLog]
OpenLog = Callable[[], Awaitable[StoredLog]]
"""Opens another log on the store, as another replica does."""


async def append_all(log: Log, leadership: Leadership, head: Head, commits: list[bytes]) -> Head:
    for commit in commits:
        head = await log.append(leadership, head, commit)
    return head


async def read_all(log: Log, max_bytes: int) -> list[CommitAt]:
    commits: list[CommitAt] = []
    while page := await log.read(len(commits), max_bytes):
        commits += page
    return commits


async def follow_until(log: Log, first_offset: int, end: int) -> list[CommitAt]:
    """Collects the commits that `follow` yields from `first_offset` up to `end` (exclusive)."""
    seen: list[CommitAt] = []
    async with aclosing(log.follow(first_offset)) as tail:
        async for commits in tail:
            seen += commits
            if seen[-1][0] >= end - 1:
                return seen
    raise AssertionError("the tail ended")
