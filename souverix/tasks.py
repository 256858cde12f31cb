"""Starts and supervises tasks, so that no task fails unobserved.

asyncio reports a failed task only when the task is garbage collected, which may be never. See "How background work
runs" in `docs/develop/code.md` for what to use instead of `asyncio.create_task`.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Coroutine
from typing import Any

_log = logging.getLogger(__name__)

#: Bounds of the exponential backoff in `restart_on_failure`.
MIN_RESTART_DELAY_S = 0.5
MAX_RESTART_DELAY_S = 30.0

#: The event loop holds only weak references to its tasks.
_spawned: set[asyncio.Task[Any]] = set()


def spawn[T](coroutine: Coroutine[Any, Any, T], *, on_failure: Callable[[Exception], object] | None) -> asyncio.Task[T]:
    """Starts `coroutine` as a background task. If it fails, logs the error and passes it to `on_failure`.

    `on_failure` closes whatever depends on the task, such as a session that the peer then reopens. Pass None only if
    the end of the task already has that effect, or if the work is retried elsewhere.
    """

    def on_done(task: asyncio.Task[T]) -> None:
        _spawned.discard(task)
        # Retrieving a cancellation also releases its traceback, which can hold a gRPC call and its socket.
        with contextlib.suppress(asyncio.CancelledError):
            if isinstance(error := task.exception(), Exception):
                _log.error("background task failed", extra={"task": task.get_name()}, exc_info=error)
                if on_failure is not None:
                    on_failure(error)

    task = asyncio.create_task(coroutine, name=coroutine_name(coroutine))
    _spawned.add(task)
    task.add_done_callback(on_done)
    return task


async def restart_on_failure[T](create_coroutine: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Runs `start()` until it returns, and returns its result. Logs each failure, and retries with backoff."""
    delay_s = MIN_RESTART_DELAY_S
    while True:
        coroutine, started_s = create_coroutine(), time.monotonic()
        try:
            return await coroutine
        except Exception:  # noqa: BLE001 any failure is retried
            if time.monotonic() - started_s > MAX_RESTART_DELAY_S:
                delay_s = MIN_RESTART_DELAY_S
            _log.exception(
                "background task failed; restarting", extra={"task": coroutine_name(coroutine), "delay_s": delay_s}
            )
        await asyncio.sleep(delay_s)
        delay_s = min(2 * delay_s, MAX_RESTART_DELAY_S)


async def first_done[T](*coroutines: Coroutine[Any, Any, T]) -> T:
    """Runs coroutines until one finishes, then cancels the others. Returns or raises the first one's outcome."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task.done()).result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def coroutine_name(coroutine: Coroutine[Any, Any, Any]) -> str:
    """Returns the name of the function that `coroutine` runs, for log lines and errors."""
    return getattr(coroutine, "__qualname__", type(coroutine).__name__)


def is_on_event_loop() -> bool:
    """Returns whether the current thread is running an event loop, and therefore must not block."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
