"""The deltas of a controller or a relay (decision 141).

A delta is a payload with a digest of its own, so it is fetched, cached and sent like any other. An index tells from
which base to which payload it leads.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import tempfile
from collections.abc import Callable, Collection, Sequence
from contextlib import aclosing, suppress
from functools import partial
from pathlib import Path
from typing import IO

from souverix.payloads.download import FindDelta, Source
from souverix.payloads.errors import PayloadDamaged, PayloadError
from souverix.payloads.files import (
    PIECE_BYTES,
    PayloadStore,
    Piece,
    Pieces,
    is_digest,
    on_disk,
)
from souverix.payloads.rebuilding import MAX_BASES, Rebuilder, run_codec, tar_files
from souverix.payloads.transfers import Payloads
from souverix.trust.durable_files import write_durably
from souverix.v1.payload_pb2 import Delta

#: File of the index, in the directory of the store.
INDEX_FILE = "deltas.json"

#: Entries of the index. The oldest make room.
MAX_INDEXED = 1024

#: Deltas that may be asked for above, or wait to be made, at once. Further callers get the whole payload.
MAX_SEARCHES = 32

#: A delta that is larger than this part of its payload is not worth the memory and the disk of its receivers.
MAX_RATIO = 0.9

_log = logging.getLogger(__name__)


class DeltaPayloads(Payloads):
    """Payloads that arrive as deltas, and are offered as deltas, where possible.

    `other_releases` returns the digests that may be the base of a payload. Without it, any payload may.
    """

    def __init__(
        self,
        store: PayloadStore,
        source: Source | None,
        find_above: FindDelta | None = None,
        other_releases: Callable[[str], Collection[str]] | None = None,
    ) -> None:
        super().__init__(store, source and partial(self._through_delta, source))
        self._find_above = find_above
        self._other_releases = other_releases
        self._rebuilder = Rebuilder()
        #: By base and payload, the oldest first. An entry without a digest says that there is no delta.
        self._index = {_key(each): each for each in _read_index(store.directory)}
        self._saving = asyncio.Lock()
        self._making = asyncio.Lock()
        self._searches: dict[tuple[str, ...], asyncio.Task[Delta | None]] = {}

    async def stop(self) -> None:
        """Ends all searches and fetches."""
        for search in self._searches.values():
            search.cancel()
        await asyncio.gather(*self._searches.values(), return_exceptions=True)
        await super().stop()

    def deltas_with(self, digest: str) -> list[Delta]:
        """Returns the deltas whose own digest this is."""
        return [delta for delta in self._index.values() if delta.digest == digest]

    async def find(
        self, digest: str, bases: Sequence[str], may_make: Callable[[], bool] = lambda: False
    ) -> Delta | None:
        """Returns a delta to a payload from one of some bases, the best base first. None: fetch the whole payload.

        Who has the payload makes the delta, if `may_make` agrees. Who lacks it asks above. Raises `OSError`, and
        `PayloadUnavailable` if neither a delta nor the payload can be fetched now.
        """
        bases = [base for base in bases[:MAX_BASES] if is_digest(base) and base != digest]
        if not bases or not is_digest(digest):
            return None
        for delta in filter(None, [self._index.get((base, digest)) for base in bases]):
            if delta.digest and (delta.digest in self._transfers or await self._file(delta.digest)):
                return delta
        if await self._file(digest):
            found = await on_disk(self._tar_files, [digest, *bases][:MAX_BASES])
            bases = [base for base in bases if base in found and self._may_gain(base, digest)][:1]
            if digest not in found or not bases:
                return None
            search, may_begin = partial(self._make, found[bases[0]], found[digest]), may_make
        elif self._find_above is None or self._remaining_bytes.get(digest):
            return None
        else:
            search, may_begin = partial(self._ask, self._find_above, digest, bases), lambda: True
        key = (digest, *bases)
        if key not in self._searches:
            if len(self._searches) >= MAX_SEARCHES or not may_begin():
                return None
            self._searches[key] = asyncio.create_task(search())
            self._searches[key].add_done_callback(partial(self._end_search, key))
        return await asyncio.shield(self._searches[key])

    async def cache_file(self, file: IO[bytes]) -> str:
        """Stores a copy of a file that was just written. Returns its digest. Raises `PayloadError`, `OSError`."""
        size_bytes = file.tell()
        digest = await on_disk(_digest_of, file)
        await self._arrival(digest, partial(_pieces_of, file, size_bytes)).wait_beyond(size_bytes)
        return digest

    async def delete(self, digest: str) -> None:
        """Like `Payloads.delete`, with the deltas that lead to the payload: they contain parts of it."""
        await super().delete(digest)
        deltas = [delta for delta in self._index.values() if delta.payload_digest == digest]
        for delta in deltas:
            self._index.pop(_key(delta), None)
            if delta.digest and not (await self.stat(delta.digest)).uploaded:
                await on_disk(self.store.delete, delta.digest)
        if deltas:
            await self._save()

    def remember(self, digest: str, error: PayloadError | None) -> None:
        """Like `Payloads.remember`. People know the payload of a delta, not the delta."""
        for each in [delta.payload_digest for delta in self.deltas_with(digest)] or [digest]:
            super().remember(each, error)

    def _may_gain(self, base: str, digest: str) -> bool:
        known = self._index.get((base, digest))
        return known is None or bool(known.digest)

    def _end_search(self, key: tuple[str, ...], search: asyncio.Task[Delta | None]) -> None:
        del self._searches[key]
        if not search.cancelled() and isinstance(error := search.exception(), PayloadError):
            self.remember(key[0], error)

    async def _ask(self, find_above: FindDelta, digest: str, bases: Sequence[str]) -> Delta | None:
        delta = await find_above(digest, bases)
        if delta is not None:
            await self._add_to_index(delta)
            has_base = await self._file(delta.base_digest)
            self._arrival(delta.digest)
            if has_base:
                # The payload itself is for those without a base, also while the link is down, and is the next base.
                self._arrival(digest)
        return delta

    async def _make(self, base: Path, payload: Path) -> Delta | None:
        """Makes and stores a delta. One that fails or gains nothing is not tried again."""
        delta = Delta(base_digest=f"sha256:{base.name}", payload_digest=f"sha256:{payload.name}")
        async with self._making:
            try:
                delta.payload_size_bytes = (await on_disk(payload.stat)).st_size
                # Room for the largest delta, twice: it is named, and so stored, only when it is complete.
                await self._make_room(2 * delta.payload_size_bytes, _key(delta))
                with tempfile.TemporaryFile(dir=self.store.directory) as file:
                    async with aclosing(run_codec("make", base, payload)) as output:
                        async for data in output:
                            await on_disk(file.write, data)
                    if file.tell() <= MAX_RATIO * delta.payload_size_bytes:
                        delta.size_bytes = file.tell()
                        delta.digest = await self.cache_file(file)
            except (PayloadError, OSError) as error:
                fields = {"digest": delta.payload_digest, "base": delta.base_digest}
                _log.warning("failed to make a delta", extra={**fields, "error": str(error)})
                if not isinstance(error, PayloadDamaged):
                    return None  # The disk may have room later.
                delta.digest = ""
        await self._add_to_index(delta)
        return delta if delta.digest else None

    def _through_delta(self, whole: Source, digest: str, offset: int) -> Pieces:
        return self._rebuilder.fetch(
            digest, offset, find=self._find_own, bring=self._bring, whole=whole
        )

    async def _find_own(self, digest: str) -> Delta | None:
        """Returns a delta from a base that is here."""
        if self._find_above is None or self.deltas_with(digest):
            return None
        known = [base for base, payload in self._index if payload == digest]
        others = self._other_releases(digest) if self._other_releases else await self.complete()
        bases = await on_disk(self._tar_files, known) | await on_disk(self._tar_files, others)
        return await self.find(digest, list(bases))

    async def _bring(self, delta: Delta) -> tuple[Path, Path]:
        await self._arrival(delta.digest).wait_beyond(delta.size_bytes)
        base, file = await self._file(delta.base_digest), await self._file(delta.digest)
        if base is None or file is None:
            raise PayloadDamaged("the base or the delta is not here")
        return base, file

    async def _file(self, digest: str) -> Path | None:
        return await on_disk(self.store.file, digest)

    def _tar_files(self, digests: Collection[str]) -> dict[str, Path]:
        return tar_files(filter(None, map(self.store.file, filter(is_digest, digests))))

    async def _add_to_index(self, delta: Delta) -> None:
        self._index.pop(_key(delta), None)
        self._index[_key(delta)] = delta
        if len(self._index) > MAX_INDEXED:
            del self._index[next(iter(self._index))]
        await self._save()

    async def _save(self) -> None:
        async with self._saving:
            with suppress(OSError):  # After a restart, deltas are asked for or made again.
                await on_disk(_write_index, self.store.directory, list(self._index.values()))


def _key(delta: Delta) -> tuple[str, str]:
    return delta.base_digest, delta.payload_digest


def _write_index(directory: Path, deltas: Sequence[Delta]) -> None:
    entries = [{field.name: value for field, value in delta.ListFields()} for delta in deltas]
    directory.mkdir(mode=0o700, exist_ok=True)
    write_durably(directory / INDEX_FILE, json.dumps(entries).encode(), private=True)


def _read_index(directory: Path) -> list[Delta]:
    try:
        deltas = [Delta(**entry) for entry in json.loads((directory / INDEX_FILE).read_bytes())]
    except (OSError, ValueError, TypeError):
        return []
    return [delta for delta in deltas if not delta.digest or is_digest(delta.digest)]


def _digest_of(file: IO[bytes]) -> str:
    file.seek(0)
    hasher = hashlib.sha256()
    while data := file.read(PIECE_BYTES):
        hasher.update(data)
    return f"sha256:{hasher.hexdigest()}"


async def _pieces_of(file: IO[bytes], size_bytes: int, _: str, offset: int) -> Pieces:
    file.seek(offset)
    while data := await on_disk(file.read, PIECE_BYTES):
        yield Piece(offset, data, size_bytes)
        offset += len(data)
