"""Store fixtures: the database file, the log, and short intervals."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import controller.readmodel.store.store as under_test
from tests.unit.controller.readmodel.store.stored_state import MemoryLog, StoredState


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(under_test, "WRITE_INTERVAL_S", 0.05)


@pytest.fixture
def log() -> MemoryLog:
    return MemoryLog()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "store.sqlite"


@pytest.fixture
async def opened(path: Path, log: MemoryLog) -> AsyncIterator[StoredState]:
    one = StoredState(path, log)
    await one.open()
    yield one
    await one.store.close()
