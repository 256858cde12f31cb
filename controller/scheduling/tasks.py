"""Runs the controller's essential tasks, and cancels tasks reliably."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, BinaryIO, Literal, NoReturn

from souverix.tasks import coroutine_name

#: Interval at which cancellation is repeated. A task can absorb one cancellation, for example while it cleans up.
CANCEL_AGAIN_S = 0.2


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancels tasks and waits for all of them to finish, ignoring their exceptions."""
    pending_tasks = {task for task in tasks if not task.done()}
    while pending_tasks:
        for task in pending_tasks:
            task.cancel()
        _, pending_tasks = await asyncio.wait(pending_tasks, timeout=CANCEL_AGAIN_S)
    for task in tasks:
        # This also detaches the `CancelledError` from the task. Its traceback would otherwise keep the task's locals,
        # such as a gRPC call and its socket, alive until the next garbage collection.
        with contextlib.suppress(asyncio.CancelledError):
            task.exception()


async def run_uninterrupted(work: Coroutine[Any, Any, None]) -> None:
    """Runs a short coroutine to completion, even if the caller is cancelled, and propagates its exception."""
    task = asyncio.create_task(work)
    while not task.done():
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.shield(task)
    task.result()


async def run_until_failure(*loops: Coroutine[Any, Any, None]) -> NoReturn:
    """Runs coroutines that should never exit. If one exits, cancels the rest and raises its error or `RuntimeError`.

    Unlike `asyncio.TaskGroup`, this does not wrap the error, and it repeats lost cancellations.
    """
    tasks = [asyncio.create_task(loop, name=coroutine_name(loop)) for loop in loops]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finished_task = next(task for task in tasks if task.done())
        if (error := get_task_error(finished_task)) is not None:
            raise error
        raise RuntimeError(f"{finished_task.get_name()} exited unexpectedly")
    finally:
        await run_uninterrupted(cancel_and_wait(*tasks))


def get_task_error(task: asyncio.Task[Any]) -> BaseException | None:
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
    return await acquire_in_thread(lambda: path.open(mode))


async def acquire_in_thread[File: BinaryIO | None](open_file: Callable[[], File]) -> File:
    """Calls `open_file` in a thread. If the caller is cancelled, closes the file, which releases any lock on it."""
    open_future = asyncio.get_running_loop().run_in_executor(None, open_file)
    try:
        return await asyncio.shield(open_future)
    except asyncio.CancelledError:
        open_future.add_done_callback(_close_unclaimed)
        raise


def _close_unclaimed(open_future: asyncio.Future[Any]) -> None:
    if open_future.exception() is None and (file := open_future.result()) is not None:
        file.close()
