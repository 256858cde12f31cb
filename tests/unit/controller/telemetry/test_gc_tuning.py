"""Tests garbage collector tuning under commit load."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator

import pytest

from controller.telemetry import gc_tuning


@pytest.fixture(autouse=True)
def _thresholds() -> Iterator[None]:
    before = gc.get_threshold()
    gc_tuning.set_normal_thresholds()
    yield
    gc.set_threshold(*before)


async def test_collections_are_less_frequent_during_consecutive_large_commits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    looks = gc_tuning.GcTuner()
    looks.record_commit(gc_tuning.BULK_COMMIT_BYTES - 1)
    assert gc.get_threshold() == gc_tuning.NORMAL_THRESHOLDS
    for lasts_s in (60, 60, 0.01):
        monkeypatch.setattr(gc_tuning, "BULK_DURATION_S", lasts_s)
        looks.record_commit(gc_tuning.BULK_COMMIT_BYTES)
        assert gc.get_threshold() == gc_tuning.BULK_THRESHOLDS
    async with asyncio.timeout(60):
        while gc.get_threshold() != gc_tuning.NORMAL_THRESHOLDS:  # noqa: ASYNC110 nothing tells of it
            await asyncio.sleep(0.01)
