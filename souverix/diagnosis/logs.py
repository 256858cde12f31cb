"""Reads the end of a log."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

#: The end of a log that is read.
MAX_LOG_BYTES = 1024 * 1024

_READ_JOURNAL = """
timeout 60 journalctl --unit "$1" --lines 20000 --no-pager --output short-iso 2>&1 | tail -c "$2"
"""


def end_of_log(source: str) -> bytes:
    """Returns the end of a file, or of the journal of a systemd unit. A path has a "/".

    If the log cannot be read, it returns the reason.
    """
    if "/" not in source:
        command = ("sh", "-c", _READ_JOURNAL, "sh", source, str(MAX_LOG_BYTES))
        return subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout
    try:
        with Path(source).open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - MAX_LOG_BYTES))
            return file.read(MAX_LOG_BYTES)
    except OSError as error:
        return f"{source} cannot be read: {error.strerror}\n".encode()
