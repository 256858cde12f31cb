"""Temporary storage for bundle files on their way between a browser and the controller."""

import asyncio
import io
import os
import shutil
import tempfile
import threading
from collections.abc import AsyncIterator, Buffer, Callable
from contextlib import suppress
from dataclasses import dataclass
from operator import methodcaller
from typing import BinaryIO

from souverix.cli.bundles import CHUNK_BYTES
from souverix.client import ClientError
from souverix.formatting import format_size

#: Size limits for one spool. The CLI has no such limits.
MAX_SPOOL_BYTES = 64 * 1024**3
MAX_FILES = 1000

#: The disk space that all spools together leave free for other programs.
MIN_FREE_BYTES = 256 * 1024**2

#: The default directory. Unlike /tmp, it is stored on disk and not in memory.
DEFAULT_DIRECTORY = "/var/tmp"  # noqa: S108 the files have no names

_USE_THE_CLI = "use the command line for this bundle"


@dataclass(eq=False)
class SpooledFile:
    """The name of a file, and its position in a spool."""

    name: str
    offset: int
    size_bytes: int = 0


class _FileReader(io.RawIOBase):
    """Reads `size_bytes` from the storage's position, so that a short file does not continue with the next one."""

    def __init__(self, storage: BinaryIO, size_bytes: int) -> None:
        self._storage, self._remaining_bytes = storage, size_bytes

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer, /) -> int:
        view = memoryview(buffer)
        data = self._storage.read(min(len(view), self._remaining_bytes))
        view[: len(data)] = data
        self._remaining_bytes -= len(data)
        return len(data)


class Spool:
    """Append-only storage for a list of files.

    The files share one temporary file that has no name. Other users of the host therefore cannot open or replace it,
    and the kernel frees it even if the console crashes.

    All methods except `close` raise `ClientError` if a limit is exceeded, the disk fails, or the spool is closed.
    """

    def __init__(self) -> None:
        self.files: list[SpooledFile] = []
        self.size_bytes = 0
        self._directory = os.environ.get("TMPDIR") or DEFAULT_DIRECTORY
        self._storage: BinaryIO | None = None
        self._is_closed = False
        #: Serializes the threads that use `_storage`, including any whose caller was cancelled.
        self._lock = threading.Lock()

    def start_file(self, name: str) -> None:
        """Adds an empty file, to which `append` writes from now on. Raises `ClientError` if there are too many."""
        if len(self.files) >= MAX_FILES:
            raise ClientError(f"the console handles at most {MAX_FILES:,} files", _USE_THE_CLI)
        self.files.append(SpooledFile(name, self.size_bytes))

    async def check_space(self, size_bytes: int) -> None:
        """Checks that `size_bytes` more can be appended, so that a transfer fails early."""
        await self._run_at(0, lambda _: self._check_space(size_bytes))

    async def append(self, data: bytes) -> None:
        """Appends data to the last file."""

        def write(storage: BinaryIO) -> None:
            self._check_space(len(data))
            storage.write(data)
            storage.flush()

        await self._run_at(self.size_bytes, write)
        self.files[-1].size_bytes += len(data)
        self.size_bytes += len(data)

    async def parse[T](self, file: SpooledFile, read: Callable[[BinaryIO], T]) -> T:
        """Calls `read` in a thread to parse the beginning of a file."""
        return await self._run_at(
            file.offset, lambda storage: read(io.BufferedReader(_FileReader(storage, file.size_bytes)))
        )

    async def iter_chunks(self, file: SpooledFile) -> AsyncIterator[bytes]:
        """Yields the content of a file."""
        for start in range(0, file.size_bytes, CHUNK_BYTES):
            read_chunk = methodcaller("read", min(CHUNK_BYTES, file.size_bytes - start))
            yield await self._run_at(file.offset + start, read_chunk)

    def close(self) -> None:
        """Frees the disk space in the background, because that can take seconds."""

        def close_storage() -> None:
            with self._lock, suppress(OSError):  # After a failed write, closing fails to flush again.
                if self._storage is not None:
                    self._storage.close()

        self._is_closed = True
        asyncio.get_running_loop().run_in_executor(None, close_storage)

    def _check_space(self, size_bytes: int) -> None:
        if self.size_bytes + size_bytes > MAX_SPOOL_BYTES:
            raise ClientError(f"the console handles at most {format_size(MAX_SPOOL_BYTES)} at a time", _USE_THE_CLI)
        if shutil.disk_usage(self._directory).free - size_bytes < MIN_FREE_BYTES:
            raise ClientError(
                f"the console's host does not have enough free space in {self._directory}",
                f"free up space, or {_USE_THE_CLI}",
            )

    async def _run_at[T](self, offset: int, operation: Callable[[BinaryIO], T]) -> T:
        """Runs a blocking operation in a thread, with the storage positioned at `offset`."""

        def run() -> T:
            with self._lock:
                if self._is_closed:
                    raise ClientError("the files were discarded")
                if self._storage is None:
                    self._storage = tempfile.TemporaryFile(dir=self._directory)  # noqa: SIM115
                self._storage.seek(offset)
                return operation(self._storage)

        try:
            return await asyncio.to_thread(run)
        except OSError as error:
            raise ClientError(
                f"the console cannot store files in {self._directory} ({error.strerror})",
                "set TMPDIR for the console to a writable directory with enough free space",
            ) from error
