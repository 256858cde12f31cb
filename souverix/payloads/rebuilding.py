"""Rebuilds a payload from a delta and a base that the receiver has. If that fails, the whole payload is fetched."""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from pathlib import Path

from souverix.payloads import delta_codec
from souverix.payloads.download import Source
from souverix.payloads.errors import PayloadDamaged, PayloadError, PayloadUnavailable
from souverix.payloads.files import PIECE_BYTES, Piece, Pieces, is_digest
from souverix.v1.payload_pb2 import Delta

#: Most bases that a receiver offers.
MAX_BASES = 16

#: Number of payloads for which it is remembered that their delta has failed.
MAX_FAILED = 64

#: Where the header of a tar file says what it is (POSIX.1, "ustar Interchange Format"). GNU's format has it, too.
_MAGIC_OFFSET, _MAGIC = 257, b"ustar"

_log = logging.getLogger(__name__)


def tar_files(paths: Iterable[Path]) -> dict[str, Path]:
    """Returns the payloads among some files that deltas are made for, by digest: the newest `MAX_BASES`. Blocks."""
    found = []
    for path in paths:
        with suppress(OSError):  # It was removed meanwhile.
            status = path.stat()
            if is_digest(f"sha256:{path.name}") and status.st_size <= delta_codec.MAX_BYTES:
                with path.open("rb") as file:
                    if file.read(_MAGIC_OFFSET + len(_MAGIC))[_MAGIC_OFFSET:] == _MAGIC:
                        found.append((status.st_mtime_ns, path))
    return {f"sha256:{path.name}": path for _, path in sorted(found, reverse=True)[:MAX_BASES]}


async def run_codec(*arguments: object) -> AsyncGenerator[bytes]:
    """Yields the output of `souverix.payloads.delta_codec`. Raises `PayloadDamaged` if it fails, and `OSError`."""
    command = (sys.executable, "-P", "-m", delta_codec.__name__, *map(str, arguments))
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.DEVNULL, stdout=pipe, stderr=pipe, limit=PIECE_BYTES
    )
    try:
        while process.stdout and (data := await process.stdout.read(PIECE_BYTES)):
            yield data
    except BaseException:
        with suppress(ProcessLookupError):
            process.kill()
        raise
    finally:
        _, problem = await process.communicate()
    if process.returncode == -signal.SIGALRM:
        raise PayloadDamaged(f"it took more than {delta_codec.TIMEOUT_S} s")
    if process.returncode:
        last_line = problem.decode(errors="replace").strip().rpartition("\n")[2]
        raise PayloadDamaged(last_line or f"exit code {process.returncode}")


class Rebuilder:
    """Applies the deltas of one process, one at a time."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._failed: deque[str] = deque(maxlen=MAX_FAILED)

    async def fetch(
        self,
        digest: str,
        offset: int,
        *,
        find: Callable[[str], Awaitable[Delta | None]],
        bring: Callable[[Delta], Awaitable[tuple[Path, Path]]],
        whole: Source,
    ) -> Pieces:
        """Yields a payload from an offset on: from a delta if that is less to fetch, otherwise from `whole`.

        `bring` fetches a delta, and returns the files of its base and of itself. Raises `PayloadError` and `OSError`.
        A link that is down is no reason for the whole payload: the next call continues the delta.
        """
        delta = None if digest in self._failed else await find(digest)
        if delta is not None and delta.size_bytes < delta.payload_size_bytes - offset:
            size_bytes, position = delta.payload_size_bytes, 0
            try:
                files = await bring(delta)
                output = run_codec("apply", *files, digest, size_bytes)
                async with self._lock, aclosing(output):
                    async for data in output:
                        position += len(data)
                        if position > offset:
                            yield Piece(offset, data[offset - position :], size_bytes)
                            offset = position
            except PayloadUnavailable:
                raise
            except (PayloadError, OSError) as error:
                self._failed.append(digest)
                fields = {"digest": digest, "base": delta.base_digest, "error": str(error)}
                _log.warning("delta unusable; fetching the whole payload", extra=fields)
            else:
                return
        async with aclosing(whole(digest, offset)) as pieces:
            async for piece in pieces:
                yield piece
