"""Tracks recent additions to a content store, and how far the other replicas have replicated them.

Content is stored outside the event log, so replicas must copy it from each other for it to survive a failover.
"""

import asyncio
import math
import os
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice

from souverix.internal.v1 import content_pb2

Item = content_pb2.ContentItem

#: Number of recent additions to keep in memory (a few MiB). A replica that is further behind does a full index scan.
MAX_RECENT_ADDITIONS = 16_384

#: Maximum number of items per response.
PAGE_ITEMS = 256

#: Long-poll timeout. Each poll also serves as a heartbeat from the calling replica.
POLL_TIMEOUT_S = 2.0

#: Writes stop waiting for a replica that has not polled for this long.
FOLLOWER_TIMEOUT_S = 6.0

#: Extra time that the remaining replicas get after the first has a copy. Any of them may become the next leader.
REPLICATION_GRACE_S = 1.0

#: Error messages from other replicas are truncated to this many characters.
MAX_PROBLEM_LENGTH = 300


@dataclass(slots=True)
class _Follower:
    """The replication state of another replica. Times are from the monotonic clock."""

    last_seen_s: float
    #: When the replica was last fully caught up. Initially, when it was registered.
    caught_up_s: float
    position: int = 0
    has_index: bool = False
    problem: str = ""
    #: Whether the local replica has scanned the follower's index and copied all missing content.
    is_index_scanned: bool = False


class ContentFeed:
    """A feed of the items added to one content store since this replica started."""

    def __init__(self) -> None:
        self._epoch = os.urandom(16)
        self._items: deque[Item] = deque(maxlen=MAX_RECENT_ADDITIONS)
        self._position = 0
        self._followers: dict[str, _Follower] = {}
        self._change_event = asyncio.Event()

    def add(self, items: Iterable[Item]) -> None:
        """Publishes new items for the other replicas to copy."""
        for follower in filter(self._is_caught_up, self._followers.values()):
            follower.caught_up_s = time.monotonic()
        for item in items:
            self._items.append(item)
            self._position += 1
        self._notify()

    def set_followers(self, replicas: Iterable[str]) -> None:
        """Updates the set of other replicas. A new replica is treated as if it had just polled."""
        now_s, previous_followers = time.monotonic(), self._followers
        self._followers = {replica: previous_followers.get(replica) or _Follower(now_s, now_s) for replica in replicas}

    def record_heartbeat(self, replica: str) -> None:
        """Records that `replica` is alive."""
        if (follower := self._followers.get(replica)) is not None:
            follower.last_seen_s = time.monotonic()

    def mark_index_scanned(self, replica: str) -> None:
        """Records that all content in the index of `replica` has been copied to the local store."""
        if (follower := self._followers.get(replica)) is not None:
            follower.is_index_scanned = True

    def unscanned_replicas(self) -> set[str]:
        """Returns the replicas whose content index has not been scanned since startup."""
        return {replica for replica, follower in self._followers.items() if not follower.is_index_scanned}

    async def poll(self, request: content_pb2.GetAdditionsRequest) -> content_pb2.GetAdditionsResponse:
        """Records the caller's replication position and returns the next additions, long-polling if there are none."""
        is_same_epoch = request.epoch == self._epoch
        position = min(request.position, self._position) if is_same_epoch else 0
        if (follower := self._followers.get(request.replica)) is not None:
            if self._is_caught_up(follower):
                follower.caught_up_s = time.monotonic()
            follower.position, follower.has_index = position, is_same_epoch and request.has_index
            follower.problem = request.problem[:MAX_PROBLEM_LENGTH]
            self._notify()
        if is_same_epoch:
            await self._wait_until(lambda: self._position > position, POLL_TIMEOUT_S)
        oldest_position = self._position - len(self._items)
        first_position = max(position, oldest_position)
        items = list(
            islice(self._items, first_position - oldest_position, first_position - oldest_position + PAGE_ITEMS)
        )
        return content_pb2.GetAdditionsResponse(
            epoch=self._epoch,
            position=first_position + len(items),
            items=items,
            has_gap=not is_same_epoch or position < oldest_position,
        )

    async def wait_until_replicated(self) -> None:
        """Waits until another replica has copied all current additions, then waits briefly for the rest.

        Unresponsive or failing replicas are not waited for. `lagging_replicas` reports them.
        """
        position = self._position

        def is_done() -> bool:
            cutoff_s = time.monotonic() - FOLLOWER_TIMEOUT_S
            return not any(
                follower.position < position and follower.last_seen_s > cutoff_s and not follower.problem
                for follower in self._followers.values()
            )

        def has_copy() -> bool:
            return is_done() or any(follower.position >= position for follower in self._followers.values())

        while not has_copy():
            await self._wait_until(has_copy, REPLICATION_GRACE_S)
        await self._wait_until(is_done, REPLICATION_GRACE_S)

    def lagging_replicas(self, for_s: float = -math.inf) -> dict[str, str]:
        """Returns the reason for the lag of each replica that has been behind for more than `for_s` seconds."""
        now_s = time.monotonic()
        return {
            replica: "the replica is not polling for new content"
            if now_s - follower.last_seen_s > FOLLOWER_TIMEOUT_S
            else follower.problem or "replication is in progress"
            for replica, follower in self._followers.items()
            if not self._is_caught_up(follower) and now_s - follower.caught_up_s > for_s
        }

    def _is_caught_up(self, follower: _Follower) -> bool:
        return follower.has_index and follower.position == self._position

    def _notify(self) -> None:
        self._change_event.set()
        self._change_event = asyncio.Event()

    async def _wait_until(self, condition: Callable[[], bool], timeout_s: float) -> None:
        if condition():
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    await self._change_event.wait()


def incomplete_reason(*stores: ContentFeed) -> str:
    """Returns why `stores` may be missing content that other replicas have, or "" if they are fully synced."""
    replica_ids = sorted({replica for store in stores for replica in store.unscanned_replicas()})
    if not replica_ids:
        return ""
    return f"this replica has not synced content from {', '.join(replica_ids)} since it started"
