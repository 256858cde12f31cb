"""The feeds of a running replica. All changes pass here, one at a time, and off the event loop."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import TypeVar

from controller.features.advisories.feeds.archives import MAX_FILE_BYTES, BadFile
from controller.features.advisories.feeds.importing import import_into
from controller.features.advisories.feeds.packs import Merged, merge_pack
from controller.features.advisories.feeds.states import feed_of
from controller.features.advisories.feeds.store import FeedStore, check_room
from controller.scheduling.steady_clock import wall_clock_ms
from souverix.internal.v1.feeds_pb2 import FeedState
from souverix.payloads.files import PayloadStore, on_disk
from souverix.v1.advisory_feed_pb2 import Feed, ImportAdvisoriesResponse

_log = logging.getLogger(__name__)

T = TypeVar("T")

#: Gets the ids of the changed advisories. There are none if only the age of a feed has changed.
Listener = Callable[[frozenset[str]], None]


class LiveFeeds:
    """The feeds in a data directory. `run` must be running."""

    def __init__(self, directory: Path, max_age_days: float) -> None:
        self.store = FeedStore(directory / "advisories.sqlite")
        #: Both by ecosystem. A change replaces them.
        self.states: Mapping[str, FeedState] = {}
        self.current: Mapping[str, Feed] = {}
        #: Set once these are read from the disk.
        self.loaded = asyncio.Event()
        self._problems: dict[str, str] = {}
        #: Like `problems`, for links that are down or closed to payloads. These are no attention item.
        self.waits: dict[str, str] = {}
        self._directory = directory
        self._max_age_ms = max_age_days * 86_400_000
        self._listeners: list[Listener] = []
        self._changing = asyncio.Lock()

    async def run(self) -> None:
        """Loads the feeds, and closes the store when it is cancelled."""
        try:
            try:
                self._publish(await asyncio.to_thread(self._load), frozenset())
            except (sqlite3.Error, OSError) as error:
                self.note(self.store.path.name, f"{error}; repair the disk, and restart")
            self.loaded.set()
            await asyncio.Future()
        finally:
            self.store.close()
            async with self._changing:
                pass  # A change ends at its next record.

    @property
    def problems(self) -> dict[str, str]:
        """Why the last update from a source has failed, by source. A damaged store counts as one."""
        damage = self.store.damage
        return self._problems | ({self.store.path.name: damage} if damage else {})

    def listed(self) -> list[Feed]:
        """Returns the feeds in order, with `old`."""
        feeds = [feed_of(state) for state in self.states.values()]
        for feed in feeds:
            feed.stale = wall_clock_ms() - feed.content_time.ToMilliseconds() > self._max_age_ms
        return feeds

    @contextmanager
    def listen(self, listener: Listener) -> Iterator[None]:
        """Calls a listener on the event loop after each change, during the block."""
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    def note(self, source: str, problem: str, *, is_wait: bool = False) -> None:
        """Notes why an update from a source has failed, or waits. Empty: it has succeeded."""
        before = self._problems.pop(source, ""), self.waits.pop(source, "")
        if problem:
            (self.waits if is_wait else self._problems)[source] = problem
            if problem not in before:
                _log.warning("failed to update feeds", extra={"source": source, "error": problem})

    @asynccontextmanager
    async def received(self, name: str, pieces: AsyncIterable[bytes]) -> AsyncIterator[Path]:
        """Yields a temporary file with some pieces. A name has one user at a time. Raises `BadFile`, `OSError`."""
        path = self._directory / f"advisories.{name}.part"
        try:
            with path.open("wb") as file:
                async for piece in pieces:
                    if file.tell() + len(piece) > MAX_FILE_BYTES:
                        raise BadFile(f"it has more than {MAX_FILE_BYTES // 2**30} GiB")
                    check_room(self._directory, len(piece))
                    await on_disk(file.write, piece)
            yield path
        finally:
            path.unlink(missing_ok=True)

    async def import_file(self, path: Path, *, whole: bool = False) -> ImportAdvisoriesResponse:
        """Imports an archive or one record. `whole` is as in the request. Raises `BadFile`, `OSError`."""
        now_ms = wall_clock_ms()
        reply = await self._change(lambda: import_into(self.store, path, now_ms, whole=whole))
        old = {feed.ecosystem for feed in self.listed() if feed.stale}
        for feed in reply.feeds:
            feed.stale = feed.ecosystem in old
        return reply

    async def merge(self, payloads: PayloadStore, digest: str) -> None:
        """Merges a pack. Raises `BadFile`, `OSError`."""

        def work() -> tuple[Merged, frozenset[str]]:
            with payloads.open(digest) as file:
                merged = merge_pack(self.store, file)
            return merged, merged.changed

        ecosystem, has_base, _ = await self._change(work)
        problem = "it has got changes without what came before: export the parent's next bundle with --full"
        self.note(f"feed {ecosystem}", "" if has_base else problem, is_wait=True)

    async def _change(self, work: Callable[[], tuple[T, frozenset[str]]]) -> T:
        async def run() -> T:
            async with self._changing:
                try:
                    result, changed = await asyncio.to_thread(work)
                    self._publish(await asyncio.to_thread(self.store.states), changed)
                except sqlite3.Error as error:
                    raise OSError(f"{self.store.path.name}: {error}") from error
                return result

        await self.loaded.wait()
        # The thread goes on without its caller, and listeners must hear of what it commits.
        return await asyncio.shield(run())

    def _load(self) -> dict[str, FeedState]:
        for left in self._directory.glob("advisories.*.part"):
            left.unlink()
        return self.store.states()

    def _publish(self, states: Mapping[str, FeedState], changed: frozenset[str]) -> None:
        if changed or states != self.states:
            self.states = states
            self.current = {ecosystem: feed_of(state) for ecosystem, state in states.items()}
            for listener in list(self._listeners):
                listener(changed)
