"""Tests garbage collector tuning under commit load."""

import asyncio
import gc
import sys
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from controller.scheduling.tasks import cancel_and_wait
from controller.telemetry import gc_tuning
from tests.support.clock import Clock


@pytest.fixture(autouse=True)
def _thresholds() -> Iterator[None]:
    before = gc.get_threshold()
    gc_tuning.set_normal_thresholds()
    yield
    gc.set_threshold(*before)


async def test_collections_are_less_frequent_during_consecutive_large_commits(monkeypatch: pytest.MonkeyPatch) -> None:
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


async def test_full_collection_runs_only_when_the_heap_has_doubled(
    clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    collect, count_blocks = Mock(return_value=0), Mock(return_value=1)
    monkeypatch.setattr(gc, "collect", collect)
    monkeypatch.setattr(sys, "getallocatedblocks", count_blocks)
    monkeypatch.setattr(gc_tuning, "HEAP_CHECK_INTERVAL_S", 1)
    task = asyncio.create_task(gc_tuning.collect_on_heap_growth())
    await clock.advance(seconds=0.5)
    for blocks, collections in ((100, 0), (199, 0), (200, 1), (399, 1), (400, 2)):
        count_blocks.return_value = blocks
        await clock.advance(seconds=1)
        assert collect.call_count == collections
    await cancel_and_wait(task)
