"""Brings payloads, the content of artifacts, to the node."""

from __future__ import annotations

import hashlib
from contextlib import aclosing, closing
from pathlib import Path

from souverix.payloads.download import Source
from souverix.payloads.files import PartialFile, name_of, on_disk
from souverix.payloads.transfers import fill


async def fetch(digest: str, directory: Path, source: Source) -> Path:
    """Brings a payload into a directory, unless it is there already. Returns the path of the verified file.

    Raises `PayloadError` and `OSError`. What has arrived is kept, and the next call continues there. Do not fetch the
    same payload twice at the same time. The caller deletes files that the node no longer needs.
    """
    path = directory / name_of(digest)
    if await on_disk(_is_intact, path, digest):
        return path
    with closing(await on_disk(PartialFile, path.with_suffix(".part"), digest)) as draft:
        async with aclosing(fill(draft, source)) as steps:
            async for _ in steps:
                pass
        await on_disk(draft.finish, path)
    return path


def held_bytes(digest: str, directory: Path) -> int:
    """Returns how much of an incomplete payload is in a directory."""
    try:
        return (directory / name_of(digest)).with_suffix(".part").stat().st_size
    except OSError:
        return 0


def _is_intact(path: Path, digest: str) -> bool:
    try:
        with path.open("rb") as file:
            return f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}" == digest
    except FileNotFoundError:
        return False
