"""Fetches payloads and hands them on. Each payload is fetched once, however many ask, and sent on while it arrives."""

from __future__ import annotations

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
    NoRoom,
    PayloadAbsent,
    PayloadDamaged,
    PayloadError,
    PayloadUnavailable,
)
from souverix.payloads.files import (
    ARRIVING,
    CACHED,
    KEPT,
    MIN_PIECE_BYTES,
    PIECE_BYTES,
    PartialFile,
    PayloadStore,
    Piece,
    Pieces,
    on_disk,
)
from souverix.tasks import spawn
from souverix.v1 import payload_pb2

#: Payloads that may arrive at once. More would only share the same link.
MAX_TRANSFERS = 16

#: Payloads that may be sent at once. Each costs a few pieces of memory, and CPU time that other calls need, too.
MAX_READERS = 64

#: Pieces kept in memory, 8 MiB in all. Those who download at the same time are seldom further apart.
MAX_RECENT = 16

#: Number of payloads for which it is remembered why they did not arrive.
MAX_FAILURES = 256

#: Most payloads that a status names as missing.
MAX_MISSING = 16

#: Time in seconds for which a payload counts as missing after somebody has asked for it. Agents ask again in 30 s.
MISSING_FOR_S = 120.0

_log = logging.getLogger(__name__)


async def fill(draft: PartialFile, source: Source) -> AsyncGenerator[int]:
    """Adds to a draft what it lacks. Yields the size of the payload after each piece.

    Raises `PayloadError`, `OSError`. A damaged draft is deleted.
    """
    size_bytes = 0
    try:
        async with aclosing(source(draft.digest, draft.stored_bytes)) as pieces:
            async for piece in pieces:
                size_bytes = piece.size_bytes
                if draft.stored_bytes + len(piece.data) > size_bytes:
                    raise PayloadDamaged(f"{draft.digest} has only {size_bytes} bytes")
                if piece.data:
                    await on_disk(draft.append, piece.data, size_bytes)
                yield size_bytes
    except PayloadDamaged:
        draft.discard()
        raise
    if draft.stored_bytes < size_bytes:
        raise PayloadUnavailable(f"{draft.digest} ended at byte {draft.stored_bytes}")


class _Transfer:
    """How much of a payload has arrived, and how the arrival ended."""

    def __init__(self) -> None:
        #: 0: not known yet.
        self.size_bytes = 0
        self.stored_bytes = 0
        self._error: PayloadError | None = None
        self._ended = False
        self._changed = asyncio.Event()

    def advance(self, size_bytes: int, stored_bytes: int) -> None:
        """Notes that more has arrived."""
        self.size_bytes, self.stored_bytes = size_bytes, stored_bytes
        self._changed.set()
        self._changed = asyncio.Event()

    def end(self, error: PayloadError | None) -> None:
        """Notes the end. Without an error, the payload is complete."""
        self._error, self._ended = error, True
        self._changed.set()

    async def wait_beyond(self, position: int) -> None:
        """Waits until more than `position` bytes have arrived, or all. Raises the `PayloadError` that ended it."""
        while not self._ended and self.stored_bytes <= position:
            await self._changed.wait()
        if self._error is not None:
            raise self._error


class _Read(NamedTuple):
    """A piece that was read from the disk, and the hash of the payload up to its end."""

    data: bytes
    hasher: Any


