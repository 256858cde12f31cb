"""Notifies watchers of commits through bounded queues. A slow watcher is dropped rather than blocking the writer."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import contextmanager

from controller.errors.exceptions import SlowWatcher
from federation.state.applied import AppliedCommit
from federation.state.listeners import Listeners

#: Maximum number of commits that a watcher may fall behind: two seconds at 1,000 commits per second. A watcher that
#: exceeds this must resume from its last token.
MAX_LAG_COMMITS = 2048


class Subscription:
    """One watcher's queue of applied commits."""

    def __init__(self) -> None:
        self._queue: asyncio.Queue[AppliedCommit] = asyncio.Queue(MAX_LAG_COMMITS)
        self._dropped = False

    def offer(self, applied_commit: AppliedCommit) -> None:
        """Queues a commit, or drops the subscription if its queue is full."""
        try:
            self._queue.put_nowait(applied_commit)
        except asyncio.QueueFull:
            self._dropped = True

    async def commits(self) -> AsyncGenerator[AppliedCommit]:
        """Yields all commits since the subscription started, in order. Raises `SlowWatcher` after a queue overflow."""
        while True:
            self._raise_if_dropped()
            yield await self._queue.get()

    async def next(self, timeout_s: float) -> AppliedCommit | None:
        """Returns the next commit, or None after `timeout_s`. Raises `SlowWatcher` after a queue overflow."""
        self._raise_if_dropped()
        try:
            async with asyncio.timeout(timeout_s):
                return await self._queue.get()
        except TimeoutError:
            return None

    def _raise_if_dropped(self) -> None:
        if self._dropped:
            raise SlowWatcher(
                f"the watch fell more than {MAX_LAG_COMMITS} commits behind; resume it from the last token"
            )


class Changes:
    """Publishes a replica's commits to its watchers and listeners."""

    def __init__(self) -> None:
        self._subscriptions: set[Subscription] = set()
        self._computed_listeners: set[Callable[[AppliedCommit], None]] = set()
        #: Listeners run in registration order, so a listener may depend on earlier listeners.
        self._listeners: Listeners[None] = Listeners()

    def publish(self, applied_commit: AppliedCommit) -> None:
        """Sends a commit to all watchers, and to the listeners that it concerns."""
        for listener in self._listeners.select(applied_commit):
            listener(applied_commit)
        for subscription in self._subscriptions:
            subscription.offer(applied_commit)

    @property
    def has_computed_listeners(self) -> bool:
        """Whether `publish_recomputed` has any recipient."""
        return bool(self._computed_listeners)

    def publish_recomputed(self, applied_commit: AppliedCommit) -> None:
        """Publishes keys whose computed value changed without a commit, to the listeners that opted in."""
        for listener in self._computed_listeners:
            listener(applied_commit)

    @contextmanager
    def listen(self, listener: Callable[[AppliedCommit], None], *, include_computed: bool = False) -> Iterator[None]:
        """Calls `listener` for every commit, or for those that it declares with `listens_to`, until the block exits.

        The listener must be fast, must not raise, and must not add or remove listeners. If `include_computed` is set,
        it also receives changes to computed values, such as drift.
        """
        self._listeners.add(listener)
        if include_computed:
            self._computed_listeners.add(listener)
        try:
            yield
        finally:
            self._listeners.discard(listener)
            self._computed_listeners.discard(listener)

    @contextmanager
    def subscribe(self) -> Iterator[Subscription]:
        """Subscribes to all commits until the block exits."""
        subscription = Subscription()
        self._subscriptions.add(subscription)
        try:
            yield subscription
        finally:
            self._subscriptions.discard(subscription)
