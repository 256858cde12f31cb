"""Reconstructs a payload from a delta and a local base, falling back to a full download on failure."""

import asyncio
import logging
import signal
import sys
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from pathlib import Path

from souverix.agent.v1.delta_pb2 import Delta
from souverix.payloads import delta_codec
from souverix.payloads.download import Source
from souverix.payloads.errors import PayloadCorrupt, PayloadError, PayloadUnavailable
from souverix.payloads.files import CHUNK_BYTES, PayloadChunk, PayloadChunks
from souverix.trust.digests import is_digest

#: Maximum number of candidate bases that a receiver offers.
MAX_BASES = 16

#: Number of payloads whose delta failure is remembered, so that the delta is not retried.
MAX_FAILED = 64

#: The magic number in a tar header (POSIX.1, "ustar Interchange Format"), also present in the GNU format.
_MAGIC_OFFSET, _MAGIC = 257, b"ustar"

_log = logging.getLogger(__name__)


def find_delta_bases(paths: Iterable[Path]) -> dict[str, Path]:
    """Returns the newest `MAX_BASES` uncompressed tar payloads that are small enough for deltas, by digest. Blocks."""
    archives = []
    for path in paths:
        with suppress(OSError):  # The file was removed concurrently.
            file_stat = path.stat()
            if is_digest(f"sha256:{path.name}") and file_stat.st_size <= delta_codec.MAX_BYTES:
                with path.open("rb") as file:
                    if file.read(_MAGIC_OFFSET + len(_MAGIC))[_MAGIC_OFFSET:] == _MAGIC:
                        archives.append((file_stat.st_mtime_ns, path))
    return {f"sha256:{path.name}": path for _, path in sorted(archives, reverse=True)[:MAX_BASES]}


async def run_codec(*arguments: object) -> AsyncGenerator[bytes]:
    """Yields the output of `souverix.payloads.delta_codec`. Raises `PayloadCorrupt` if it fails, and `OSError`."""
    command = (sys.executable, "-P", "-m", delta_codec.__name__, *map(str, arguments))
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.DEVNULL, stdout=pipe, stderr=pipe, limit=CHUNK_BYTES
    )
    try:
        while process.stdout and (data := await process.stdout.read(CHUNK_BYTES)):
            yield data
    except BaseException:
        with suppress(ProcessLookupError):
            process.kill()
        raise
    finally:
        _, stderr = await process.communicate()
    if process.returncode == -signal.SIGALRM:
        raise PayloadCorrupt(f"delta processing timed out after {delta_codec.TIMEOUT_S} s")
    if process.returncode:
        last_line = stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise PayloadCorrupt(last_line or f"exit code {process.returncode}")


class Rebuilder:
    """Applies deltas one at a time, to limit memory use."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._failed_digests: deque[str] = deque(maxlen=MAX_FAILED)

    async def fetch(
        self,
        digest: str,
        offset: int,
        *,
        find: Callable[[str], Awaitable[Delta | None]],
        download_delta: Callable[[Delta], Awaitable[tuple[Path, Path]]],
        full_source: Source,
    ) -> PayloadChunks:
        """Yields a payload's chunks, using a delta if that is smaller than the rest of the payload.

        A network failure does not trigger a full download, because the next call can resume the delta.

        Args:
            digest: The payload digest.
            offset: The first byte to yield.
            find: Looks up a delta for a payload digest.
            download_delta: Downloads a delta, and returns the paths of the base and the delta.
            full_source: The fallback source for the full payload.

        Raises:
            PayloadError: If the download fails.
            OSError: If disk access fails.
        """
        delta = None if digest in self._failed_digests else await find(digest)
        if delta is not None and delta.size_bytes < delta.payload_size_bytes - offset:
            size_bytes, position = delta.payload_size_bytes, 0
            try:
                files = await download_delta(delta)
                output = run_codec("apply", *files, digest, size_bytes)
                async with self._lock, aclosing(output):
                    async for data in output:
                        position += len(data)
                        if position > offset:
                            yield PayloadChunk(offset, data[offset - position :], size_bytes)
                            offset = position
            except PayloadUnavailable:
                raise
            except (PayloadError, OSError) as error:
                self._failed_digests.append(digest)
                log_fields = {"digest": digest, "base": delta.base_digest, "error": str(error)}
                _log.warning("failed to use delta; downloading the full payload", extra=log_fields)
            else:
                return
        async with aclosing(full_source(digest, offset)) as chunks:
            async for chunk in chunks:
                yield chunk
