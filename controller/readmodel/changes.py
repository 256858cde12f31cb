"""Notifies watchers of commits, through bounded queues. A slow watcher is dropped, so that nobody waits for it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import contextmanager

from controller.errors.exceptions import SlowWatcher
from federation.state.state import Applied

#: Commits that a watcher may lag behind: two seconds at 1,000 commits per second. Above this, the watcher must start
#: again from its last token.
MAX_LAG_COMMITS = 2048


class Subscription:
    """One watcher's queue of applied commits."""

    def __init__(self) -> None:
        self._queue: asyncio.Queue[Applied] = asyncio.Queue(MAX_LAG_COMMITS)
        self._dropped = False

    def offer(self, applied: Applied) -> None:
        """Adds a commit, or marks the watcher as too slow."""
        try:
            self._queue.put_nowait(applied)
        except asyncio.QueueFull:
            self._dropped = True

    async def commits(self) -> AsyncGenerator[Applied, None]:
        """Yields commits in order, from the start of the subscription. Raises `SlowWatcher` once a commit was lost."""
        while True:
            self._raise_if_dropped()
            yield await self._queue.get()

    async def next(self, timeout_s: float) -> Applied | None:
        """Returns the next commit, or None if none comes within `timeout_s`. Raises `SlowWatcher`."""
        self._raise_if_dropped()
        try:
            # Not `wait_for`: before Python 3.12, it can return a commit and lose a cancellation that comes at the same
            # time. The commit that revokes a watcher's certificate causes exactly this case.
            async with asyncio.timeout(timeout_s):
                return await self._queue.get()
        except TimeoutError:
            return None

    def _raise_if_dropped(self) -> None:
        if self._dropped:
            raise SlowWatcher(
                f"the watcher fell more than {MAX_LAG_COMMITS} commits behind; start over from the last token"
            )


class Changes:
    """All watchers of one replica."""

    def __init__(self) -> None:
        self._subscriptions: set[Subscription] = set()
        self._view_subscriptions: set[Subscription] = set()
        #: In order of registration: a listener may rely on the updates of earlier ones.
        self._listeners: dict[Callable[[Applied], None], None] = {}

    def publish(self, applied: Applied) -> None:
        """Sends a commit to all watchers and listeners."""
        for listener in self._listeners:
            listener(applied)
        for subscription in self._subscriptions:
            subscription.offer(applied)

    def recomputed(self, applied: Applied) -> None:
        """Reports keys whose computed value changed without a commit, to those who subscribed with `views`."""
        for subscription in self._view_subscriptions:
            subscription.offer(applied)

    @contextmanager
    def listen(self, listener: Callable[[Applied], None]) -> Iterator[None]:
        """Calls a function with every commit until the block ends. The function must be quick. It must not raise, and
        must not add or remove listeners.
        """
        self._listeners[listener] = None
        try:
            yield
        finally:
            self._listeners.pop(listener, None)

    @contextmanager
    def subscribe(self, *, views: bool = False) -> Iterator[Subscription]:
        """Returns a subscription that ends with the block. It misses no commit applied after its start. With `views`,
        it also receives the changes from `recomputed`.
        """
        subscription = Subscription()
        self._subscriptions.add(subscription)
        if views:
            self._view_subscriptions.add(subscription)
        try:
            yield subscription
        finally:
            self._subscriptions.discard(subscription)
            self._view_subscriptions.discard(subscription)