class Payloads:
    """The payloads of one controller or relay. Without a source, only uploaded ones are there."""

    def __init__(self, store: PayloadStore, source: Source | None) -> None:
        self.store = store
        self._source = source
        #: Returns the payloads that must not be evicted, each with the policy or node whose rollback needs it.
        self.rollback_payloads: Callable[[], Awaitable[Mapping[str, str]]] | None = None
        #: The payloads that are arriving or being looked up.
        self._transfers: dict[str, _Transfer] = {}
        self._readers: Counter[str] = Counter()
        #: Pieces are read one by one. Otherwise other calls would wait at each step until all readers were served.
        self._read_lock = asyncio.Lock()
        #: The pieces that were read last, by payload, file and position. So readers who are equally far share them.
        self._recent: OrderedDict[tuple[str, int, int], _Read] = OrderedDict()
        #: Why payloads did not arrive, and when that was.
        self._failures: OrderedDict[str, tuple[str, float]] = OrderedDict()
        self._fetches: dict[str, asyncio.Task[None]] = {}
        #: How many bytes are still to arrive, by payload.
        self._remaining_bytes: dict[str, int] = {}

    async def stop(self) -> None:
        """Ends all fetches. They continue when somebody asks again."""
        for fetch in self._fetches.values():
            fetch.cancel()
        await asyncio.gather(*self._fetches.values(), return_exceptions=True)

    @property
    def downloads(self) -> int:
        """How many payloads are being sent."""
        return self._readers.total()

    @property
    def missing(self) -> list[payload_pb2.Payload]:
        """The payloads that somebody has asked for lately and that did not arrive, with the reason, the last first."""
        since_s = time.monotonic() - MISSING_FOR_S
        failed = reversed(self._failures.items())
        recent = ((digest, reason) for digest, (reason, at_s) in failed if at_s > since_s)
        return [
            payload_pb2.Payload(
                digest=digest, state=payload_pb2.PAYLOAD_STATE_ABSENT, reason=reason
            )
            for digest, reason in islice(recent, MAX_MISSING)
        ]

    async def stat(self, digest: str) -> payload_pb2.Payload:
        """Returns how much of a payload is here. Raises `OSError`."""
        stored = await on_disk(self.store.stat, digest)
        transfer = self._transfers.get(digest)
        payload = payload_pb2.Payload(
            digest=digest, stored_bytes=stored.size_bytes if stored else 0
        )
        if stored is not None and stored.place != ARRIVING:
            payload.state = payload_pb2.PAYLOAD_STATE_PRESENT
            payload.size_bytes = stored.size_bytes
            payload.uploaded = stored.place == KEPT
        elif transfer is not None:
            payload.state = payload_pb2.PAYLOAD_STATE_PARTIAL
            payload.size_bytes = transfer.size_bytes
        else:
            payload.state = payload_pb2.PAYLOAD_STATE_ABSENT
            payload.reason, _ = self._failures.get(digest, ("", 0.0))
        return payload

    async def complete(self) -> list[str]:
        """Returns the digests of all payloads that are complete here. Raises `OSError`."""
        return await on_disk(self.store.complete)

    async def delete(self, digest: str) -> None:
        """Deletes what is here of a payload. Raises `PayloadUnavailable` while it arrives, and `OSError`."""
        self._check_idle(digest)
        await on_disk(self.store.delete, digest)

    async def take(self, digest: str, source: Source) -> None:
        """Takes an upload, and keeps it until it is deleted. It continues a fetch. Raises `PayloadError`, `OSError`."""
        await self._take(digest, source, KEPT)

    async def cache(self, digest: str, source: Source) -> None:
        """Like `take`, for a copy that makes room for other payloads."""
        await self._take(digest, source, CACHED)

    async def _take(self, digest: str, source: Source, place: str) -> None:
        while (fetch := self._fetches.get(digest)) is not None:
            await asyncio.sleep(0)  # Cancelled before it runs, it could not end its arrival.
            fetch.cancel()
            await asyncio.wait({fetch})
        self._check_idle(digest)
        transfer = self._transfers[digest] = _Transfer()
        await self._run_transfer(digest, transfer, source, place)
        await transfer.wait_beyond(0)

    async def make_room(self, coming: Collection[payload_pb2.Payload] = ()) -> None:
        """Removes copies until the rest of some payloads fits, and of those that are arriving.

        Raises `NoRoom`, `OSError`.
        """
        remaining_bytes = sum(payload.size_bytes - payload.stored_bytes for payload in coming)
        remaining_bytes += sum(self._remaining_bytes.values())
        if remaining_bytes:
            await self._make_room(remaining_bytes, [payload.digest for payload in coming])

    async def _make_room(self, size_bytes: int, needed: Collection[str]) -> None:
        retained: Mapping[str, str] = {}
        # To find them reads every node, so only when something has to go.
        if (
            self.rollback_payloads is not None
            and await on_disk(self.store.excess_bytes, size_bytes) > 0
        ):
            retained = await self.rollback_payloads()
        in_use = {*self._transfers, *self._readers, *needed, *retained}
        try:
            await on_disk(self.store.make_room, size_bytes, in_use)
        except NoRoom as error:
            if users := sorted({retained[e] for e in await self.complete() if e in retained}):
                named = ", ".join(users[:MAX_MISSING])
                raise NoRoom(f"{error}; some are kept for rollbacks of {named}") from error
            raise

    async def fetch(self, digest: str) -> None:
        """Returns once a payload is stored here. `read` can end before that. Raises `PayloadError`."""
        await self._arrival(digest).wait_beyond(sys.maxsize)

    async def read(self, digest: str, offset: int, chunk_bytes: int = 0) -> Pieces:
        """Yields a payload from an offset on; the first piece has no data. Raises `PayloadError`, `OSError`.

        The last piece is sent only after the whole content was verified: nobody gets damaged content without an error.
        `chunk_bytes` is as in the request for a download.
        """
        if self.downloads >= MAX_READERS:
            raise PayloadUnavailable(f"{MAX_READERS} payloads are being sent, as many as possible")
        self._readers[digest] += 1
        try:
            transfer = self._arrival(digest)
            await transfer.wait_beyond(0)
            with await self._open(digest, transfer) as file:
                chunk_bytes = max(chunk_bytes or PIECE_BYTES, MIN_PIECE_BYTES)
                async for piece in self._pieces(digest, transfer, file, offset, chunk_bytes):
                    yield piece
        finally:
            self._readers -= Counter([digest])
            if digest not in self._readers:
                self._forget(digest)

    async def _open(self, digest: str, transfer: _Transfer) -> BinaryIO:
        try:
            return await on_disk(self.store.open, digest)
        except FileNotFoundError as error:
            # What has arrived was given up just now, or somebody has deleted it.
            await transfer.wait_beyond(transfer.size_bytes)
            raise PayloadUnavailable(f"{digest} was deleted") from error

    async def _pieces(
        self, digest: str, transfer: _Transfer, file: BinaryIO, offset: int, chunk_bytes: int
    ) -> Pieces:
        size_bytes, position, hasher = transfer.size_bytes, 0, hashlib.sha256()
        if offset > size_bytes:
            raise PayloadDamaged(
                f"{digest} has {size_bytes} bytes, and byte {offset} was asked for"
            )
        last = Piece(offset, b"", size_bytes)
        while position < size_bytes:
            await transfer.wait_beyond(position)
            data, hasher = await self._read(digest, file, position, hasher)
            if not data:
                break
            fresh = data[max(0, offset - position) :]
            position += len(data)
            for at in range(0, len(fresh), chunk_bytes):
                yield last
                last = Piece(position - len(fresh) + at, fresh[at : at + chunk_bytes], size_bytes)
        if f"sha256:{hasher.hexdigest()}" != digest:
            _log.error("payload is corrupt; deleting it", extra={"digest": digest})
            await on_disk(self.store.delete, digest, file)
            raise PayloadDamaged(f"{digest} was damaged on its way or on the disk")
        yield last

    async def _read(self, digest: str, file: BinaryIO, position: int, hasher: Any) -> _Read:
        """Returns the piece at a position. `hasher` has the hash of all before it."""
        # While a reader has a file open, no other file gets its number.
        key = (digest, os.fstat(file.fileno()).st_ino, position)
        async with self._read_lock:
            piece = self._recent.get(key)
            if piece is not None:
                await asyncio.sleep(0)
            else:
                piece = self._recent[key] = await on_disk(_read, file, position, hasher)
                if len(self._recent) > MAX_RECENT:
                    self._recent.popitem(last=False)
        return piece

    def _forget(self, digest: str) -> None:
        for key in [key for key in self._recent if key[0] == digest]:
            del self._recent[key]

    def _check_idle(self, digest: str) -> None:
        if digest in self._transfers:
            raise PayloadUnavailable(f"{digest} is arriving now")

    def _arrival(self, digest: str, source: Source | None = None) -> _Transfer:
        """Returns the transfer of a payload. If there is none, it begins one: by default from above."""
        if digest not in self._transfers:
            transfer = self._transfers[digest] = _Transfer()
            work = self._run_transfer(digest, transfer, source or self._source, CACHED)
            self._fetches[digest] = spawn(work, on_failure=None)
        return self._transfers[digest]

    async def _run_transfer(
        self, digest: str, transfer: _Transfer, source: Source | None, place: str
    ) -> None:
        """Brings a payload here, unless it is here already. `transfer` gets the error, if there is one."""
        error: PayloadError | None = PayloadUnavailable(f"{digest}: the transfer was interrupted")
        try:
            stored = await on_disk(self.store.stat, digest)
            if stored is None or stored.place == ARRIVING:
                await self._receive(digest, transfer, source, place)
            else:
                transfer.advance(stored.size_bytes, stored.size_bytes)
                if place == KEPT and stored.place == CACHED:
                    await on_disk(self.store.keep, digest)
            error = None
        except PayloadError as failed:
            error = failed
        except OSError as failed:
            error = PayloadUnavailable(f"the disk does not work: {failed}")
        finally:
            del self._transfers[digest]
            self._fetches.pop(digest, None)
            transfer.end(error)
            self.remember(digest, error)

    async def _receive(
        self, digest: str, transfer: _Transfer, source: Source | None, place: str
    ) -> None:
        if source is None:
            raise PayloadAbsent(f"{digest} was not uploaded here, and there is no controller above")
        if len(self._remaining_bytes) >= MAX_TRANSFERS:
            raise PayloadUnavailable(f"{MAX_TRANSFERS} payloads are arriving, as many as possible")
        self._remaining_bytes[digest] = 0
        try:
            with closing(await on_disk(self.store.draft, digest)) as draft:
                async with aclosing(fill(draft, source)) as steps:
                    async for size_bytes in steps:
                        self._remaining_bytes[digest] = size_bytes - draft.stored_bytes
                        if not transfer.size_bytes:
                            await self.make_room()
                        transfer.advance(size_bytes, draft.stored_bytes)
                await on_disk(self.store.finish, draft, place)
        finally:
            del self._remaining_bytes[digest]

    def remember(self, digest: str, error: PayloadError | None) -> None:
        """Notes why somebody did not get a payload, for `missing` and `stat`. None: it has arrived."""
        self._failures.pop(digest, None)
        if error is not None:
            self._failures[digest] = (str(error), time.monotonic())
            if len(self._failures) > MAX_FAILURES:
                self._failures.popitem(last=False)


def _read(file: BinaryIO, position: int, hasher: Any) -> _Read:
    data, hasher = os.pread(file.fileno(), PIECE_BYTES, position), hasher.copy()
    hasher.update(data)
    return _Read(data, hasher)
