"""Downloads payloads (artifact content) to the node."""

import hashlib
from contextlib import aclosing, closing
from functools import partial
from pathlib import Path

from souverix.agent.v1.delta_pb2 import Delta
from souverix.payloads.download import FindDelta, Source
from souverix.payloads.errors import PayloadCorrupt
from souverix.payloads.files import PartialFile, PayloadChunks, payload_file_name, run_disk_io
from souverix.payloads.rebuilder import Rebuilder, find_delta_bases
from souverix.payloads.transfers import download_missing


async def fetch(digest: str, directory: Path, source: Source) -> Path:
    """Downloads a payload into a directory unless it is already there. Returns the path of the verified file.

    Raises `PayloadError` or `OSError`; the next call resumes the partial download. Do not download the same payload
    concurrently. The caller deletes files that the node no longer needs.
    """
    return await _fetch_as(directory / payload_file_name(digest), digest, source)


class DeltaFetcher:
    """Like `fetch`, but downloads a delta against another payload in the directory if the server offers one."""

    def __init__(self, source: Source, find_delta: FindDelta) -> None:
        self._source = source
        self._find_delta = find_delta
        self._rebuilder = Rebuilder()

    async def fetch(self, digest: str, directory: Path) -> Path:
        """Returns the path of the verified file. Raises `PayloadError` and `OSError`."""
        find, download_delta = partial(self._find, directory), partial(self._download_delta, directory)
        source = partial(self._rebuilder.fetch, find=find, download_delta=download_delta, full_source=self._source)
        path = await fetch(digest, directory, source)
        await run_disk_io(_remove_deltas, path)
        return path

    async def _find(self, directory: Path, digest: str) -> Delta | None:
        archives = await run_disk_io(lambda: find_delta_bases(directory.glob("*")))
        bases = [base for base in archives if base != digest]
        return await self._find_delta(digest, bases) if bases else None

    async def _download_delta(self, directory: Path, delta: Delta) -> tuple[Path, Path]:
        async def source(digest: str, offset: int) -> PayloadChunks:
            async with aclosing(self._source(digest, offset)) as chunks:
                async for chunk in chunks:
                    if chunk.size_bytes != delta.size_bytes:
                        raise PayloadCorrupt(f"the size of delta {digest} differs from the announced size")
                    yield chunk

        # The delta file shares its payload's stem, so cleanup deletes them together.
        payload = directory / payload_file_name(delta.payload_digest)
        path = payload.with_suffix(f".delta-{payload_file_name(delta.digest)}")
        await run_disk_io(_remove_deltas, payload, path.name)
        await _fetch_as(path, delta.digest, source, "-part")
        return directory / payload_file_name(delta.base_digest), path


def _remove_deltas(payload: Path, keep_name: str = "") -> None:
    for path in payload.parent.glob(f"{payload.name}.delta-*"):
        if path.name.removesuffix("-part") != keep_name:
            path.unlink(missing_ok=True)


async def _fetch_as(path: Path, digest: str, source: Source, suffix: str = ".part") -> Path:
    if await run_disk_io(_is_intact, path, digest):
        return path
    with closing(await run_disk_io(PartialFile, path.with_name(path.name + suffix), digest)) as partial_file:
        async with aclosing(download_missing(partial_file, source)) as progress:
            async for _ in progress:
                pass
        await run_disk_io(partial_file.finish, path)
    return path


def _is_intact(path: Path, digest: str) -> bool:
    try:
        with path.open("rb") as file:
            return f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}" == digest
    except FileNotFoundError:
        return False
