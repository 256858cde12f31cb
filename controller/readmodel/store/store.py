"""Persists the replicated state behind the event log, and evicts inactive subjects and old index pages from memory.

The event log is the source of truth. A store file that fails its checksums or does not match the log is discarded.
Other replicas can start from a copy of the file (see `snapshots`), so it must contain only data derived from the log.

Between two commits, the event loop collects a batch by copying references. A worker thread then writes the batch. A
subject is only evicted once it is fully persisted, and never while a commit is being applied.

An evicted node's report can be replaced without loading the node. Until the new report is written, it overrides the
stored report in every read.
"""

import asyncio
import hashlib
import logging
import sqlite3
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache, partial
from pathlib import Path
from typing import Protocol

from controller.errors.exceptions import ReplicaStopping
from controller.eventlog.errors import HashUnknown
from controller.fleet.node_flags import may_change_flags
from controller.fleet.twin.history import Histories
from controller.readmodel.store.checksums import CORRUPTION_ERRORS
from controller.readmodel.store.column_parts import ColumnChanges
from controller.readmodel.store.connections import StoreFileCorrupt
from controller.readmodel.store.file import LogPosition, Provenance, StoreBatch, StoredSubject, StoreFile, is_evictable
from controller.readmodel.store.snapshots import SnapshotError, Snapshots, digest_format
from federation.errors import CorruptStore
from federation.events.aspects import ACTUAL_STATE
from federation.events.codec import ASPECTS, Write
from federation.events.identifiers import Aspect
from federation.rules.packed_columns import Columns
from federation.state.applied import AppliedCommit
from federation.state.commands import Gap, ListedRow, RowKey
from federation.state.state import FederationState
from federation.state.table import Aspects
from federation.storage.checkpoint import CheckpointRecorder
from federation.storage.checkpoint_restore import restore
from federation.storage.stored_writes import unpack_aspects, unpack_history, unpack_write
from souverix.payloads.files import PayloadChunks
from souverix.tasks import spawn
from souverix.version import FEATURE_LEVEL

_log = logging.getLogger(__name__)


#: Maximum delay before a change is persisted. Replaying this much of the log at startup is fast, and a node that
#: reports often is only written once per interval.
WRITE_INTERVAL_S = 5.0

#: Number of changed subjects that triggers an early write. Collecting such a batch blocks the event loop for 5 to 8 ms.
BATCH_SUBJECTS = 5_000

#: Log replay and sync from children pause while more subjects than this are unwritten. Each uses about 5 KB of memory.
MAX_CHANGED_SUBJECTS = 20_000

#: Number of evictable subjects to cache in memory. This uses about 100 MB and covers a typical working set.
MAX_HOT_SUBJECTS = 20_000

#: Number of decoded stream index pages to cache in memory, across all streams. This uses about 18 MB.
MAX_CACHED_INDEX_PAGES = 1_024

#: Page size for startup and full scans. Reading a page takes about 10 ms.
PAGE_ROWS = 5_000

#: Maximum time spent writing columns at shutdown. Unsaved drift comparisons are recomputed at the next startup.
MAX_CLOSE_S = 5.0

#: Pause after a failed write, for instance because the disk is full.
RETRY_S = 5.0

#: Name prefix of the checkpoint parts that store folds.
FOLD = "fold"

#: (domain, subject)
SubjectKey = tuple[str, str]


class Fold(Protocol):
    """State that is derived from the event log commit by commit, and persisted with the checkpoint."""

    def serialize(self) -> bytes:
        """Serializes the fold. The result must be small."""

    def restore(self, data: bytes) -> None:
        """Restores the fold from its serialized form. Raises `DecodeError`, with no effect, if the data is corrupt."""


class ColumnSource(Protocol):
    """A read model whose columns are checkpointed with the state, so that they need not be recomputed at startup."""

    def has_unsaved_changes(self) -> bool:
        """Returns whether a batch should be written even if there has been no commit."""

    def collect_changes(self) -> ColumnChanges:
        """Copies the changes since the last call. Called between commits, once for every batch."""


