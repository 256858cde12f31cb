"""A pull-through payload cache. Concurrent readers share one download and are served while it is in progress."""

import asyncio
import hashlib
import logging
import os
import sys
import time
from collections import Counter, OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping
from contextlib import aclosing, closing
from itertools import islice
from typing import Any, BinaryIO, NamedTuple

from souverix.payloads.download import Source
from souverix.payloads.errors import (
    InsufficientSpace,
    PayloadCorrupt,
    PayloadError,
    PayloadNotFound,
    PayloadUnavailable,
)
from souverix.payloads.files import (
    CACHED,
    CHUNK_BYTES,
    MIN_CHUNK_BYTES,
    PARTIAL,
    RETAINED,
    PartialFile,
    PayloadChunk,
    PayloadChunks,
    PayloadStore,
    run_disk_io,
)
from souverix.tasks import spawn
from souverix.v1 import payload_pb2

#: Maximum number of concurrent incoming transfers. More would only compete for the same link.
MAX_TRANSFERS = 16

#: Maximum number of concurrent readers. Each uses a few chunks of memory, and CPU time that other RPCs need.
MAX_READERS = 64

#: Number of chunks cached in memory, 8 MiB in total. Concurrent readers are rarely further apart than that.
MAX_CACHED_CHUNKS = 16

#: Number of payloads whose last download error is remembered.
MAX_FAILURES = 256

#: Maximum number of missing payloads listed in a status.
MAX_ITEMS_LISTED = 16

#: How long a payload is listed as missing after a failed request. Agents retry every 30 s.
MISSING_STATUS_TTL_S = 120.0

_log = logging.getLogger(__name__)


async def download_missing(partial_file: PartialFile, source: Source) -> AsyncGenerator[int]:
    """Downloads the missing bytes of a partial file. Yields the total payload size after each chunk.

    Raises `PayloadError` or `OSError`. A corrupt partial file is deleted.
    """
    size_bytes = 0
    try:
        async with aclosing(source(partial_file.digest, partial_file.stored_bytes)) as chunks:
            async for chunk in chunks:
                size_bytes = chunk.size_bytes
                if partial_file.stored_bytes + len(chunk.data) > size_bytes:
                    raise PayloadCorrupt(
                        f"received more data than the {size_bytes} bytes declared for payload {partial_file.digest}"
                    )
                if chunk.data:
                    await run_disk_io(partial_file.append, chunk.data, size_bytes)
                yield size_bytes
    except PayloadCorrupt:
        partial_file.discard()
        raise
    if partial_file.stored_bytes < size_bytes:
        raise PayloadUnavailable(
            f"the transfer of payload {partial_file.digest} ended early, at byte {partial_file.stored_bytes}"
        )


class _Transfer:
    """The progress and result of one incoming payload transfer."""

    def __init__(self) -> None:
        #: 0 until the size is known.
        self.size_bytes = 0
        self.stored_bytes = 0
        self._error: PayloadError | None = None
        self._has_ended = False
        self._changed = asyncio.Event()

    def advance(self, size_bytes: int, stored_bytes: int) -> None:
        """Records progress and wakes the waiting readers."""
        self.size_bytes, self.stored_bytes = size_bytes, stored_bytes
        self._changed.set()
        self._changed = asyncio.Event()

    def end(self, error: PayloadError | None) -> None:
        """Marks the transfer as finished. If `error` is None, the payload is complete."""
        self._error, self._has_ended = error, True
        self._changed.set()

    async def wait_beyond(self, position: int) -> None:
        """Waits until more than `position` bytes are stored or the transfer ends. Raises its `PayloadError`, if any."""
        while not self._has_ended and self.stored_bytes <= position:
            await self._changed.wait()
        if self._error is not None:
            raise self._error


class _HashedChunk(NamedTuple):
    """A chunk read from disk, and the running payload hash through the end of that chunk."""

    data: bytes
    hasher: Any


