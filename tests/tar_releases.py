"""Releases of a made-up component as tar files. Each differs from the one before in a few bytes."""

from __future__ import annotations

import io
import random
import tarfile


def tar_of(content: bytes, form: int = tarfile.PAX_FORMAT) -> bytes:
    """Returns an uncompressed tar file with one member."""
    archive, member = io.BytesIO(), tarfile.TarInfo("program")
    member.size = len(content)
    with tarfile.open(fileobj=archive, mode="w", format=form) as file:
        file.addfile(member, io.BytesIO(content))
    return archive.getvalue()


def release(number: int, size_bytes: int = 1024 * 1024) -> bytes:
    """Returns a release. Only a delta makes it smaller: its content is random."""
    return tar_of(random.Random(number).randbytes(9000) + random.Random(0).randbytes(size_bytes))
