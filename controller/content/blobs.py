"""A content-addressed store for blob chunks on the local disk, outside the event log.

Each file is named after the SHA-256 of its content and is written atomically (temporary file, fsync, rename, directory
fsync), so an existing chunk is always complete. Replicas can share the directory, because concurrent writers of a file
write identical bytes. Every read verifies the digest, so corrupt data is never served.

Chunks are deduplicated across domains, but a domain must upload a chunk itself before it can read it (`owners.py`).
"""

import asyncio
import contextlib
from collections.abc import Iterable
from pathlib import Path

from controller.content.content_feed import ContentFeed, Item
from controller.content.owners import ContentClaim, Ownership
from controller.eventlog.disk import get_disk_space
from souverix.files import sync_directory, write_durably
from souverix.formatting import quote_truncated
from souverix.internal.v1.content_pb2 import CONTENT_KIND_CHUNK
from souverix.payloads.files import stat_files
from souverix.trust.digests import is_digest
from souverix.trust.documents import sha256_digest
from souverix.v1 import observation_pb2

#: Maximum size of a chunk, as defined by the node link's protocol.
MAX_CHUNK_BYTES = 256 * 1024

#: The store may use this fraction of its disk, so that a root with a large fleet needs only a larger disk.
MAX_DISK_FRACTION = 0.25

#: The size limit on a small disk. It holds 200 KB package lists for 20,000 hosts.
MIN_LIMIT_BYTES = 4 * 1024 * 1024 * 1024


class BlobStoreError(Exception):
    """Base class for blob store errors."""


class InvalidChunk(BlobStoreError, ValueError):
    """The chunk is too large or does not match its digest."""


class ChunkMissing(BlobStoreError, KeyError):
    """The chunk is not stored locally, or was corrupt. Another controller or the original sender may have it."""


class StoreFull(BlobStoreError):
    """The store or its disk is full. An operator must free space, or nodes must report less."""


def chunk_digests(blob: observation_pb2.BlobRef) -> list[str]:
    """Returns the digests of a blob's chunks. A blob without a list of chunks is itself one chunk."""
    return [chunk.digest for chunk in blob.chunks] or [blob.digest]


