"""Copies the store between a controller's replicas, so that a replica can start without replaying the whole log.

A snapshot is a page-by-page copy of the store file as of one transaction. This module therefore knows none of the
tables, but relies on one rule: the store contains only data that is derived from the event log.

Invariant: the local file is replaced only by a complete snapshot that has passed all checksums, and whose log hash
matches the receiver's own log. A failure before that point leaves the local file unchanged.
"""

import hashlib
import logging
import os
import shutil
import sqlite3
import tempfile
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, closing, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from controller.eventlog.disk import MIB, disk_unwritable_reason
from controller.eventlog.errors import LogError
from controller.readmodel.store.checksums import CORRUPTION_ERRORS
from controller.readmodel.store.connections import PAGE_BYTES, StoreError
from controller.readmodel.store.file import SCHEMA_VERSION, LogPosition, Provenance, StoreFile
from controller.scheduling.tasks import acquire_in_thread, open_in_thread
from souverix.payloads.files import CHUNK_BYTES, PayloadChunk, PayloadChunks, run_disk_io

_log = logging.getLogger(__name__)

#: Disk space that a snapshot must leave free, because the event log may be on the same disk.
RESERVED_BYTES = 256 * MIB

#: A copy is synced to disk in steps of this size. Flushing gigabytes at once would stall an etcd on the same disk.
SYNC_STEP_BYTES = 16 * MIB

#: Number of rows that are verified between two chances to cancel.
VERIFY_PAGE_ROWS = 5_000

#: Interval between progress messages during a download.
PROGRESS_INTERVAL_S = 10.0


class SnapshotError(StoreError):
    """Raised when a snapshot cannot be created, transferred or used."""


class LocalStore(NamedTuple):
    """Describes the store that a snapshot would replace."""

    #: See `digest_format`.
    format_digest: bytes
    #: The offset from which the replica would otherwise replay the log.
    next_offset: int
    size_bytes: int


#: Yields (replica ID, download) for each replica that is worth trying. A failed download raises `SnapshotError`.
SnapshotSource = Callable[[LocalStore], AsyncGenerator[tuple[str, PayloadChunks]]]


def digest_format(provenance: Provenance) -> bytes:
    """Returns a digest that is equal on two replicas if they can use each other's stores."""
    return hashlib.sha256(repr((SCHEMA_VERSION, *provenance)).encode()).digest()


