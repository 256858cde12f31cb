"""Detects that a SQLite log has lost its latest commits.

After a crash, SQLite silently discards its write-ahead log from the first damaged frame onwards, and the result looks
like a valid, shorter log. The last seen head can be a second old, so the head is also copied to a file after every
append. That file is never synced: it is exact after a process crash, and a lower bound after a power failure.
"""

import os
from contextlib import suppress
from pathlib import Path

from controller.eventlog.encoding import add_checksum, verify_checksum
from controller.eventlog.errors import LogCorrupt


class AcknowledgedHead:
    """The offset after a log's last acknowledged commit. All methods block, and ignore I/O errors."""

    def __init__(self, log_path: Path) -> None:
        self._path = log_path.with_name(log_path.name + "-head")
        self._descriptor: int | None = None

    def load(self, log_identity: str) -> int:
        """Return the stored offset, or 0 if the file is missing, damaged or belongs to another log file."""
        try:
            return int.from_bytes(verify_checksum(log_identity, self._path.read_bytes()), "big")
        except OSError, LogCorrupt:
            return 0

    def store(self, log_identity: str, next_offset: int) -> None:
        """Overwrite the offset. The commits before it must already be durable."""
        with suppress(OSError):
            if self._descriptor is None:
                self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
            data = add_checksum(log_identity, next_offset.to_bytes(8, "big"))
            os.pwrite(self._descriptor, data, 0)

    def close(self) -> None:
        """Close the file."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None
