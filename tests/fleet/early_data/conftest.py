"""Tests of data from commit 7f25fd7f8, which precedes release 0.1.0, but had the same version number."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fleet.early_data.early_fleet import EarlyFleet
from tests.fleet.fleet import Fleet
from tests.fleet.runtime import simulated_hosts


@pytest.fixture
def early(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[EarlyFleet]:
    with simulated_hosts(monkeypatch) as clock, Fleet(tmp_path, clock) as fleet:
        yield EarlyFleet(fleet, monkeypatch)
