"""Runs a module with a skewed wall clock: `python -m tests.process.skewed_clock FILE MODULE [ARGUMENT]...`.

FILE holds the skew in seconds, and may change. The monotonic clock is unaffected, as when a machine's date is set.
"""

import runpy
import sys
import time
from datetime import UTC, datetime, tzinfo
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

_true_ns = time.time_ns


def bend(ahead_s: Path) -> None:
    """Skews the wall clock for all modules that are imported afterwards."""

    def time_ns() -> int:
        return _true_ns() + int(ahead_s.read_text()) * 1_000_000_000

    class Bent(datetime):
        @classmethod
        def now(cls, tz: tzinfo | None = None) -> Any:
            return datetime.fromtimestamp(time_ns() / 1e9, UTC).astimezone(tz)

    execute = SourceFileLoader.exec_module

    def exec_module(loader: SourceFileLoader, module: ModuleType) -> None:
        execute(loader, module)
        # The original type must remain, because native extensions need it.
        if vars(module).get("datetime") is datetime:
            vars(module)["datetime"] = Bent

    time.time_ns = time_ns
    time.time = lambda: time_ns() / 1e9
    SourceFileLoader.exec_module = exec_module


if __name__ == "__main__":
    bend(Path(sys.argv[1]))
    del sys.argv[:2]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
