"""Stores blobs as chunks on the local disk, outside the event log. Each file is named by the SHA-256 of its
content.

A chunk is written to a temporary file, flushed, and renamed; then its directory is flushed. So a chunk that exists is
complete. The replicas of a controller may share a directory, because two writers of the same name write the same bytes.
Every read verifies the digest, so damaged data is never passed on.

A chunk is stored once, but each domain must send it before it may have it (`owners.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Iterable
from pathlib import Path

from controller.replica.additions import Additions, Item
from controller.replica.owners import Owned, Ownership
from souverix.internal.v1.content_pb2 import CONTENT_KIND_CHUNK
from souverix.payloads.files import stat_files
from souverix.trust.documents import sha256_digest
from souverix.trust.durable_files import sync_directory, write_durably
from souverix.v1 import observation_pb2

#: Maximum size of a chunk, as defined by the node link's protocol.
MAX_CHUNK_BYTES = 256 * 1024

#: Maximum size of all chunks. The package lists of 20,000 hosts with 200 KB each fit, and so does the disk of a zone.
MAX_STORE_BYTES = 4 * 1024 * 1024 * 1024

DIGEST_PATTERN = re.compile(r"sha256:[0-9a-f]{64}")


class BlobStoreError(Exception):
    """Base class of the store's errors."""


class InvalidChunk(BlobStoreError, ValueError):
    """The bytes do not match the digest, or are too many. The sender must correct the request."""


class ChunkMissing(BlobStoreError, KeyError):
    """The chunk is not here, or was damaged. Another controller or the sender may have it."""


class StoreFull(BlobStoreError):
    """The store or its disk is full. An operator must free space, or nodes must report less."""


def chunks_in(blob: observation_pb2.BlobRef) -> list[str]:
    """Returns the digests of a blob's chunks. A blob without a list of chunks is itself one chunk."""
    return [chunk.digest for chunk in blob.chunks] or [blob.digest]


class BlobStore:
    """The chunks below one directory. Disk operations run in worker threads."""

    def __init__(self, directory: Path, max_bytes: int = MAX_STORE_BYTES) -> None:
        #: Wait for their copies before anything that needs them is committed or acknowledged.
        self.additions = Additions()
        self.owners = Ownership(directory / "owners", self.additions)
        self.directory = directory
        self._max_bytes = max_bytes
        self._size_bytes: int | None = None
        self._writing = asyncio.Lock()

    async def get(self, digest: str) -> bytes:
        """Returns a chunk. Raises `ChunkMissing`, `InvalidChunk`, `OSError`."""
        return await asyncio.to_thread(self._read, self._path(digest), digest)

    async def get_owned(self, chunk: Owned) -> bytes:
        """Returns a chunk that a domain has reported.

        Raises like `get`, and `ChunkMissing` if only others have reported it.
        """
        if await self.owners.reported.unproven([chunk]):
            raise ChunkMissing(f"chunk {chunk.digest} is not here")
        return await self.get(chunk.digest)

    async def assemble(self, chunks: Iterable[str], max_bytes: int) -> bytes | None:
        """Returns the value that consists of these chunks, in order; None when a chunk is missing.

        Each chunk is verified. The caller must check the whole value against its own digest. Raises `InvalidChunk` when
        the value is larger than `max_bytes`.
        """
        data = bytearray()
        for chunk in chunks:
            try:
                data += await self.get(chunk)
            except (ChunkMissing, OSError):
                return None
            if len(data) > max_bytes:
                raise InvalidChunk(f"the value is larger than {max_bytes} bytes")
        return bytes(data)

    async def missing(self, digests: Iterable[str]) -> list[str]:
        """Returns those digests whose chunks are not here, each once, in order. Leaves out invalid digests."""
        paths = {d: self._path(d) for d in digests if DIGEST_PATTERN.fullmatch(d)}
        return await asyncio.to_thread(
            lambda: [d for d, path in paths.items() if not path.exists()]
        )

    async def missing_for_owners(self, claimed: Iterable[Owned]) -> list[Owned]:
        """Returns those chunks that their domains must still send, each once, in order. Leaves out invalid ones."""
        claims = [each for each in dict.fromkeys(claimed) if each.is_valid]
        if not claims:
            return []
        unproven = await self.owners.reported.unproven(claims)
        missing = set(await self.missing(each.digest for each in claims))
        return [each for each in claims if each in unproven or each.digest in missing]

    async def put(self, digest: str, data: bytes, reported_by: str = "") -> None:
        """Stores a chunk durably, unless it is here already. The domain `reported_by` then owns it.

        Raises `InvalidChunk`, `StoreFull`.
        """
        path = self._path(digest)
        if len(data) > MAX_CHUNK_BYTES:
            raise InvalidChunk(
                f"chunk {digest} is {len(data)} bytes; at most {MAX_CHUNK_BYTES} are allowed"
            )
        if sha256_digest(data) != digest:
            raise InvalidChunk(f"the bytes sent as chunk {digest} have another digest")
        async with self._writing:
            try:
                await asyncio.to_thread(self._write, path, data)
                self.additions.add([Item(kind=CONTENT_KIND_CHUNK, digest=digest)])
                if reported_by:
                    await self.owners.reported.add([Owned(reported_by, digest)])
            except OSError as error:
                raise StoreFull(
                    f"{self.directory} cannot store blobs ({error.strerror}); make room on its disk"
                ) from error

    def digests(self, prefix: str = "??") -> list[str]:
        """Returns the digests of all chunks, or of those whose first two digits match a pattern. Blocks."""
        digests = (f"sha256:{path.name}" for path in self.directory.glob(f"{prefix}/*"))
        return sorted(filter(DIGEST_PATTERN.fullmatch, digests))

    def size_bytes(self) -> int:
        """Returns the total size, with the few files that interrupted writes left behind. Blocks."""
        return sum(status.st_size for _, status in stat_files(self.directory, "??/*"))

    def _path(self, digest: str) -> Path:
        if not DIGEST_PATTERN.fullmatch(digest):
            raise InvalidChunk(
                f"{digest[:80]!r} is not a digest (sha256: and 64 hexadecimal digits)"
            )
        name = digest.partition(":")[2]
        return self.directory / name[:2] / name

    def _read(self, path: Path, digest: str) -> bytes:
        try:
            data = path.read_bytes()
        except FileNotFoundError as error:
            raise ChunkMissing(f"chunk {digest} is not here") from error
        if sha256_digest(data) != digest:
            with contextlib.suppress(OSError):
                path.unlink()
            raise ChunkMissing(f"chunk {digest} was damaged on disk, and is deleted")
        return data

    def _write(self, path: Path, data: bytes) -> None:
        if self._size_bytes is None:
            self._size_bytes = self.size_bytes()
        if path.exists():
            return
        if self._size_bytes + len(data) > self._max_bytes:
            raise StoreFull(
                f"the store of blobs holds {self._size_bytes} of {self._max_bytes} bytes"
            )
        path.parent.mkdir(parents=True, exist_ok=True)
        write_durably(path, data, private=True)
        sync_directory(self.directory)
        self._size_bytes += len(data)
