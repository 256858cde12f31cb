"""Runs the controller's essential tasks, and cancels tasks reliably."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from pathlib import Path
from typing import Any, BinaryIO, Literal, NoReturn

from souverix.tasks import coroutine_name

#: Seconds before a task is cancelled again. A cancellation can be lost if what the task waits for completes at the same
#: moment (`asyncio.wait_for` before Python 3.12), so one `cancel()` is not enough.
CANCEL_AGAIN_S = 0.2


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancels tasks and waits until all have ended. Ignores what they raise."""
    left = {task for task in tasks if not task.done()}
    while left:
        for task in left:
            task.cancel()
        _, left = await asyncio.wait(left, timeout=CANCEL_AGAIN_S)
    for task in tasks:
        # This also takes a cancellation out of its task. Its traceback would keep all that the task held, such as a
        # call of gRPC with its socket, until the garbage collector runs.
        with contextlib.suppress(asyncio.CancelledError):
            task.exception()


async def run_uninterrupted(work: Coroutine[Any, Any, None]) -> None:
    """Waits for short work that must not be interrupted, even if the caller is cancelled. Raises its errors."""
    task = asyncio.create_task(work)
    while not task.done():
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.shield(task)
    task.result()


async def run_until_failure(*loops: Coroutine[Any, Any, None]) -> NoReturn:
    """Runs coroutines that must never end. When one does, stops the others and raises its error, or `RuntimeError`.

    Unlike `asyncio.TaskGroup`, this does not wrap the error, and it repeats a cancellation that was lost.
    """
    tasks = [asyncio.create_task(loop, name=coroutine_name(loop)) for loop in loops]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        ended = next(task for task in tasks if task.done())
        if (error := failure_of(ended)) is not None:
            raise error
        raise RuntimeError(f"{ended.get_name()} exited unexpectedly")
    finally:
        await run_uninterrupted(cancel_and_wait(*tasks))


def failure_of(task: asyncio.Task[Any]) -> BaseException | None:
    """Returns the error of a finished task, or None if the task returned or was cancelled on purpose.

    A task also ends as cancelled if something that it awaits is cancelled, such as a call on a closed gRPC channel.
    That is a failure.
    """
    try:
        return task.exception()
    except asyncio.CancelledError as cancellation:
        if task.cancelling():
            return None
        error = RuntimeError(f"{task.get_name()} was cancelled unexpectedly")
        error.__cause__ = cancellation
        return error


async def open_in_thread(path: Path, mode: Literal["rb", "wb"]) -> BinaryIO:
    """Opens a file without blocking the event loop, and closes it if the caller is cancelled. Raises `OSError`."""
    opening = asyncio.get_running_loop().run_in_executor(None, lambda: path.open(mode))
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        opening.add_done_callback(_close_unclaimed)
        raise


def _close_unclaimed(opening: asyncio.Future[Any]) -> None:
    if opening.exception() is None:
        opening.result().close()
