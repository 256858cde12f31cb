"""Writes the state to the store's file after the log, and keeps unused subjects out of memory.

The log is the source of truth. A file that does not match it is discarded.

A batch is taken between two commits on the event loop, which only copies references. A separate thread writes it. A
subject is evicted from memory only when all of it is in the file, and never while a commit is applied.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import sqlite3
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Protocol, TypeVar

from google.protobuf.message import DecodeError

from controller.eventlog.errors import HashUnknown
from controller.fleet.twin.history import Histories
from controller.readmodel.store.connections import StoreDamaged
from controller.readmodel.store.file import (
    EVICTABLE_KINDS,
    Batch,
    LogPosition,
    Provenance,
    StoreFile,
)
from federation.errors import CorruptStore
from federation.events.codec import ASPECTS, Write
from federation.events.identifiers import Aspect
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.state.table import Aspects
from federation.storage.checkpoint import CheckpointRecorder
from federation.storage.restoring import restore
from federation.storage.stored_writes import unpack_aspects, unpack_history
from souverix.tasks import spawn

_log = logging.getLogger(__name__)

T = TypeVar("T")

#: Longest time that a change waits to be written. A start replays the unwritten commits: some seconds of log in a
#: fraction of that time. A node that reports often is written only once in each interval.
WRITE_INTERVAL_S = 5.0

#: Changed subjects that are written before the interval ends. Taking a batch of this size blocks the event loop for 5
#: to 8 ms.
BATCH_SUBJECTS = 5_000

#: Summaries written with one batch. If this many wait, they are written before the interval ends. Copying them blocks
#: the event loop for about four milliseconds.
BATCH_SUMMARIES = 2_000

#: Changed subjects above which a replay waits for the file. Each takes about 5 KB of memory until it is written.
MAX_CHANGED_SUBJECTS = 20_000

#: Subjects kept in memory although they could be evicted. They take about 100 MB, enough for those in use at a time.
MAX_HOT_SUBJECTS = 20_000

#: Rows read at once at a start and in passes over all nodes. This takes about ten milliseconds.
PAGE_ROWS = 5_000

#: Longest time that a close continues to write summaries. Unsaved ones are computed again at the next start.
MAX_CLOSE_S = 5.0

#: Pause after a failed write, for instance because the disk is full.
RETRY_S = 5.0

#: Prefix of the checkpoint parts that hold folds.
FOLD = "fold"

#: (domain, subject)
SubjectKey = tuple[str, str]


class Fold(Protocol):
    """Additional data that follows the log commit by commit and is stored with the state."""

    def stored(self) -> bytes:
        """Returns all its data. It must be small."""

    def restore(self, data: bytes) -> None:
        """Restores the data from `stored`. Raises `DecodeError`; then nothing was restored."""


class Summaries(Protocol):
    """A read model's summaries of subjects, stored beside the aspects, so that a start need not compute them."""

    #: Name of the format. Stored summaries in another format are deleted.
    form: str

    def unsaved(self) -> int:
        """Returns the number of summaries that are not stored."""

    def take_unsaved(self, limit: int) -> Callable[[], Iterator[tuple[str, str, bytes]]]:
        """Takes at most `limit` unsaved summaries as they are between two commits.

        Returns a function that a worker thread calls. It yields domain, subject and data. Subjects that changed after
        their summary was made are left out.
        """


