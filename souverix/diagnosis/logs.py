"""Reads the tail of a log."""

import os
import subprocess
from pathlib import Path

#: Maximum number of bytes to read from the end of a log.
MAX_LOG_BYTES = 1024 * 1024

_READ_JOURNAL = """
timeout 60 journalctl --unit "$1" --lines 20000 --no-pager --output short-iso 2>&1 | tail -c "$2"
"""


def read_log_tail(source: str) -> bytes:
    """Returns the tail of a log, or an error message if the log cannot be read.

    `source` is a file path if it contains "/", and otherwise a systemd unit.
    """
    if "/" not in source:
        command = ("sh", "-c", _READ_JOURNAL, "sh", source, str(MAX_LOG_BYTES))
        return subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout
    try:
        with Path(source).open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - MAX_LOG_BYTES))
            return file.read(MAX_LOG_BYTES)
    except OSError as error:
        return f"failed to read {source}: {error.strerror}\n".encode()