class BlobStore:
    """A directory of content-addressed chunks. Disk operations run in worker threads."""

    def __init__(self, directory: Path, max_bytes: int | None = None) -> None:
        """`max_bytes` limits the total size of the chunks. By default, the limit depends on the size of the disk."""
        #: Wait until new chunks are replicated before committing or acknowledging anything that refers to them.
        self.additions = ContentFeed()
        self.owners = Ownership(directory / "owners", self.additions)
        self.directory = directory
        self._max_bytes = max_bytes
        self._size_bytes: int | None = None
        self._write_lock = asyncio.Lock()

    async def get(self, digest: str) -> bytes:
        """Returns a chunk. Raises `ChunkMissing`, `InvalidChunk`, `OSError`."""
        return await asyncio.to_thread(self._read, self._path(digest), digest)

    async def get_owned(self, chunk: ContentClaim) -> bytes:
        """Returns a chunk, provided that the requesting domain has uploaded it.

        Raises `ChunkMissing` if only other domains have uploaded the chunk, and the same errors as `get`.
        """
        if await self.owners.reported.unproven([chunk]):
            raise ChunkMissing(f"chunk {chunk.digest} not found")
        return await self.get(chunk.digest)

    async def assemble(self, chunks: Iterable[str], max_bytes: int) -> bytes | None:
        """Concatenates `chunks` into a blob. Returns None if any chunk is missing.

        Each chunk is verified, but the caller must verify the digest of the whole blob. Raises `InvalidChunk` if the
        blob is larger than `max_bytes`.
        """
        data = bytearray()
        for chunk in chunks:
            try:
                data += await self.get(chunk)
            except ChunkMissing, OSError:
                return None
            if len(data) > max_bytes:
                raise InvalidChunk(f"the blob is larger than {max_bytes} bytes")
        return bytes(data)

    async def missing(self, digests: Iterable[str]) -> list[str]:
        """Returns the digests that are not in the store, in order. Skips duplicate and invalid digests."""
        paths = {digest: self._path(digest) for digest in digests if is_digest(digest)}
        return await asyncio.to_thread(lambda: [digest for digest, path in paths.items() if not path.exists()])

    async def missing_for_owners(self, claimed: Iterable[ContentClaim]) -> list[ContentClaim]:
        """Returns the (domain, chunk) pairs that still require an upload. Skips duplicate and invalid pairs."""
        claims = [claim for claim in dict.fromkeys(claimed) if claim.is_valid]
        if not claims:
            return []
        unproven = await self.owners.reported.unproven(claims)
        missing = set(await self.missing(claim.digest for claim in claims))
        return [claim for claim in claims if claim in unproven or claim.digest in missing]

    async def put(self, digest: str, data: bytes, reported_by: str = "") -> None:
        """Stores a chunk durably if it is new, and records the domain `reported_by` as an owner.

        Raises `InvalidChunk`, `StoreFull`.
        """
        path = self._path(digest)
        if len(data) > MAX_CHUNK_BYTES:
            raise InvalidChunk(f"chunk {digest} is too large ({len(data)} bytes, limit {MAX_CHUNK_BYTES})")
        if sha256_digest(data) != digest:
            raise InvalidChunk(f"the content of chunk {digest} does not match its digest")
        async with self._write_lock:
            try:
                await asyncio.to_thread(self._write, path, data)
                self.additions.add([Item(kind=CONTENT_KIND_CHUNK, digest=digest)])
                if reported_by:
                    await self.owners.reported.add([ContentClaim(reported_by, digest)])
            except OSError as error:
                raise StoreFull(
                    f"failed to store a blob in {self.directory} ({error.strerror}); free up disk space"
                ) from error

    def digests(self, prefix: str = "??") -> list[str]:
        """Lists the stored digests whose first two hex digits match the glob pattern `prefix`. Blocks."""
        digests = (f"sha256:{path.name}" for path in self.directory.glob(f"{prefix}/*"))
        return sorted(filter(is_digest, digests))

    def size_bytes(self) -> int:
        """Returns the total size of the store, including leftovers from interrupted writes. Blocks."""
        return sum(status.st_size for _, status in stat_files(self.directory, "??/*"))

    def _path(self, digest: str) -> Path:
        if not is_digest(digest):
            raise InvalidChunk(
                f"invalid digest {quote_truncated(digest)}: expected sha256: followed by 64 hexadecimal digits"
            )
        name = digest.partition(":")[2]
        return self.directory / name[:2] / name

    def _read(self, path: Path, digest: str) -> bytes:
        try:
            data = path.read_bytes()
        except FileNotFoundError as error:
            raise ChunkMissing(f"chunk {digest} not found") from error
        if sha256_digest(data) != digest:
            with contextlib.suppress(OSError):
                path.unlink()
            raise ChunkMissing(f"chunk {digest} was corrupt and has been deleted")
        return data

    def _get_limit_bytes(self) -> int:
        if self._max_bytes is not None:
            return self._max_bytes
        disk_bytes = get_disk_space(self.directory).total_bytes
        return max(MIN_LIMIT_BYTES, int(MAX_DISK_FRACTION * disk_bytes))

    def _write(self, path: Path, data: bytes) -> None:
        if self._size_bytes is None:
            self._size_bytes = self.size_bytes()
        if path.exists():
            return
        path.parent.mkdir(parents=True, exist_ok=True)
        if self._size_bytes + len(data) > (limit_bytes := self._get_limit_bytes()):
            raise StoreFull(f"the blob store is full ({self._size_bytes} of {limit_bytes} bytes used)")
        write_durably(path, data, private=True)
        sync_directory(self.directory)
        self._size_bytes += len(data)