class Store:
    """The store of one replica. It is the `ColdSubjects` of its state."""

    def __init__(
        self,
        path: Path,
        state: FederationState,
        histories: Histories,
        *,
        max_hot_subjects: int = MAX_HOT_SUBJECTS,
    ) -> None:
        self._file = StoreFile(path)
        self._state = state
        self._histories = histories
        self._max_hot = max_hot_subjects
        self._recorder = CheckpointRecorder(state)
        self._position = LogPosition(0, b"")
        self._written_offset = 0
        #: The disk accepted no writes at the last attempt.
        self._disk_refuses_writes = False
        self._changed: dict[SubjectKey, None] = {}
        self._writing: frozenset[SubjectKey] = frozenset()
        #: Subjects in memory that are equal to the file, with their marks. The least recently used is first.
        self._clean: OrderedDict[SubjectKey, int] = OrderedDict()
        self._eviction_scheduled = False
        self._folds: dict[str, Fold] = {}
        self._fold_parts: dict[str, bytes] = {}
        self._failure: StoreDamaged | None = None
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="store")
        self._wake = asyncio.Event()
        self._write_finished = asyncio.Event()
        self._closing = False
        self._task: asyncio.Task[None] | None = None
        self._summaries: Summaries | None = None

    def keep(self, name: str, fold: Fold) -> None:
        """Stores a fold with the state, at the same position. Call this before `open`."""
        self._folds[name] = fold

    def summarise(self, summaries: Summaries) -> None:
        """Stores summaries beside the subjects. Call this before `open`."""
        self._summaries = summaries

    @property
    def durable_to(self) -> int:
        """The next offset after the last commit that the file reflects."""
        return self._written_offset

    # Lifecycle.

    async def open(
        self, nonce: bytes, hash_before: Callable[[int], Awaitable[bytes]], *, anew: bool = False
    ) -> LogPosition | None:
        """Fills the state from the file if the file matches the log. Returns the position to continue from, or None for
        the start. `hash_before` returns the log's hash before an offset. `anew` discards the file. Raises `StoreInUse`.
        """
        began_s = time.monotonic()
        roots = self._state.keys.roots
        provenance = Provenance(nonce, self._state.controller, roots.fingerprint, MEANING)
        position = await self._blocking(lambda: self._file.open(provenance))
        reason = "" if position is not None else "no compatible store found"
        if position is not None and not await _is_in_log(position, hash_before):
            reason = "store does not match the log"
        if anew:
            reason = "full replay of the log required"
        if not reason:
            try:
                await self._restore()
            except (CorruptStore, DecodeError, sqlite3.Error, ValueError) as error:
                reason = f"failed to read the store: {error}"
        if reason:
            await self._blocking(lambda: self._file.recreate(provenance))
            position = None
        if self._summaries is not None:
            form = self._summaries.form
            await self._blocking(lambda: self._file.expect_summaries(form))
        self._state.table.attach(self)
        self._histories.attach(self.transitions)
        if position is not None:
            self._position, self._written_offset = position, position.next_offset
        _log.info(
            "opened the store",
            extra={
                "commits": self._written_offset,
                "subjects": sum(map(len, self._state.table.subjects.values())),
                "rebuild_reason": reason,
                "seconds": round(time.monotonic() - began_s, 3),
            },
        )
        self._task = spawn(self._run(), on_failure=self._fail_writer)
        return position

    async def close(self) -> None:
        """Writes all unwritten changes and closes the file."""
        self._closing = True
        self._wake.set()
        try:
            if self._task is not None:
                await self._task
        finally:
            await self._blocking(self._file.close)
            self._thread.shutdown(wait=False)

    async def wait_for_writer(self) -> None:
        """Waits while too many changes are unwritten, so that memory does not grow. Needed by replays, which outrun the
        disk. Does not wait for a disk that accepts no writes, because reads would wait too. Raises `StoreDamaged`.
        """
        while (
            len(self._changed) > MAX_CHANGED_SUBJECTS
            and not self._closing
            and not self._disk_refuses_writes
        ):
            self._write_finished.clear()
            self._wake.set()
            await self._write_finished.wait()
            self._raise_failure()

    def record_commit(self, applied: AppliedCommit, log_hash: bytes) -> None:
        """Notes a commit after it was applied. `log_hash` is the log's hash after it. Raises `StoreDamaged`."""
        self._raise_failure()
        self._recorder.record_commit(applied)
        changed = self._changed
        for key in applied.keys:
            changed[key[:2]] = None
        for key, _ in applied.transitions:
            changed[key[:2]] = None
        self._position = LogPosition(applied.offset + 1, log_hash)
        if len(changed) >= BATCH_SUBJECTS:
            self._wake.set()

    # Read by the core and the histories.

    def load(self, domain: str, subject: str) -> Aspects:
        """See `ColdSubjects.load`. Raises `StoreDamaged`."""
        aspects, mark = self._read(domain, subject)
        self._clean[domain, subject] = mark
        if len(self._clean) > self._max_hot and not self._eviction_scheduled:
            self._eviction_scheduled = True
            asyncio.get_running_loop().call_soon(self._evict)
        return aspects

    def peek(self, domain: str, subjects: Sequence[str]) -> dict[str, Aspects]:
        """See `ColdSubjects.peek`. Raises `StoreDamaged`."""
        try:
            packed = self._file.load_all(domain, subjects)
            return {name: unpack_aspects(packed[name], self._state.decoder) for name in subjects}
        except (sqlite3.Error, ValueError, KeyError, CorruptStore) as error:
            raise self._damaged(error) from error

    def transitions(self, domain: str, subject: str) -> list[Write]:
        """Returns the stored transitions of one subject in one domain, in order. Raises `StoreDamaged`."""
        try:
            packed = self._file.history(domain, subject)
            return unpack_history(packed, self._state.decoder) if packed is not None else []
        except (sqlite3.Error, ValueError, CorruptStore) as error:
            raise self._damaged(error) from error

    def _read(self, domain: str, subject: str) -> tuple[Aspects, int]:
        try:
            packed, mark = self._file.load(domain, subject)
            return unpack_aspects(packed, self._state.decoder), mark
        except (sqlite3.Error, ValueError, KeyError, CorruptStore) as error:
            raise self._damaged(error) from error

    # Passes over all nodes.

    async def summaries(self) -> AsyncIterator[list[tuple[str, str, bytes | None]]]:
        """Yields pages of (domain, subject, summary) in the file, for a start before the log is replayed."""
        async for page in self._pages(self._file.summaries):
            yield page

    async def links(self) -> AsyncIterator[list[tuple[str, str, bytes | None]]]:
        """Yields pages of (domain, subject, link event) in the file. Later changes must be read from memory."""
        async for page in self._pages(self._file.links):
            yield page

    async def _pages(
        self, read: Callable[[int, int], list[tuple[int, str, str, bytes | None]]]
    ) -> AsyncIterator[list[tuple[str, str, bytes | None]]]:
        after = 0
        while True:
            rows = await self._blocking(
                lambda after=after: read(after, PAGE_ROWS)  # type: ignore[misc]
            )
            if not rows:
                return
            after = rows[-1][0]
            yield [row[1:] for row in rows]

    # Writing.

    async def _run(self) -> None:
        while not self._closing:
            try:
                async with asyncio.timeout(WRITE_INTERVAL_S):
                    await self._wake.wait()
            except TimeoutError:
                pass
            self._wake.clear()
            if self._is_caught_up():
                continue
            # Summaries that change during this write wait for the next interval, like everything else.
            if self._unsaved() > BATCH_SUMMARIES:
                self._wake.set()
            if not await self._write(self._take_batch()):
                return
            self._write_finished.set()
        end_s = time.monotonic() + MAX_CLOSE_S
        while not self._is_caught_up() and await self._write(self._take_batch()):
            if self._position.next_offset == self._written_offset and time.monotonic() > end_s:
                return

    def _is_caught_up(self) -> bool:
        """Returns whether there is nothing to write."""
        return self._position.next_offset == self._written_offset and not self._unsaved()

    def _unsaved(self) -> int:
        return self._summaries.unsaved() if self._summaries is not None else 0

    def _take_batch(self) -> Batch:
        table = self._state.table
        rows = []
        for domain, subject in self._changed:
            aspects = table.hot(domain, subject)
            if aspects is not None:
                rows.append((domain, subject, dict(aspects)))
        self._writing = frozenset(self._changed)
        self._changed = {}
        parts = self._recorder.changed()
        for name, fold in self._folds.items():
            data = fold.stored()
            if data != self._fold_parts.get(name):
                self._fold_parts[name] = parts.put[f"{FOLD}/{name}"] = data
        source = self._summaries
        summaries = source.take_unsaved(BATCH_SUMMARIES) if source is not None else lambda: iter(())
        return Batch(self._position, rows, self._histories.take_unsaved(), parts, summaries)

    async def _write(self, batch: Batch) -> bool:
        """Writes a batch, and tries again while the disk refuses. Returns whether it was written."""
        while True:
            try:
                marks = await self._blocking(lambda: self._file.write(batch))
                break
            except sqlite3.OperationalError as error:
                _log.error(
                    "failed to write the store",
                    extra={"path": str(self._file.path), "error": str(error)},
                )
                if self._closing:
                    return False
                self._disk_refuses_writes = True
                self._write_finished.set()
                await asyncio.sleep(RETRY_S)
            except (sqlite3.Error, ValueError, CorruptStore) as error:
                self._fail_writer(error)
                return False
        self._disk_refuses_writes = False
        self._written_offset = batch.position.next_offset
        self._writing = frozenset()
        self._histories.mark_saved()
        for subject_key, mark in marks.items():
            if subject_key[1].partition("/")[0] in EVICTABLE_KINDS:
                self._clean[subject_key] = mark
                self._clean.move_to_end(subject_key)
        self._evict()
        return True

    def _evict(self) -> None:
        """Evicts the least recently used subjects down to the limit; changed ones after they are written."""
        self._eviction_scheduled = False
        table = self._state.table
        while len(self._clean) > self._max_hot:
            subject_key, mark = self._clean.popitem(last=False)
            if subject_key not in self._changed and subject_key not in self._writing:
                table.cool(*subject_key, mark)

    # Starting.

    async def _restore(self) -> None:
        state = self._state
        roots = state.keys.roots
        restored = FederationState(
            state.controller, state.keys.verifier, roots.root_key, root_chain=roots.configured_chain
        )
        parts = await self._blocking(self._file.parts)
        numbers = restore(restored, parts)
        after = 0
        while rows := await self._blocking(
            lambda after=after: self._file.index(after, PAGE_ROWS)  # type: ignore[misc]
        ):
            for row in rows:
                if row.aspects is None:
                    restored.table.put_cold(row.domain, row.subject, row.mark)
                else:
                    aspects = unpack_aspects(row.aspects, restored.decoder)
                    restored.table.aspects_to_change(row.domain, row.subject).update(aspects)
            after = rows[-1].id
        for name, fold in self._folds.items():
            if f"{FOLD}/{name}" in parts:
                fold.restore(parts[f"{FOLD}/{name}"])
        state.take_over(restored)
        self._recorder.is_stored(numbers)

    # Failures.

    def _damaged(self, error: Exception) -> StoreDamaged:
        """Marks the file as damaged and returns the error. The next start begins with an empty file."""
        if self._failure is None:
            self._failure = StoreDamaged(self._file.path, error)
            self._file.distrust()
        return self._failure

    def _fail_writer(self, error: Exception) -> None:
        """Makes the next commit, or a replay that waits for the writer, end the replica."""
        self._damaged(error)
        self._write_finished.set()

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure

    async def _blocking(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)


async def _is_in_log(position: LogPosition, hash_before: Callable[[int], Awaitable[bytes]]) -> bool:
    """Returns whether the log contains the commits that the store was built from."""
    try:
        return await hash_before(position.next_offset) == position.log_hash
    except (IndexError, HashUnknown):
        return False


def meaning_of(aspects: Iterable[Aspect]) -> str:
    """Returns a digest of how events are merged. Stores hold it, so the text that is hashed must stay as it is."""
    rules = ", ".join(
        f"({each!r}, AspectRule(lane={each.lane!r}, contested={each.contested}, backlog_kind={each.backlog_kind!r}))"
        for each in sorted(aspects)
    )
    return hashlib.sha256(f"[{rules}]".encode()).hexdigest()[:16]


#: Changes with the meaning of events: the log may hold aspects that an earlier release did not know.
MEANING = meaning_of(ASPECTS.values())
