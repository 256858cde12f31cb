"""Common part of all hostile-input targets in this process."""

import ctypes
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tools.benchmarks.resident import resident_mib


class InProcess:
    """A stateless target."""

    def state(self) -> object:
        """Returns nothing, because there is no state."""
        return None

    def resident_mib(self) -> int:
        """Returns the resident memory of this process, without the free memory that glibc retains.

        That amount depends on the tests that ran earlier, and could both hide a leak and look like one.
        """
        with suppress(AttributeError):  # Other C libraries lack this function.
            ctypes.CDLL(None).malloc_trim(0)
        return resident_mib()


def target_factory(target: Callable[[], Any]) -> Callable[[Path], Any]:
    """Creates a target that needs no directory, in the form that `attack` expects."""

    @contextmanager
    def in_no_directory(_: Path) -> Iterator[Any]:
        yield target()

    return in_no_directory
