"""Manages a running replica's feeds. All changes are serialized, and run in a worker thread."""

import asyncio
import logging
import sqlite3
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from controller.features.advisories.feeds.archives import MAX_FILE_BYTES, InvalidFeedFile
from controller.features.advisories.feeds.importing import import_into
from controller.features.advisories.feeds.packs import PackMergeResult, merge_pack
from controller.features.advisories.feeds.states import feed_message
from controller.features.advisories.feeds.store import FeedStore, require_free_space
from controller.scheduling.steady_clock import wall_clock_ms
from souverix.internal.v1.feeds_pb2 import FeedState
from souverix.payloads.files import PayloadStore, run_disk_io
from souverix.v1.advisory_feed_pb2 import Feed, ImportAdvisoriesResponse

_log = logging.getLogger(__name__)


#: Receives the IDs of changed advisories. The set is empty if only feed metadata, such as its age, changed.
Listener = Callable[[frozenset[str]], None]


class LiveFeeds:
    """Provides async access to the feed store in a data directory. Start `run` as a background task before use."""

    def __init__(self, directory: Path, max_age_days: float) -> None:
        self.store = FeedStore(directory / "advisories.sqlite")
        #: Both mappings are keyed by ecosystem. They are replaced on every change, never mutated.
        self.states: Mapping[str, FeedState] = {}
        self.current: Mapping[str, Feed] = {}
        #: Set once the feeds have been loaded from disk.
        self.loaded = asyncio.Event()
        self._problems: dict[str, str] = {}
        #: Why updates are postponed, by source: for example, a link is down. Unlike `problems`, these do not raise an
        #: attention item.
        self.postponed: dict[str, str] = {}
        self._directory = directory
        self._max_age_ms = max_age_days * 86_400_000
        self._listeners: list[Listener] = []
        self._write_lock = asyncio.Lock()

    async def run(self) -> None:
        """Loads the feeds, and closes the store on cancellation."""
        try:
            try:
                self._publish(await asyncio.to_thread(self._load), frozenset())
            except (sqlite3.Error, OSError) as error:
                self.set_problem(self.store.path.name, f"{error}; fix the disk problem and restart the replica")
            self.loaded.set()
            await asyncio.Future()
        finally:
            self.store.close()
            async with self._write_lock:
                pass  # Wait for a running change to abort at its next record.

    @property
    def problems(self) -> dict[str, str]:
        """The latest update error of each failing source. A corrupt store is reported under its file name."""
        corruption = self.store.corruption
        return self._problems | ({self.store.path.name: corruption} if corruption else {})

    def list_feeds(self) -> list[Feed]:
        """Returns the feeds sorted by ecosystem, with the `stale` field set."""
        feeds = [feed_message(state) for state in self.states.values()]
        for feed in feeds:
            feed.stale = wall_clock_ms() - feed.content_time.ToMilliseconds() > self._max_age_ms
        return feeds

    @contextmanager
    def listen(self, listener: Listener) -> Iterator[None]:
        """Registers a listener for the duration of the context. It runs on the event loop after each change."""
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    def set_problem(self, source: str, problem: str, *, is_postponed: bool = False) -> None:
        """Records why an update from `source` failed, or clears the record if `problem` is empty.

        Set `is_postponed` for expected delays, which should not raise an attention item.
        """
        previous_problems = self._problems.pop(source, ""), self.postponed.pop(source, "")
        if problem:
            (self.postponed if is_postponed else self._problems)[source] = problem
            if problem not in previous_problems:
                _log.warning("failed to update feeds", extra={"source": source, "error": problem})

    @asynccontextmanager
    async def spool(self, name: str, chunks: AsyncIterable[bytes]) -> AsyncIterator[Path]:
        """Writes `chunks` to a temporary file and yields its path.

        Concurrent callers must use different names. Raises `InvalidFeedFile` if the file is too large, or `OSError`.
        """
        path = self._directory / f"advisories.{name}.part"
        try:
            with path.open("wb") as file:
                async for chunk in chunks:
                    if file.tell() + len(chunk) > MAX_FILE_BYTES:
                        raise InvalidFeedFile(f"the file is larger than {MAX_FILE_BYTES // 2**30} GiB")
                    require_free_space(self._directory, len(chunk))
                    await run_disk_io(file.write, chunk)
            yield path
        finally:
            path.unlink(missing_ok=True)

    async def import_file(self, path: Path, *, complete: bool = False) -> ImportAdvisoriesResponse:
        """Runs `import_into` in a worker thread and notifies listeners. Raises `InvalidFeedFile` or `OSError`."""
        now_ms = wall_clock_ms()
        reply = await self._apply_change(lambda: import_into(self.store, path, now_ms, complete=complete))
        stale_ecosystems = {feed.ecosystem for feed in self.list_feeds() if feed.stale}
        for feed in reply.feeds:
            feed.stale = feed.ecosystem in stale_ecosystems
        return reply

    async def merge(self, payloads: PayloadStore, digest: str) -> None:
        """Merges a pack from the payload store. Raises `InvalidFeedFile` or `OSError`."""

        def work() -> tuple[PackMergeResult, frozenset[str]]:
            with payloads.open(digest) as file:
                merge_result = merge_pack(self.store, file)
            return merge_result, merge_result.changed

        ecosystem, has_base, _ = await self._apply_change(work)
        problem = (
            "received an incremental update, but earlier updates are missing; export the parent's next "
            "bundle with --full"
        )
        self.set_problem(f"feed {ecosystem}", "" if has_base else problem, is_postponed=True)

    async def _apply_change[T](self, work: Callable[[], tuple[T, frozenset[str]]]) -> T:
        """Runs a store update in a worker thread, then notifies listeners of the changed advisory IDs."""

        async def run() -> T:
            async with self._write_lock:
                try:
                    result, changed_ids = await asyncio.to_thread(work)
                    self._publish(await asyncio.to_thread(self.store.states), changed_ids)
                except sqlite3.Error as error:
                    raise OSError(f"{self.store.path.name}: {error}") from error
                return result

        await self.loaded.wait()
        # The thread keeps running if the caller is cancelled, and listeners must still be notified of its commit.
        return await asyncio.shield(run())

    def _load(self) -> dict[str, FeedState]:
        for partial_file in self._directory.glob("advisories.*.part"):
            partial_file.unlink()
        return self.store.states()

    def _publish(self, states: Mapping[str, FeedState], changed_ids: frozenset[str]) -> None:
        if changed_ids or states != self.states:
            self.states = states
            self.current = {ecosystem: feed_message(state) for ecosystem, state in states.items()}
            for listener in list(self._listeners):
                listener(changed_ids)
