"""Guards against test leftovers: unclosed SQLite connections and large files in memory."""

import os
import sqlite3
import traceback
import warnings
from pathlib import Path
from typing import Any

#: Larger files, such as databases and payloads, do not stay in memory after a run. Logs stay, whatever their size.
MAX_KEPT_BYTES = 64 * 1024

#: The number of stack frames recorded per connection. Fewer would show only the helper that opened it.
NAMED_CALLS = 6


class OwnedConnection(sqlite3.Connection):
    """A connection that warns if only the garbage collector closes it.

    Python does so itself, but in whichever test runs then, and does not say who opened the connection.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._opened_by: traceback.StackSummary | None = None
        self._test = os.environ.get("PYTEST_CURRENT_TEST")
        super().__init__(*arguments, **options)
        calls = traceback.walk_stack(None)
        self._opened_by = traceback.StackSummary.extract(calls, limit=NAMED_CALLS, lookup_lines=False)

    def close(self) -> None:
        super().close()
        self._opened_by = None

    def __del__(self) -> None:
        if self._opened_by is not None:
            calls = ", ".join(f"{call.filename}:{call.lineno}" for call in self._opened_by)
            warnings.warn(f"unclosed database of {self._test}, opened by {calls}", ResourceWarning, stacklevel=1)


def delete_large_files(directory: Path) -> None:
    """Deletes all large files in a directory tree, except logs."""
    for file in directory.rglob("*"):
        if file.suffix != ".log" and file.is_file() and file.lstat().st_size > MAX_KEPT_BYTES:
            file.unlink()
