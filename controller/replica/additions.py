"""What a replica has lately added to one of its stores, and how far the others have copied it (decision 134)."""

from __future__ import annotations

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

#: Additions that are remembered, a few MiB. A replica that is further behind compares the whole store.
MAX_REMEMBERED = 16_384

#: Items in one message.
PAGE_ITEMS = 256

#: Longest wait for a new addition, in seconds. The next call shows that its replica is alive.
POLL_S = 2.0

#: A replica that has not called for so many seconds is not waited for.
SILENCE_S = 6.0

#: Once one replica has a copy, the others get so many seconds more. Any of them may be the next leader.
OTHERS_S = 1.0

#: Most characters that are kept of a replica's problem.
MAX_PROBLEM_LENGTH = 300


@dataclass(slots=True)
class _Follower:
    """Another replica. Times are monotonic."""

    heard_s: float
    #: When it last had everything that was here; at first, when it became known.
    complete_s: float
    position: int = 0
    has_index: bool = False
    problem: str = ""
    #: Whether this replica has gone through that one's index, and copied what it lacked.
    is_compared: bool = False


class Additions:
    """The additions to one store since this replica has started."""

    def __init__(self) -> None:
        self._epoch = os.urandom(16)
        self._items: deque[Item] = deque(maxlen=MAX_REMEMBERED)
        self._position = 0
        self._followers: dict[str, _Follower] = {}
        self._changed = asyncio.Event()

    def add(self, items: Iterable[Item]) -> None:
        """Offers items to the other replicas."""
        for follower in filter(self._is_complete, self._followers.values()):
            follower.complete_s = time.monotonic()
        for item in items:
            self._items.append(item)
            self._position += 1
        self._notify()

    def expect(self, replicas: Iterable[str]) -> None:
        """Sets the other replicas. A new one is waited for as if it had just called."""
        now_s, known = time.monotonic(), self._followers
        self._followers = {each: known.get(each) or _Follower(now_s, now_s) for each in replicas}

    def heard(self, replica: str) -> None:
        """Notes that a replica is alive."""
        if (follower := self._followers.get(replica)) is not None:
            follower.heard_s = time.monotonic()

    def note_compared(self, replica: str) -> None:
        """Notes that this replica has copied all that is in the index of another."""
        if (follower := self._followers.get(replica)) is not None:
            follower.is_compared = True

    def uncompared(self) -> set[str]:
        """Returns the replicas that may have content from before the start of this one, which is not here yet."""
        return {replica for replica, each in self._followers.items() if not each.is_compared}

    async def after(
        self, request: content_pb2.GetAdditionsRequest
    ) -> content_pb2.GetAdditionsResponse:
        """Notes how far a replica has copied, and returns the next additions. Waits a moment if there are none."""
        is_known = request.epoch == self._epoch
        position = min(request.position, self._position) if is_known else 0
        if (follower := self._followers.get(request.replica)) is not None:
            if self._is_complete(follower):
                follower.complete_s = time.monotonic()
            follower.position, follower.has_index = position, is_known and request.has_index
            follower.problem = request.problem[:MAX_PROBLEM_LENGTH]
            self._notify()
        if is_known:
            await self._until(lambda: self._position > position, POLL_S)
        oldest = self._position - len(self._items)
        first = max(position, oldest)
        items = list(islice(self._items, first - oldest, first - oldest + PAGE_ITEMS))
        return content_pb2.GetAdditionsResponse(
            epoch=self._epoch,
            position=first + len(items),
            items=items,
            has_gap=not is_known or position < oldest,
        )

    async def copied(self) -> None:
        """Waits until the additions so far are at another replica, and a moment for the rest.

        It waits only for replicas that are alive and can store. `lacking` tells of the others.
        """
        position = self._position

        def is_done() -> bool:
            silent_s = time.monotonic() - SILENCE_S
            return not any(
                each.position < position and each.heard_s > silent_s and not each.problem
                for each in self._followers.values()
            )

        def has_copy() -> bool:
            return is_done() or any(each.position >= position for each in self._followers.values())

        while not has_copy():
            await self._until(has_copy, OTHERS_S)
        await self._until(is_done, OTHERS_S)

    def lacking(self, for_s: float = -math.inf) -> dict[str, str]:
        """Returns the replicas that have not been known to have everything for some seconds, each with the reason."""
        now_s = time.monotonic()
        return {
            replica: "it does not ask for copies"
            if now_s - each.heard_s > SILENCE_S
            else each.problem or "it is still copying"
            for replica, each in self._followers.items()
            if not self._is_complete(each) and now_s - each.complete_s > for_s
        }

    def _is_complete(self, follower: _Follower) -> bool:
        return follower.has_index and follower.position == self._position

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _until(self, holds: Callable[[], bool], timeout_s: float) -> None:
        if holds():
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not holds():
                    await self._changed.wait()


def why_incomplete(*stores: Additions) -> str:
    """Returns why content that is not in some stores may exist nevertheless; empty if there is no such doubt."""
    others = sorted({replica for each in stores for replica in each.uncompared()})
    if not others:
        return ""
    return f"this replica has not compared its content with that of {', '.join(others)} since its start"