class Snapshots:
    """Sends and receives the snapshots of one store file. Use it only while the file is locked."""

    def __init__(self, file: StoreFile) -> None:
        #: None if the controller cannot have other replicas.
        self._source: SnapshotSource | None = None
        self._file = file
        self._directory = file.path.with_name("store-snapshots")
        self._replay_marker = file.path.with_name(f"{file.path.name}.replay")
        self._is_replay_required = False

    def set_source(self, source: SnapshotSource) -> None:
        """Registers the provider of snapshots from other replicas. Call it before the store is opened."""
        self._source = source

    def open(self, *, require_replay: bool) -> None:
        """Deletes the leftovers of interrupted transfers. Blocks.

        With `require_replay`, no snapshot is installed until `finish_replay`, even after a restart. A replay that
        repairs a wrong state would otherwise end by copying the same state from another replica.
        """
        self._delete_copies()
        if require_replay:
            with suppress(OSError):  # A disk that rejects the marker also rejects a snapshot.
                self._replay_marker.touch()
        self._is_replay_required = require_replay or self._replay_marker.exists()

    async def finish_replay(self) -> None:
        """Records that the state has reached the end of the log, so that later starts may use a snapshot."""
        if self._is_replay_required:
            with suppress(OSError):
                await run_disk_io(self._replay_marker.unlink)

    def _delete_copies(self) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)

    def _prepare_space(self, size_bytes: int) -> None:
        """Creates the directory for copies. Raises `SnapshotError` if the disk cannot hold `size_bytes` more."""
        if reason := disk_unwritable_reason(self._directory.parent, size_bytes + RESERVED_BYTES):
            raise SnapshotError(reason)
        self._directory.mkdir(mode=0o700, exist_ok=True)

    # Sending.

    async def export(self) -> PayloadChunks:
        """Yields a snapshot as of the store's last write, without delaying further writes. Raises `SnapshotError`."""
        cancelled = threading.Event()
        try:
            copy = await acquire_in_thread(lambda: self._create_copy(cancelled))
            try:
                size_bytes = os.fstat(copy.fileno()).st_size
                for offset in range(0, size_bytes, CHUNK_BYTES):
                    data = await run_disk_io(copy.read, CHUNK_BYTES)
                    yield PayloadChunk(offset, data, size_bytes)
            finally:
                await run_disk_io(copy.close)  # Frees the copy's blocks, which can be slow.
        except (OSError, sqlite3.Error) as error:
            raise SnapshotError(f"failed to copy {self._file.path}: {error}") from error
        finally:
            cancelled.set()

    def _create_copy(self, cancelled: threading.Event) -> BinaryIO:
        """Returns a copy of the store in an unlinked file.

        Streaming from the store itself would let a slow receiver grow the write-ahead log without limit.
        """
        uri = f"{self._file.path.absolute().as_uri()}?mode=ro"
        with closing(sqlite3.connect(uri, uri=True)) as source:
            # Outside a transaction, SQLite would restart the backup after every write.
            source.execute("BEGIN")
            [(page_count,)] = source.execute("PRAGMA page_count")
            self._prepare_space(page_count * PAGE_BYTES)
            with tempfile.NamedTemporaryFile(dir=self._directory) as copy:

                def finish_step(_status: int, remaining_pages: int, _total_pages: int) -> None:
                    if cancelled.is_set():
                        raise SnapshotError("the transfer was cancelled")
                    self._prepare_space(remaining_pages * PAGE_BYTES)
                    os.fsync(copy.fileno())

                with closing(sqlite3.connect(copy.name)) as target:
                    target.execute("PRAGMA journal_mode = OFF")
                    source.backup(target, pages=SYNC_STEP_BYTES // PAGE_BYTES, progress=finish_step)
                return Path(copy.name).open("rb")

    # Receiving.

    async def install(
        self, provenance: Provenance, next_offset: int, is_in_log: Callable[[LogPosition], Awaitable[bool]]
    ) -> bool:
        """Replaces the store file with the first valid snapshot that the source offers. Failures are only logged.

        Args:
            provenance: The provenance that the snapshot must have.
            next_offset: The position of the local file, which the snapshot must be ahead of.
            is_in_log: Returns whether a position matches this replica's event log.

        Returns:
            True if the store file was closed, and must be opened again.
        """
        if self._source is None or self._is_replay_required:
            return False
        size_bytes = await run_disk_io(os.path.getsize, self._file.path) if next_offset else 0
        local_store = LocalStore(digest_format(provenance), next_offset, size_bytes)
        path, is_closed = self._directory / self._file.path.name, False
        async with aclosing(self._source(local_store)) as offers:
            async for replica, chunks in offers:
                start_s = time.monotonic()
                try:
                    await self._download(replica, chunks, path)
                    position = await _verify(path, provenance)
                    if position.next_offset <= next_offset:
                        raise SnapshotError("the snapshot is not ahead of the local state store")
                    if not await is_in_log(position):
                        raise SnapshotError("the snapshot does not match the event log")
                    is_closed = True
                    await run_disk_io(self._file.replace_with, path)
                except (SnapshotError, LogError, OSError) as error:
                    _log.warning(
                        "failed to copy the state store from another replica",
                        extra={"source": replica, "error": str(error)},
                    )
                    continue
                finally:
                    await run_disk_io(self._delete_copies)
                _log.info(
                    "installed a state store snapshot",
                    extra={
                        "source": replica,
                        "commits": position.next_offset,
                        "seconds": round(time.monotonic() - start_s, 3),
                    },
                )
                break
        return is_closed

    async def _download(self, replica: str, chunks: PayloadChunks, path: Path) -> None:
        """Writes a snapshot to `path` durably. Raises `SnapshotError`, `OSError`."""
        await run_disk_io(self._prepare_space, 0)
        received_bytes, size_bytes, next_log_s = 0, None, 0.0
        with await open_in_thread(path, "wb") as file:
            async with aclosing(chunks):
                async for _, data, size_bytes in chunks:
                    await run_disk_io(self._append, file, data, size_bytes)
                    received_bytes += len(data)
                    if time.monotonic() >= next_log_s:
                        next_log_s = time.monotonic() + PROGRESS_INTERVAL_S
                        _log.info(
                            "downloading a state store snapshot",
                            extra={"source": replica, "received_bytes": received_bytes, "size_bytes": size_bytes},
                        )
        if received_bytes != size_bytes:
            raise SnapshotError(f"the download ended after {received_bytes} bytes")

    def _append(self, file: BinaryIO, data: bytes, size_bytes: int) -> None:
        """Appends a chunk to a download whose total size is `size_bytes`."""
        start, end = file.tell(), file.tell() + len(data)
        if end > size_bytes:
            raise SnapshotError(f"the download exceeds its announced size of {size_bytes} bytes")
        self._prepare_space(size_bytes - start)
        file.write(data)
        if end == size_bytes or end // SYNC_STEP_BYTES > start // SYNC_STEP_BYTES:
            file.flush()
            os.fsync(file.fileno())


async def _verify(path: Path, provenance: Provenance) -> LogPosition:
    """Verifies every value and index in a snapshot, and returns its position. Raises `SnapshotError`, `OSError`."""
    file = StoreFile(path)
    try:
        position = await run_disk_io(file.open, provenance)
        if position is None:
            raise SnapshotError("the snapshot is empty or incompatible")
        await run_disk_io(file.verify_structure)
        steps = file.scrub(VERIFY_PAGE_ROWS)
        while await run_disk_io(lambda: next(steps, False)):
            pass
    except CORRUPTION_ERRORS as error:
        raise SnapshotError(f"the snapshot is corrupt: {error}") from error
    finally:
        await run_disk_io(file.close)
    return position