class Payloads:
    """The payloads of one controller or relay. Without a `source`, only uploaded payloads are available."""

    def __init__(self, store: PayloadStore, source: Source | None) -> None:
        self.store = store
        self._source = source
        #: Returns the payloads that must not be evicted, each with the policy or node whose rollback needs it.
        self.rollback_payloads: Callable[[], Awaitable[Mapping[str, str]]] | None = None
        #: The payloads that are being received or looked up.
        self._transfers: dict[str, _Transfer] = {}
        self._reader_counts: Counter[str] = Counter()
        #: Serializes chunk reads. Otherwise each event loop iteration would serve all readers and delay other RPCs.
        self._read_lock = asyncio.Lock()
        #: Recently read chunks, keyed by digest, inode and offset, so that readers at the same offset share them.
        self._chunk_cache: OrderedDict[tuple[str, int, int], _HashedChunk] = OrderedDict()
        #: The error message and monotonic time of each failed download.
        self._failures: OrderedDict[str, tuple[str, float]] = OrderedDict()
        self._fetch_tasks: dict[str, asyncio.Task[None]] = {}
        #: The bytes remaining in each incoming transfer.
        self._remaining_bytes: dict[str, int] = {}

    async def stop(self) -> None:
        """Cancels all downloads. They resume on the next request."""
        for fetch in self._fetch_tasks.values():
            fetch.cancel()
        await asyncio.gather(*self._fetch_tasks.values(), return_exceptions=True)

    @property
    def downloads(self) -> int:
        """The number of downloads that are being served."""
        return self._reader_counts.total()

    @property
    def missing(self) -> list[payload_pb2.Payload]:
        """The recently requested payloads that failed to download, with the reason, newest first."""
        since_s = time.monotonic() - MISSING_STATUS_TTL_S
        failures = reversed(self._failures.items())
        recent_failures = ((digest, reason) for digest, (reason, at_s) in failures if at_s > since_s)
        return [
            payload_pb2.Payload(digest=digest, state=payload_pb2.PAYLOAD_STATE_ABSENT, reason=reason)
            for digest, reason in islice(recent_failures, MAX_ITEMS_LISTED)
        ]

    async def stat(self, digest: str) -> payload_pb2.Payload:
        """Returns a payload's local state and stored size. Raises `OSError`."""
        stored_payload = await run_disk_io(self.store.stat, digest)
        transfer = self._transfers.get(digest)
        payload = payload_pb2.Payload(digest=digest, stored_bytes=stored_payload.size_bytes if stored_payload else 0)
        if stored_payload is not None and stored_payload.area != PARTIAL:
            payload.state = payload_pb2.PAYLOAD_STATE_PRESENT
            payload.size_bytes = stored_payload.size_bytes
            payload.uploaded = stored_payload.area == RETAINED
        elif transfer is not None:
            payload.state = payload_pb2.PAYLOAD_STATE_PARTIAL
            payload.size_bytes = transfer.size_bytes
        else:
            payload.state = payload_pb2.PAYLOAD_STATE_ABSENT
            payload.reason, _ = self._failures.get(digest, ("", 0.0))
        return payload

    async def list_complete(self) -> list[str]:
        """Returns the digests of all complete local payloads. Raises `OSError`."""
        return await run_disk_io(self.store.list_complete)

    async def delete(self, digest: str) -> None:
        """Deletes a payload. Raises `PayloadUnavailable` while it is being received, or `OSError`."""
        self._require_idle(digest)
        await run_disk_io(self.store.delete, digest)

    async def store_upload(self, digest: str, source: Source) -> None:
        """Stores an upload until it is deleted, resuming any partial download. Raises `PayloadError` or `OSError`."""
        await self._store_from_source(digest, source, RETAINED)

    async def cache(self, digest: str, source: Source) -> None:
        """Stores a payload from `source` as an evictable copy. Raises `PayloadError` or `OSError`."""
        await self._store_from_source(digest, source, CACHED)

    async def _store_from_source(self, digest: str, source: Source, area: str) -> None:
        while (fetch := self._fetch_tasks.get(digest)) is not None:
            await asyncio.sleep(0)  # Let the task start, or cancellation would skip its cleanup.
            fetch.cancel()
            await asyncio.wait({fetch})
        self._require_idle(digest)
        transfer = self._transfers[digest] = _Transfer()
        await self._run_transfer(digest, transfer, source, area)
        await transfer.wait_beyond(0)

    async def ensure_space(self, incoming_payloads: Collection[payload_pb2.Payload] = ()) -> None:
        """Evicts cached payloads until the remaining bytes of `incoming_payloads` and of all active transfers fit.

        Raises `InsufficientSpace` or `OSError`.
        """
        remaining_bytes = sum(payload.size_bytes - payload.stored_bytes for payload in incoming_payloads)
        remaining_bytes += sum(self._remaining_bytes.values())
        if remaining_bytes:
            await self._evict(remaining_bytes, [payload.digest for payload in incoming_payloads])

    async def _evict(self, size_bytes: int, needed_digests: Collection[str]) -> None:
        owners_by_digest: Mapping[str, str] = {}
        # Finding the rollback payloads scans every node, so do it only if eviction is needed.
        if self.rollback_payloads is not None and await run_disk_io(self.store.excess_bytes, size_bytes) > 0:
            owners_by_digest = await self.rollback_payloads()
        in_use = {*self._transfers, *self._reader_counts, *needed_digests, *owners_by_digest}
        try:
            await run_disk_io(self.store.ensure_space, size_bytes, in_use)
        except InsufficientSpace as error:
            if owners := sorted(
                {owners_by_digest[digest] for digest in await self.list_complete() if digest in owners_by_digest}
            ):
                owner_names = ", ".join(owners[:MAX_ITEMS_LISTED])
                raise InsufficientSpace(
                    f"{error}; some payloads are retained for rollbacks of {owner_names}"
                ) from error
            raise

    async def fetch(self, digest: str) -> None:
        """Waits until a payload is durably stored, which `read` does not guarantee. Raises `PayloadError`."""
        await self._get_or_start_transfer(digest).wait_beyond(sys.maxsize)

    async def read(self, digest: str, offset: int, chunk_bytes: int = 0) -> PayloadChunks:
        """Yields a payload's chunks starting at `offset`. The first chunk is empty and announces the size.

        The last chunk is withheld until the whole payload is verified, so corrupt content always results in an error.
        `chunk_bytes` is the maximum chunk size, or 0 for the default. Raises `PayloadError` or `OSError`.
        """
        if self.downloads >= MAX_READERS:
            raise PayloadUnavailable(f"too many concurrent payload downloads (limit {MAX_READERS}); retry later")
        self._reader_counts[digest] += 1
        try:
            transfer = self._get_or_start_transfer(digest)
            await transfer.wait_beyond(0)
            with await self._open(digest, transfer) as file:
                chunk_bytes = max(chunk_bytes or CHUNK_BYTES, MIN_CHUNK_BYTES)
                async for chunk in self._stream_chunks(digest, transfer, file, offset, chunk_bytes):
                    yield chunk
        finally:
            self._reader_counts -= Counter([digest])
            if digest not in self._reader_counts:
                self._drop_cached_chunks(digest)

    async def _open(self, digest: str, transfer: _Transfer) -> BinaryIO:
        try:
            return await run_disk_io(self.store.open, digest)
        except FileNotFoundError as error:
            # Either the transfer has just failed, or the payload was deleted.
            await transfer.wait_beyond(transfer.size_bytes)
            raise PayloadUnavailable(f"payload {digest} was deleted") from error

    async def _stream_chunks(
        self, digest: str, transfer: _Transfer, file: BinaryIO, offset: int, chunk_bytes: int
    ) -> PayloadChunks:
        size_bytes, position, hasher = transfer.size_bytes, 0, hashlib.sha256()
        if offset > size_bytes:
            raise PayloadCorrupt(f"offset {offset} is beyond the end of payload {digest} ({size_bytes} bytes)")
        pending_chunk = PayloadChunk(offset, b"", size_bytes)
        while position < size_bytes:
            await transfer.wait_beyond(position)
            data, hasher = await self._read_cached_chunk(digest, file, position, hasher)
            if not data:
                break
            unsent_data = data[max(0, offset - position) :]
            position += len(data)
            for start in range(0, len(unsent_data), chunk_bytes):
                yield pending_chunk
                pending_chunk = PayloadChunk(
                    position - len(unsent_data) + start, unsent_data[start : start + chunk_bytes], size_bytes
                )
        if f"sha256:{hasher.hexdigest()}" != digest:
            _log.error("payload is corrupt; deleting it", extra={"digest": digest})
            await run_disk_io(self.store.delete, digest, file)
            raise PayloadCorrupt(f"payload {digest} was corrupted in transit or on disk")
        yield pending_chunk

    async def _read_cached_chunk(self, digest: str, file: BinaryIO, position: int, hasher: Any) -> _HashedChunk:
        """Returns the chunk at `position`. `hasher` covers all preceding bytes."""
        # An inode number cannot be reused while a reader has the file open.
        key = (digest, os.fstat(file.fileno()).st_ino, position)
        async with self._read_lock:
            chunk = self._chunk_cache.get(key)
            if chunk is not None:
                await asyncio.sleep(0)
            else:
                chunk = self._chunk_cache[key] = await run_disk_io(_read_chunk, file, position, hasher)
                if len(self._chunk_cache) > MAX_CACHED_CHUNKS:
                    self._chunk_cache.popitem(last=False)
        return chunk

    def _drop_cached_chunks(self, digest: str) -> None:
        for key in [key for key in self._chunk_cache if key[0] == digest]:
            del self._chunk_cache[key]

    def _require_idle(self, digest: str) -> None:
        if digest in self._transfers:
            raise PayloadUnavailable(f"payload {digest} is being transferred; retry when the transfer has finished")

    def _get_or_start_transfer(self, digest: str, source: Source | None = None) -> _Transfer:
        """Returns a payload's active transfer, or starts one from `source`, which defaults to the upstream source."""
        if digest not in self._transfers:
            transfer = self._transfers[digest] = _Transfer()
            coroutine = self._run_transfer(digest, transfer, source or self._source, CACHED)
            self._fetch_tasks[digest] = spawn(coroutine, on_failure=None)
        return self._transfers[digest]

    async def _run_transfer(self, digest: str, transfer: _Transfer, source: Source | None, area: str) -> None:
        """Receives a payload unless it is already stored. Errors are reported through `transfer`."""
        error: PayloadError | None = PayloadUnavailable(f"the transfer of payload {digest} was interrupted")
        try:
            stored_payload = await run_disk_io(self.store.stat, digest)
            if stored_payload is None or stored_payload.area == PARTIAL:
                await self._receive(digest, transfer, source, area)
            else:
                transfer.advance(stored_payload.size_bytes, stored_payload.size_bytes)
                if area == RETAINED and stored_payload.area == CACHED:
                    await run_disk_io(self.store.retain, digest)
            error = None
        except PayloadError as failure:
            error = failure
        except OSError as failure:
            error = PayloadUnavailable(f"failed to store payload {digest}: {failure}")
        finally:
            del self._transfers[digest]
            self._fetch_tasks.pop(digest, None)
            transfer.end(error)
            self.record_result(digest, error)

    async def _receive(self, digest: str, transfer: _Transfer, source: Source | None, area: str) -> None:
        if source is None:
            raise PayloadNotFound(
                f"payload {digest} has not been uploaded, and there is no upstream controller to download it from"
            )
        if len(self._remaining_bytes) >= MAX_TRANSFERS:
            raise PayloadUnavailable(
                f"too many concurrent incoming payload transfers (limit {MAX_TRANSFERS}); retry later"
            )
        self._remaining_bytes[digest] = 0
        try:
            with closing(await run_disk_io(self.store.open_partial, digest)) as partial_file:
                async with aclosing(download_missing(partial_file, source)) as progress:
                    async for size_bytes in progress:
                        self._remaining_bytes[digest] = size_bytes - partial_file.stored_bytes
                        if not transfer.size_bytes:
                            await self.ensure_space()
                        transfer.advance(size_bytes, partial_file.stored_bytes)
                await run_disk_io(self.store.finish, partial_file, area)
        finally:
            del self._remaining_bytes[digest]

    def record_result(self, digest: str, error: PayloadError | None) -> None:
        """Records why a payload download failed, or clears the record if `error` is None."""
        self._failures.pop(digest, None)
        if error is not None:
            self._failures[digest] = (str(error), time.monotonic())
            if len(self._failures) > MAX_FAILURES:
                self._failures.popitem(last=False)


def _read_chunk(file: BinaryIO, position: int, hasher: Any) -> _HashedChunk:
    data, hasher = os.pread(file.fileno(), CHUNK_BYTES, position), hasher.copy()
    hasher.update(data)
    return _HashedChunk(data, hasher)
