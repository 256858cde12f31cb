"""Common part of all hostile-input targets in this process."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tools.benchmarks.resident import resident_mib


class InProcess:
    """A target without state."""

    def state(self) -> object:
        """Returns nothing, because there is no state."""
        return None

    def resident_mib(self) -> int:
        """Returns the memory of this process."""
        return resident_mib()


def target_factory(target: Callable[[], Any]) -> Callable[[Path], Any]:
    """Creates a target that needs no directory, in the form that `hostile` expects."""

    @contextmanager
    def in_no_directory(_: Path) -> Iterator[Any]:
        yield target()

    return in_no_directory
