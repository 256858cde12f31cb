"""Common part of all hostile-input targets in this process."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tools.benchmarks.resident import resident_mib


class InProcess:
    """A stateless target."""

    def state(self) -> object:
        """Returns nothing, because there is no state."""
        return None

    def resident_mib(self) -> int:
        """Returns the resident memory of this process."""
        return resident_mib()


def target_factory(target: Callable[[], Any]) -> Callable[[Path], Any]:
    """Creates a target that needs no directory, in the form that `attack` expects."""

    @contextmanager
    def in_no_directory(_: Path) -> Iterator[Any]:
        yield target()

    return in_no_directory
