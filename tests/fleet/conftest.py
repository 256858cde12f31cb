"""Fleet tests run real controllers, agents and command lines in one process, on the virtual clock."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fleet.fleet import Fleet
from tests.fleet.runtime import simulated_hosts


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Fleet]:
    """A new federation whose root controller, `global`, is running."""
    with simulated_hosts(monkeypatch) as clock, Fleet(tmp_path, clock) as fleet:
        fleet.init()
        yield fleet
