"""Tests that a burst of tasks is spread over iterations of the event loop."""

import asyncio

from controller.scheduling.turns import Turns


async def test_burst_proceeds_in_order_and_in_slices_despite_a_cancellation() -> None:
    turns = Turns(per_iteration=4)
    finished: list[int] = []

    async def work(number: int) -> None:
        await turns.wait()
        finished.append(number)

    tasks = [asyncio.create_task(work(number)) for number in range(30)]
    for _ in tasks:
        previous_count = len(finished)
        await asyncio.sleep(0)
        tasks[-2].cancel()
        assert len(finished) - previous_count <= 4

    assert finished == [*range(28), 29]