class Store:
    """A replica's state store. Implements `ColdSubjects` and `SavedCommands` for the replica's state."""

    def __init__(
        self, path: Path, state: FederationState, histories: Histories, *, max_hot_subjects: int = MAX_HOT_SUBJECTS
    ) -> None:
        self._file = StoreFile(path)
        self.snapshots = Snapshots(self._file)
        self._format_digest = b""
        self._state = state
        self._histories = histories
        self._max_hot = max_hot_subjects
        self._recorder = CheckpointRecorder(state)
        self._load_index_page = lru_cache(MAX_CACHED_INDEX_PAGES)(self._read_index_page)
        self._position = LogPosition(0, b"")
        self._written_offset = 0
        #: True if the last write failed, for example because the disk is full.
        self._is_disk_failing = False
        self._changed_subjects: dict[SubjectKey, None] = {}
        self._in_flight_subjects: frozenset[SubjectKey] = frozenset()
        #: The reports of evicted subjects that the file does not have yet.
        self._unsaved_reports: dict[SubjectKey, Write] = {}
        #: Cached subjects that match the file, with their flags, least recently used first.
        self._clean_subjects: OrderedDict[SubjectKey, int] = OrderedDict()
        self._eviction_scheduled = False
        self._folds: dict[str, Fold] = {}
        self._fold_parts: dict[str, bytes] = {}
        self._failure: StoreFileCorrupt | None = None
        self._failed = asyncio.Event()
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="store")
        self._wake_event = asyncio.Event()
        self._write_finished = asyncio.Event()
        self._writer_waiters = asyncio.Lock()
        self._closing = False
        self._task: asyncio.Task[None] | None = None
        self._column_source: ColumnSource | None = None

    def register_fold(self, name: str, fold: Fold) -> None:
        """Registers derived state (a `Fold`) to persist with each checkpoint. Call this before `open`."""
        self._folds[name] = fold

    def register_columns(self, source: ColumnSource) -> None:
        """Registers the read model whose columns are checkpointed. Call this before `open`."""
        self._column_source = source

    @property
    def durable_to(self) -> int:
        """The log offset after the last commit that the file reflects."""
        return self._written_offset

    # Lifecycle.

    async def open(
        self, nonce: bytes, hash_before: Callable[[int], Awaitable[bytes]], *, rebuild: bool = False
    ) -> LogPosition | None:
        """Opens the store, and restores the state from it if it matches the event log.

        A file that is unusable or far behind is first replaced with a snapshot, if another replica offers one.

        Args:
            nonce: The nonce that identifies the event log.
            hash_before: Returns the log hash before a given offset.
            rebuild: If True, discard the file even if it matches, and use no snapshot.

        Returns:
            The position from which to replay the log, or None to replay all of it.

        Raises:
            StoreInUse: If another process has locked the file.
        """
        start_s = time.monotonic()
        roots = self._state.keys.roots
        provenance = Provenance(nonce, self._state.controller, roots.fingerprint, MERGE_RULES_DIGEST)
        self._format_digest = digest_format(provenance)
        position, rebuild_reason = await self._load(
            provenance, partial(_is_in_log, hash_before=hash_before), rebuild=rebuild
        )
        self._state.table.attach(self)
        self._state.table.commands.attach(self)
        self._histories.attach(self.transitions)
        if position is not None:
            self._position, self._written_offset = position, position.next_offset
        _log.info(
            "opened the state store",
            extra={
                "commits": self._written_offset,
                "subjects": self._count_subjects(),
                "rebuild_reason": rebuild_reason,
                "seconds": round(time.monotonic() - start_s, 3),
            },
        )
        self._task = spawn(self._run(), on_failure=self._fail_writer)
        return position

    async def close(self) -> None:
        """Flushes pending changes and closes the file."""
        self._closing = True
        self._wake_event.set()
        try:
            if self._task is not None:
                await self._task
        finally:
            await self._run_in_thread(self._file.close)
            self._thread.shutdown(wait=False)

    async def watch(self) -> None:
        """Raises `StoreFileCorrupt` as soon as any read or write finds damage, even if its caller handles the error."""
        await self._failed.wait()
        self.raise_if_corrupt()

    async def wait_for_writer(self) -> None:
        """Waits while too many changes are unwritten, so that a fast log replay or sync cannot exhaust memory.

        Callers resume in the order in which they arrived. Does not wait if the disk is failing writes, because that
        would block reads too.

        Raises:
            StoreFileCorrupt: If the store is corrupt.
        """
        async with self._writer_waiters:
            while (
                len(self._changed_subjects) > MAX_CHANGED_SUBJECTS and not self._closing and not self._is_disk_failing
            ):
                self._write_finished.clear()
                self._wake_event.set()
                await self._write_finished.wait()
                self.raise_if_corrupt()

    def record_commit(self, applied: AppliedCommit, log_hash: bytes) -> None:
        """Queues an applied commit for persistence. `log_hash` is the log hash after that commit.

        Raises:
            StoreFileCorrupt: If the store was found to be corrupt.
        """
        self.raise_if_corrupt()
        self._recorder.record_commit(applied)
        changed_subjects = self._changed_subjects
        for key in applied.keys:
            changed_subjects[key[:2]] = None
        for key, _ in applied.transitions:
            changed_subjects[key[:2]] = None
        self._position = LogPosition(applied.offset + 1, log_hash)
        if len(changed_subjects) >= BATCH_SUBJECTS:
            self._wake_event.set()

    def export_snapshot(self, format_digest: bytes, after_offset: int) -> PayloadChunks:
        """Returns a snapshot for a replica whose own store has the given format and log offset.

        Raises:
            SnapshotError: If that replica could not use the snapshot. Reading the snapshot can also raise it.
            StoreFileCorrupt: If the store was found to be corrupt.
        """
        self.raise_if_corrupt()
        if format_digest != self._format_digest:
            raise SnapshotError("the replicas have different store formats, logs or root keys")
        if self._written_offset <= after_offset:
            raise SnapshotError(f"the source has stored only {self._written_offset} commits")
        return self.snapshots.export()

    # Reads for the replication core and node histories.

    def load(self, domain: str, subject: str) -> Aspects:
        """Loads an evicted subject back into memory. Raises `StoreFileCorrupt` if it cannot be read."""
        aspects, flags = self._read(domain, subject)
        if self._unsaved_reports.pop((domain, subject), None):
            # From now on, the report is saved with the whole subject.
            self._changed_subjects[domain, subject] = None
        self._clean_subjects[domain, subject] = flags
        if len(self._clean_subjects) > self._max_hot and not self._eviction_scheduled:
            self._eviction_scheduled = True
            asyncio.get_running_loop().call_soon(self._evict)
        return aspects

    def peek(self, domain: str, subjects: Sequence[str]) -> dict[str, Aspects]:
        """Reads evicted subjects without caching them. Raises `StoreFileCorrupt` if they cannot be read."""
        try:
            stored = self._file.load(domain, subjects)
            return {subject: self._unpack(domain, subject, stored[subject]) for subject in subjects}
        except CORRUPTION_ERRORS as error:
            raise self._mark_corrupt(error) from error

    def peek_reports(self, domain: str, subjects: Sequence[str]) -> dict[str, Write]:
        """Reads only the reports of evicted subjects. Raises `StoreFileCorrupt` if they cannot be read."""
        reports = {subject: report for subject in subjects if (report := self._unsaved_reports.get((domain, subject)))}
        saved_subjects = [subject for subject in subjects if subject not in reports]
        try:
            for subject, packed in self._file.load_reports(domain, saved_subjects):
                reports[subject] = unpack_write(packed, self._state.decoder)
        except CORRUPTION_ERRORS as error:
            raise self._mark_corrupt(error) from error
        return reports

    def replace_report(self, domain: str, previous: Write, report: Write) -> bool:
        """See `ColdSubjects.replace_report`."""
        if may_change_flags(previous, report):
            return False
        self._unsaved_reports[domain, report.subject] = report
        return True

    def transitions(self, domain: str, subject: str) -> list[Write]:
        """Returns a subject's stored transitions, in order. Raises `StoreFileCorrupt` if they cannot be read."""
        try:
            packed = self._file.history(domain, subject)
            writes = unpack_history(packed, self._state.decoder) if packed else []
        except CORRUPTION_ERRORS as error:
            raise self._mark_corrupt(error) from error
        if packed is None and self._is_stored_node(domain, subject):
            raise self._mark_corrupt(CorruptStore(f"{subject} is missing"))
        return writes

    def load_command(self, key: RowKey) -> Aspects | Gap:
        """See `SavedCommands.load_command`. Raises `StoreFileCorrupt`."""
        try:
            row = self._file.commands.load(key)
            return row if isinstance(row, Gap) else unpack_aspects(row, self._state.decoder)
        except CORRUPTION_ERRORS as error:
            raise self._mark_corrupt(error) from error

    def scan_commands(self, group: str, start: str) -> Iterator[ListedRow]:
        """See `SavedCommands.scan_commands`. Raises `StoreFileCorrupt`."""
        try:
            yield from self._file.commands.scan(group, start)
        except CORRUPTION_ERRORS as error:
            raise self._mark_corrupt(error) from error

    def _is_stored_node(self, domain: str, subject: str) -> bool:
        is_evicted = self._state.table.mark(domain, subject) is not None
        return is_evicted or (domain, subject) in self._clean_subjects

    def _read(self, domain: str, subject: str) -> tuple[Aspects, int]:
        try:
            stored = self._file.load(domain, [subject])[subject]
            return self._unpack(domain, subject, stored), stored.flags
        except CORRUPTION_ERRORS as error:
            raise self._mark_corrupt(error) from error

    def _unpack(self, domain: str, subject: str, stored: StoredSubject) -> Aspects:
        aspects = unpack_aspects(stored.aspects, self._state.decoder)
        if report := self._unsaved_reports.get((domain, subject)):
            aspects[ACTUAL_STATE] = (report,)
        elif stored.report:
            aspects[ACTUAL_STATE] = (unpack_write(stored.report, self._state.decoder),)
        return aspects

    def _read_index_page(self, name: str) -> Columns:
        try:
            return self._file.load_index_page(name)
        except CORRUPTION_ERRORS as error:
            raise self._mark_corrupt(error) from error

    # Full scans.

    async def read_columns[T](self, load: Callable[[Iterator[tuple[str, bytes]]], T]) -> T:
        """Passes the parts of the read model's checkpoint to `load` on the worker thread. Raises `StoreFileCorrupt`."""
        return await self._run_checked(lambda: load(self._file.read_column_parts()))

    async def links(self, domain: str, subjects: Sequence[str]) -> dict[str, bytes]:
        """Returns the encoded link events of up to a few thousand stored nodes, without decoding their other records.

        The event is empty if the node has none. Later changes must be read from memory. Raises `StoreFileCorrupt`.
        """
        return await self._run_checked(lambda: self._file.links(domain, subjects) if subjects else {})

    async def scrub(self) -> None:
        """Verifies the whole file, including values that are rarely read. Raises `StoreFileCorrupt`."""
        steps = self._file.scrub(PAGE_ROWS)
        while await self._run_checked(lambda: next(steps, False)):
            pass

    # Writing.

    async def _run(self) -> None:
        while not self._closing:
            try:
                async with asyncio.timeout(WRITE_INTERVAL_S):
                    await self._wake_event.wait()
            except TimeoutError:
                pass
            self._wake_event.clear()
            if self._is_caught_up():
                continue
            if not await self._write(self._collect_batch()):
                return
            self._write_finished.set()
        deadline_s = time.monotonic() + MAX_CLOSE_S
        while not self._is_caught_up() and await self._write(self._collect_batch()):
            if self._position.next_offset == self._written_offset and time.monotonic() > deadline_s:
                return

    def _is_caught_up(self) -> bool:
        """Returns whether there is nothing to write."""
        return self._position.next_offset == self._written_offset and not (
            self._column_source and self._column_source.has_unsaved_changes()
        )

    def _collect_batch(self) -> StoreBatch:
        table = self._state.table
        rows = []
        for domain, subject in self._changed_subjects:
            aspects = table.get_if_hot(domain, subject)
            if aspects is not None:
                rows.append((domain, subject, dict(aspects)))
        self._in_flight_subjects = frozenset(self._changed_subjects)
        self._changed_subjects = {}
        parts = self._recorder.collect_changes()
        for name, fold in self._folds.items():
            data = fold.serialize()
            if data != self._fold_parts.get(name):
                self._fold_parts[name] = parts.put[f"{FOLD}/{name}"] = data
        return StoreBatch(
            self._position,
            rows,
            self._histories.take_unsaved(),
            parts,
            self._column_source.collect_changes() if self._column_source else ColumnChanges(),
            self._count_subjects(),
            dict(self._unsaved_reports),
            table.commands.take_unsaved(),
        )

    def _count_subjects(self) -> int:
        return sum(map(len, self._state.table.subjects.values()))

    async def _write(self, batch: StoreBatch) -> bool:
        """Writes a batch, retrying after disk errors. Returns False on corruption, or on failure during shutdown."""
        while True:
            try:
                flags_by_subject = await self._run_in_thread(lambda: self._file.write(batch))
                break
            except sqlite3.OperationalError as error:
                _log.error("failed to write the state store", extra={"path": str(self._file.path), "error": str(error)})
                if self._closing:
                    return False
                self._is_disk_failing = True
                self._write_finished.set()
                await asyncio.sleep(RETRY_S)
            except CORRUPTION_ERRORS as error:
                self._fail_writer(error)
                return False
        self._is_disk_failing = False
        self._written_offset = batch.position.next_offset
        if batch.columns.has_more:
            self._wake_event.set()
        self._in_flight_subjects = frozenset()
        for subject_key, report in batch.reports.items():
            if self._unsaved_reports.get(subject_key) is report:
                del self._unsaved_reports[subject_key]
        self._histories.mark_saved()
        self._state.table.commands.mark_saved()
        self._recorder.evict_index_pages(self._load_index_page)
        for subject_key, flags in flags_by_subject.items():
            if is_evictable(*subject_key):
                self._clean_subjects[subject_key] = flags
                self._clean_subjects.move_to_end(subject_key)
        self._evict()
        return True

    def _evict(self) -> None:
        """Evicts least recently used subjects down to the limit. Modified subjects stay until they are written."""
        self._eviction_scheduled = False
        table = self._state.table
        while len(self._clean_subjects) > self._max_hot:
            subject_key, flags = self._clean_subjects.popitem(last=False)
            if subject_key not in self._changed_subjects and subject_key not in self._in_flight_subjects:
                table.evict(*subject_key, flags)

    # Startup.

    async def _load(
        self, provenance: Provenance, is_in_log: Callable[[LogPosition], Awaitable[bool]], *, rebuild: bool
    ) -> tuple[LogPosition | None, str]:
        """Restores the state from the file or a snapshot. Returns its position, or None and the reason for a replay."""
        position, rebuild_reason = await self._open_file(provenance, is_in_log)
        await self._run_in_thread(lambda: self.snapshots.open(require_replay=rebuild))
        if rebuild:
            position, rebuild_reason = None, "full replay of the log required"
        has_snapshot = False
        # Each pass ends the loop, installs the only snapshot, or finds that the file must be discarded.
        while True:
            if position is None:
                await self._run_in_thread(lambda: self._file.recreate(provenance))
            offset = position.next_offset if position is not None else 0
            if not has_snapshot and await self.snapshots.install(provenance, offset, is_in_log):
                has_snapshot = True
                position, rebuild_reason = await self._open_file(provenance, is_in_log)
            elif position is None:
                return None, rebuild_reason
            else:
                try:
                    await self._restore()
                    return position, ""
                except CORRUPTION_ERRORS as error:
                    position, rebuild_reason = None, self._report_corruption(error)

    async def _open_file(
        self, provenance: Provenance, is_in_log: Callable[[LogPosition], Awaitable[bool]]
    ) -> tuple[LogPosition | None, str]:
        """Opens the file. Returns its position, or None and the reason why the file is unusable."""
        try:
            position = await self._run_in_thread(lambda: self._file.open(provenance))
        except CorruptStore as error:
            return None, self._report_corruption(error)
        if position is None:
            return None, "no compatible state store found"
        if not await is_in_log(position):
            return None, "state store does not match the event log"
        return position, ""

    async def _restore(self) -> None:
        state = self._state
        roots = state.keys.roots
        restored_state = FederationState(
            state.controller, state.keys.verifier, roots.root_key, root_chain=roots.configured_chain
        )
        parts = await self._run_in_thread(self._file.parts)
        stream_numbers = restore(restored_state, parts, self._load_index_page)
        pages = self._file.iter_startup_pages(PAGE_ROWS)
        while page := await self._run_in_thread(lambda: next(pages, None)):
            entries: list[Aspects | int] = list(page.marks)
            for position, packed in page.pinned.items():
                entries[position] = unpack_aspects(packed, restored_state.decoder)
            restored_state.table.put_stored(zip(page.domains, page.subjects, entries, strict=True))
        for name, fold in self._folds.items():
            if f"{FOLD}/{name}" in parts:
                fold.restore(parts[f"{FOLD}/{name}"])
        state.replace_with(restored_state)
        self._recorder.mark_stored(stream_numbers)

    # Failures.

    def _report_corruption(self, error: Exception) -> str:
        """Logs the damage, and returns the reason for the rebuild."""
        _log.error("state store is corrupt; rebuilding it", extra={"path": str(self._file.path), "error": str(error)})
        return f"failed to read the state store: {error}"

    def _mark_corrupt(self, error: Exception) -> StoreFileCorrupt:
        """Marks the file as corrupt, so that it is rebuilt at the next startup, and returns the error to raise."""
        if self._failure is None:
            is_marked = self._file.mark_corrupt()
            self._failure = StoreFileCorrupt(self._file.path, error, is_marked=is_marked)
            self._report_corruption(error)
            self._failed.set()
        return self._failure

    def _fail_writer(self, error: Exception) -> None:
        """Records a fatal writer error, and wakes a waiting replay."""
        self._mark_corrupt(error)
        self._write_finished.set()

    def raise_if_corrupt(self) -> None:
        """Raises `StoreFileCorrupt` if a read or write has found damage."""
        if self._failure is not None:
            raise self._failure

    async def _run_checked[T](self, work: Callable[[], T]) -> T:
        """Like `_run_in_thread`, but raises `StoreFileCorrupt` if the file is damaged, or `ReplicaStopping`."""
        if self._closing:
            raise ReplicaStopping
        try:
            return await self._run_in_thread(work)
        except CORRUPTION_ERRORS as error:
            raise self._mark_corrupt(error) from error

    async def _run_in_thread[T](self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)


async def _is_in_log(position: LogPosition, hash_before: Callable[[int], Awaitable[bytes]]) -> bool:
    """Returns whether the log contains the commits that the store was built from."""
    try:
        return await hash_before(position.next_offset) == position.log_hash
    except IndexError, HashUnknown:
        return False


def digest_merge_rules(aspects: Iterable[Aspect]) -> str:
    """Returns a digest of the event merge rules. Changing the hashed format invalidates all existing stores."""
    rules = ", ".join(
        f"({aspect!r}, AspectRule(lane={aspect.lane!r}, contested={aspect.contested}, "
        f"backlog_kind={aspect.backlog_kind!r}))"
        for aspect in sorted(aspects)
    )
    return hashlib.sha256(f"[{rules}]".encode()).hexdigest()[:16]


#: Changes with the merge rules and the feature level. The store is then rebuilt, because the log may contain event
#: types, fields or enum values that only one of the two builds understands.
MERGE_RULES_DIGEST = f"{digest_merge_rules(ASPECTS.values())}-{FEATURE_LEVEL}"
