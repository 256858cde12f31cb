"""Tests when the pacer starts batches."""

import asyncio

from controller.scheduling.pacer import Pacer
from tests.support.clock import Clock


async def add_waiter(pacer: Pacer, clock: Clock, **limit: float) -> asyncio.Event:
    pacer.add(wake := asyncio.Event(), **limit)
    await clock.idle()
    return wake


async def test_burst_starts_immediately_and_later_items_are_batched(clock: Clock) -> None:
    pacer = Pacer(interval_s=1, burst=2, batch_size=10)
    wakes = [await add_waiter(pacer, clock) for _ in range(4)]
    await clock.advance(seconds=0.9)
    assert [wake.is_set() for wake in wakes] == [True, True, False, False]
    await clock.advance(seconds=0.11)
    assert all(wake.is_set() for wake in wakes)
    await clock.advance(seconds=1)
    assert (await add_waiter(pacer, clock)).is_set()


async def test_a_full_batch_never_waits(clock: Clock) -> None:
    pacer = Pacer(interval_s=1, burst=1, batch_size=3)
    wakes = [await add_waiter(pacer, clock) for _ in range(1 + 3 + 3 + 2)]
    assert [wake.is_set() for wake in wakes] == [True] * 7 + [False] * 2


async def test_urgent_item_flushes_its_batch(clock: Clock) -> None:
    pacer = Pacer(interval_s=1, burst=1, batch_size=10)
    await add_waiter(pacer, clock)
    wakes = [await add_waiter(pacer, clock, max_delay_s=delay_s) for delay_s in (5, 0.1, 5)]
    assert not any(wake.is_set() for wake in wakes)
    await clock.advance(seconds=0.11)
    assert all(wake.is_set() for wake in wakes)
