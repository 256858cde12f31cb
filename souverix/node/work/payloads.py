"""Brings payloads, the content of artifacts, to the node."""

from __future__ import annotations

import hashlib
from contextlib import aclosing, closing, suppress
from functools import partial
from pathlib import Path

from souverix.payloads.download import FindDelta, Source
from souverix.payloads.errors import PayloadDamaged
from souverix.payloads.files import PartialFile, Pieces, name_of, on_disk, stat_files
from souverix.payloads.rebuilding import Rebuilder, tar_files
from souverix.payloads.transfers import fill
from souverix.v1.payload_pb2 import Delta


async def fetch(digest: str, directory: Path, source: Source) -> Path:
    """Brings a payload into a directory, unless it is there already. Returns the path of the verified file.

    Raises `PayloadError` and `OSError`. What has arrived is kept, and the next call continues there. Do not fetch the
    same payload twice at the same time. The caller deletes files that the node no longer needs.
    """
    return await _fetch_as(directory / name_of(digest), digest, source)


class DeltaFetcher:
    """Like `fetch`, but as a delta from another payload in the directory, where the server has one."""

    def __init__(self, source: Source, find_delta: FindDelta) -> None:
        self._source = source
        self._find_delta = find_delta
        self._rebuilder = Rebuilder()

    async def fetch(self, digest: str, directory: Path) -> Path:
        """Returns the path of the verified file. Raises `PayloadError` and `OSError`."""
        find, bring = partial(self._find, directory), partial(self._bring, directory)
        source = partial(self._rebuilder.fetch, find=find, bring=bring, whole=self._source)
        path = await fetch(digest, directory, source)
        await on_disk(_remove_deltas, path)
        return path

    async def _find(self, directory: Path, digest: str) -> Delta | None:
        found = await on_disk(lambda: tar_files(directory.glob("*")))
        bases = [base for base in found if base != digest]
        return await self._find_delta(digest, bases) if bases else None

    async def _bring(self, directory: Path, delta: Delta) -> tuple[Path, Path]:
        async def source(digest: str, offset: int) -> Pieces:
            async with aclosing(self._source(digest, offset)) as pieces:
                async for piece in pieces:
                    if piece.size_bytes != delta.size_bytes:
                        raise PayloadDamaged(f"{digest} has another size than was announced")
                    yield piece

        # It has the stem of its payload, and so is deleted with that.
        payload = directory / name_of(delta.payload_digest)
        path = payload.with_suffix(f".delta-{name_of(delta.digest)}")
        await on_disk(_remove_deltas, payload, path.name)
        await _fetch_as(path, delta.digest, source, "-part")
        return directory / name_of(delta.base_digest), path


def _remove_deltas(payload: Path, needed: str = "") -> None:
    for path in payload.parent.glob(f"{payload.name}.delta-*"):
        if path.name.removesuffix("-part") != needed:
            path.unlink(missing_ok=True)


async def _fetch_as(path: Path, digest: str, source: Source, suffix: str = ".part") -> Path:
    if await on_disk(_is_intact, path, digest):
        return path
    with closing(await on_disk(PartialFile, path.with_name(path.name + suffix), digest)) as draft:
        async with aclosing(fill(draft, source)) as steps:
            async for _ in steps:
                pass
        await on_disk(draft.finish, path)
    return path


def stored_bytes(digest: str, directory: Path) -> int:
    """Returns how much of an incomplete payload, and of a delta to it, is in a directory."""
    with suppress(OSError):
        return sum(status.st_size for _, status in stat_files(directory, f"{name_of(digest)}.*"))
    return 0


def _is_intact(path: Path, digest: str) -> bool:
    try:
        with path.open("rb") as file:
            return f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}" == digest
    except FileNotFoundError:
        return False
