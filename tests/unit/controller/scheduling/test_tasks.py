import asyncio
import io
import weakref
from unittest.mock import Mock

import pytest

from controller.scheduling.tasks import CANCEL_AGAIN_S, cancel_and_wait, open_in_thread, run_uninterrupted
from tests.support.clock import Clock


async def test_tasks_are_cancelled_and_awaited() -> None:
    cleaned = []

    async def work(number: int) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            cleaned.append(number)

    tasks = [asyncio.create_task(work(n)) for n in range(3)]
    await asyncio.sleep(0)
    await cancel_and_wait(*tasks)
    assert sorted(cleaned) == [0, 1, 2]
    assert all(task.cancelled() for task in tasks)


async def test_task_that_swallows_cancellation_is_cancelled_again() -> None:
    notifications: list[None] = []

    async def deaf_once() -> None:
        while True:
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                notifications.append(None)
                if len(notifications) > 1:
                    raise

    task = asyncio.create_task(deaf_once())
    await asyncio.sleep(0)
    async with asyncio.timeout(100 * CANCEL_AGAIN_S):
        await cancel_and_wait(task)
    assert len(notifications) == 2
    assert task.cancelled()


async def test_task_exceptions_are_retrieved_and_not_reraised() -> None:
    async def failing() -> None:
        raise ValueError("before or at the end")

    done = asyncio.create_task(failing())
    await asyncio.wait({done})
    await cancel_and_wait(done, asyncio.create_task(failing()))
    await cancel_and_wait()
    assert isinstance(done.exception(), ValueError)


async def test_shielded_work_finishes_despite_repeated_cancellation() -> None:
    done = []

    async def write() -> None:
        await Clock.running().advance(seconds=3 * CANCEL_AGAIN_S)
        done.append(1)

    async def live() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await run_uninterrupted(write())

    task = asyncio.create_task(live())
    await asyncio.sleep(0)
    await cancel_and_wait(task)
    assert done == [1]
    assert task.cancelled()


async def test_exception_from_shielded_work_propagates() -> None:
    async def fail() -> None:
        raise OSError("full")

    with pytest.raises(OSError, match="full"):
        await run_uninterrupted(fail())


async def test_finished_task_retains_no_references() -> None:
    async def work(held: asyncio.Event) -> None:
        await held.wait()

    event = asyncio.Event()
    task, is_held = asyncio.create_task(work(event)), weakref.ref(event)
    del event
    await asyncio.sleep(0)
    await cancel_and_wait(task)
    assert is_held() is None


async def test_a_file_is_closed_if_its_opening_is_cancelled_repeatedly() -> None:
    file = io.BytesIO()
    opening = asyncio.create_task(open_in_thread(Mock(open=lambda _: file), "rb"))
    for _ in range(3):
        await asyncio.sleep(0)
        opening.cancel()
    await Clock.running().idle()
    assert opening.cancelled()
    assert file.closed
