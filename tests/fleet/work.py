"""Measures a controller's work in executed lines of Python, which does not depend on the speed of the machine."""

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any

import controller
import federation
from tests.fleet.runtime import Host
from tests.support.fakes.memory_channel import current_machine

PACKAGES = tuple(str(Path(package.__path__[0])) for package in (controller, federation))


@contextmanager
def count_lines(host: Host) -> Iterator[Counter[str]]:
    """Counts the lines that a controller executes in each function until the block ends."""
    lines: Counter[str] = Counter()

    def count_line(frame: FrameType, event: str, _: object) -> Any:
        lines[frame.f_code.co_qualname] += event == "line"
        return count_line

    def trace_call(frame: FrameType, *_: object) -> Any:
        is_host = current_machine.get() is host
        return count_line if is_host and frame.f_code.co_filename.startswith(PACKAGES) else None

    previous_tracer = sys.gettrace()
    sys.settrace(trace_call)
    try:
        yield lines
    finally:
        sys.settrace(previous_tracer)
    assert lines
