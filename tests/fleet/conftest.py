"""Fleet tests run real controllers, agents and command lines in one process, on the virtual clock."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fleet.fleet import Fleet
from tests.fleet.runtime import simulated_hosts
from tests.fleet.scripts import SimulatedScripts
from tests.fleet.sites import Sites


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Fleet]:
    """A new federation whose root controller, `global`, is running."""
    with simulated_hosts(monkeypatch) as clock, Fleet(tmp_path, clock) as fleet:
        fleet.init()
        yield fleet


@pytest.fixture
def sites(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Sites:
    """Adds nodes with a simulated SIP daemon to the fleet."""
    return Sites(fleet, monkeypatch)


@pytest.fixture
def scripts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SimulatedScripts:
    """Gives the fleet's nodes scripts that run on the virtual clock."""
    return SimulatedScripts(tmp_path / "scripts", monkeypatch)
