"""A sliced scan reaches every item, whatever happens while it runs."""

import asyncio

import pytest

from controller.scheduling.sliced_scan import SLICE_SIZE, SlicedScan


async def test_adding_the_items_again_does_not_starve_the_last_ones() -> None:
    visited: list[int] = []
    scan, items = SlicedScan(visited.append), range(3 * SLICE_SIZE)
    for _ in range(2):
        scan.add(items)
        await asyncio.sleep(0)
    assert visited == list(items)


async def test_a_failed_visit_does_not_stop_the_scan() -> None:
    unvisited = {1, 2}
    with pytest.raises(KeyError):
        SlicedScan(unvisited.remove).add([0, 1, 2])
    await asyncio.sleep(0)
    assert not unvisited
