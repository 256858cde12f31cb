"""Delta transfer on controllers and relays, which saves bandwidth when a receiver has an earlier release.

A delta is a payload with its own digest, so it is downloaded, cached and served like any other payload. An index maps
each pair of base and target payload to its delta.
"""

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

from souverix.agent.v1.delta_pb2 import Delta
from souverix.files import write_durably
from souverix.payloads.download import FindDelta, Source
from souverix.payloads.errors import PayloadCorrupt, PayloadError
from souverix.payloads.files import CHUNK_BYTES, PayloadChunk, PayloadChunks, PayloadStore, run_disk_io
from souverix.payloads.rebuilder import MAX_BASES, Rebuilder, find_delta_bases, run_codec
from souverix.payloads.transfers import Payloads
from souverix.trust.digests import is_digest

#: The index file in the payload store's directory.
INDEX_FILE = "deltas.json"

#: Maximum number of index entries. The oldest entries are evicted first.
MAX_INDEXED = 1024

#: Maximum number of deltas being requested upstream or created. Further callers download the full payload.
MAX_SEARCHES = 32

#: A delta larger than this fraction of its payload is not worth the receivers' memory and disk space.
MAX_RATIO = 0.9

_log = logging.getLogger(__name__)


class DeltaPayloads(Payloads):
    """Payloads that are downloaded and served as deltas where possible.

    `other_releases` returns the candidate base digests for a payload. If it is None, any stored payload can be a base.
    """

    def __init__(
        self,
        store: PayloadStore,
        source: Source | None,
        find_upstream: FindDelta | None = None,
        other_releases: Callable[[str], Collection[str]] | None = None,
    ) -> None:
        super().__init__(store, source and partial(self._fetch_via_delta, source))
        self._find_upstream = find_upstream
        self._other_releases = other_releases
        self._rebuilder = Rebuilder()
        #: Keyed by base and payload digest, oldest first. An entry without a digest records that no useful delta
        #: exists.
        self._index = {_key(delta): delta for delta in _read_index(store.directory)}
        self._save_lock = asyncio.Lock()
        self._create_lock = asyncio.Lock()
        self._searches: dict[tuple[str, ...], asyncio.Task[Delta | None]] = {}

    async def stop(self) -> None:
        """Cancels all delta lookups and downloads."""
        for search in self._searches.values():
            search.cancel()
        await asyncio.gather(*self._searches.values(), return_exceptions=True)
        await super().stop()

    def deltas_with_digest(self, digest: str) -> list[Delta]:
        """Returns the index entries whose delta file has this digest."""
        return [delta for delta in self._index.values() if delta.digest == digest]

    async def find(
        self, digest: str, bases: Sequence[str], may_create: Callable[[], bool] = lambda: False
    ) -> Delta | None:
        """Returns a delta to a payload from one of `bases` (best first), or None if a full download is needed.

        If the payload is stored locally and `may_create` is true, the delta is created on demand. If the payload is
        not stored, the request is forwarded upstream. Raises `PayloadUnavailable` if neither a delta nor the payload
        can be downloaded now, or `OSError`.
        """
        bases = [base for base in bases[:MAX_BASES] if is_digest(base) and base != digest]
        if not bases or not is_digest(digest):
            return None
        for delta in filter(None, [self._index.get((base, digest)) for base in bases]):
            if delta.digest and (delta.digest in self._transfers or await self._file(delta.digest)):
                return delta
        if await self._file(digest):
            archives = await run_disk_io(self._tar_files, [digest, *bases][:MAX_BASES])
            bases = [base for base in bases if base in archives and self._is_worth_trying(base, digest)][:1]
            if digest not in archives or not bases:
                return None
            search, may_start = partial(self._create_delta, archives[bases[0]], archives[digest]), may_create
        elif self._find_upstream is None or self._remaining_bytes.get(digest):
            return None
        else:
            search, may_start = partial(self._request_upstream, self._find_upstream, digest, bases), lambda: True
        key = (digest, *bases)
        if key not in self._searches:
            if len(self._searches) >= MAX_SEARCHES or not may_start():
                return None
            self._searches[key] = asyncio.create_task(search())
            self._searches[key].add_done_callback(partial(self._end_search, key))
        return await asyncio.shield(self._searches[key])

    async def cache_file(self, file: IO[bytes]) -> str:
        """Stores a copy of a file that was just written. Returns its digest. Raises `PayloadError`, `OSError`."""
        size_bytes = file.tell()
        digest = await run_disk_io(_compute_digest, file)
        await self._get_or_start_transfer(digest, partial(_read_chunks, file, size_bytes)).wait_beyond(size_bytes)
        return digest

    async def delete(self, digest: str) -> None:
        """Deletes a payload and the deltas that produce it, because they contain parts of its content."""
        await super().delete(digest)
        deltas = [delta for delta in self._index.values() if delta.payload_digest == digest]
        for delta in deltas:
            self._index.pop(_key(delta), None)
            if delta.digest and not (await self.stat(delta.digest)).uploaded:
                await run_disk_io(self.store.delete, delta.digest)
        if deltas:
            await self._save()

    def record_result(self, digest: str, error: PayloadError | None) -> None:
        """Records the result of a download. For a delta, the result is recorded under the digest of the target
        payload.
        """
        for payload_digest in [delta.payload_digest for delta in self.deltas_with_digest(digest)] or [digest]:
            super().record_result(payload_digest, error)

    def _is_worth_trying(self, base_digest: str, digest: str) -> bool:
        """Returns False if an earlier attempt found no useful delta from `base_digest` to this payload."""
        entry = self._index.get((base_digest, digest))
        return entry is None or bool(entry.digest)

    def _end_search(self, key: tuple[str, ...], search: asyncio.Task[Delta | None]) -> None:
        del self._searches[key]
        if not search.cancelled() and isinstance(error := search.exception(), PayloadError):
            self.record_result(key[0], error)

    async def _request_upstream(
        self, find_upstream: FindDelta, digest: str, base_digests: Sequence[str]
    ) -> Delta | None:
        delta = await find_upstream(digest, base_digests)
        if delta is not None:
            await self._add_to_index(delta)
            has_base = await self._file(delta.base_digest)
            self._get_or_start_transfer(delta.digest)
            if has_base:
                # Also rebuild the full payload. It serves receivers without a base, even offline, and is the next base.
                self._get_or_start_transfer(digest)
        return delta

    async def _create_delta(self, base_path: Path, payload: Path) -> Delta | None:
        """Creates and stores a delta. The pair is not retried if the codec fails or the delta is too large."""
        delta = Delta(base_digest=f"sha256:{base_path.name}", payload_digest=f"sha256:{payload.name}")
        async with self._create_lock:
            try:
                delta.payload_size_bytes = (await run_disk_io(payload.stat)).st_size
                # Free twice the maximum delta size, because the temporary file is copied once its digest is known.
                await self._evict(2 * delta.payload_size_bytes, _key(delta))
                with tempfile.TemporaryFile(dir=self.store.directory) as file:
                    async with aclosing(run_codec("make", base_path, payload)) as output:
                        async for data in output:
                            await run_disk_io(file.write, data)
                    if file.tell() <= MAX_RATIO * delta.payload_size_bytes:
                        delta.size_bytes = file.tell()
                        delta.digest = await self.cache_file(file)
            except (PayloadError, OSError) as error:
                fields = {"digest": delta.payload_digest, "base": delta.base_digest}
                _log.warning("failed to create a delta", extra={**fields, "error": str(error)})
                if not isinstance(error, PayloadCorrupt):
                    return None  # Not indexed, because a later attempt may have enough disk space.
                delta.digest = ""
        await self._add_to_index(delta)
        return delta if delta.digest else None

    def _fetch_via_delta(self, full_source: Source, digest: str, offset: int) -> PayloadChunks:
        return self._rebuilder.fetch(
            digest, offset, find=self._find_for_local_base, download_delta=self._download_delta, full_source=full_source
        )

    async def _find_for_local_base(self, digest: str) -> Delta | None:
        """Returns a delta from a locally stored base, or None."""
        if self._find_upstream is None or self.deltas_with_digest(digest):
            return None
        indexed_bases = [base for base, payload in self._index if payload == digest]
        other_bases = self._other_releases(digest) if self._other_releases else await self.list_complete()
        bases = await run_disk_io(self._tar_files, indexed_bases) | await run_disk_io(self._tar_files, other_bases)
        return await self.find(digest, list(bases))

    async def _download_delta(self, delta: Delta) -> tuple[Path, Path]:
        await self._get_or_start_transfer(delta.digest).wait_beyond(delta.size_bytes)
        base, file = await self._file(delta.base_digest), await self._file(delta.digest)
        if base is None or file is None:
            raise PayloadCorrupt("the delta or its base is no longer stored")
        return base, file

    async def _file(self, digest: str) -> Path | None:
        return await run_disk_io(self.store.file, digest)

    def _tar_files(self, digests: Collection[str]) -> dict[str, Path]:
        return find_delta_bases(filter(None, map(self.store.file, filter(is_digest, digests))))

    async def _add_to_index(self, delta: Delta) -> None:
        self._index.pop(_key(delta), None)
        self._index[_key(delta)] = delta
        if len(self._index) > MAX_INDEXED:
            del self._index[next(iter(self._index))]
        await self._save()

    async def _save(self) -> None:
        async with self._save_lock:
            with suppress(OSError):  # If the index is lost, deltas are requested or created again.
                await run_disk_io(_write_index, self.store.directory, list(self._index.values()))


def _key(delta: Delta) -> tuple[str, str]:
    return delta.base_digest, delta.payload_digest


def _write_index(directory: Path, deltas: Sequence[Delta]) -> None:
    entries = [{field.name: value for field, value in delta.ListFields()} for delta in deltas]
    directory.mkdir(mode=0o700, exist_ok=True)
    write_durably(directory / INDEX_FILE, json.dumps(entries).encode(), private=True)


def _read_index(directory: Path) -> list[Delta]:
    try:
        deltas = [Delta(**entry) for entry in json.loads((directory / INDEX_FILE).read_bytes())]
    except OSError, ValueError, TypeError:
        return []
    return [delta for delta in deltas if not delta.digest or is_digest(delta.digest)]


def _compute_digest(file: IO[bytes]) -> str:
    file.seek(0)
    hasher = hashlib.sha256()
    while data := file.read(CHUNK_BYTES):
        hasher.update(data)
    return f"sha256:{hasher.hexdigest()}"


async def _read_chunks(file: IO[bytes], size_bytes: int, _: str, offset: int) -> PayloadChunks:
    file.seek(offset)
    while data := await run_disk_io(file.read, CHUNK_BYTES):
        yield PayloadChunk(offset, data, size_bytes)
        offset += len(data)
