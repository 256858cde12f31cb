"""Waits for a condition, with a deadline: `until` in a coroutine, `wait_until` elsewhere."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

T = TypeVar("T")

#: Longest wait in seconds. It is long, because test machines are slow. A wait ends as soon as its condition holds.
DEADLINE_S = 60.0

#: A long wait asks less often, because each question takes processor time from all other tests.
SHORTEST_PAUSE_S, LONGEST_PAUSE_S = 0.005, 0.2


async def until(
    condition: Callable[[], Any], what: str = "the condition", timeout_s: float = DEADLINE_S
) -> Any:
    """Returns the first true result of `condition`, which may be a coroutine function.

    Raises `AssertionError` with `what` was expected, if there is none within `timeout_s` of real time.
    """
    pauses_s = _pauses_s(what, timeout_s)
    while True:
        result = condition()
        if inspect.iscoroutine(result):
            result = await result
        if result:
            return result
        await asyncio.sleep(next(pauses_s))


def wait_until(condition: Callable[[], T], what: str, timeout_s: float = DEADLINE_S) -> T:
    """Does the same as `until`, and blocks."""
    pauses_s = _pauses_s(what, timeout_s)
    while not (result := condition()):
        time.sleep(next(pauses_s))
    return result


def _pauses_s(what: str, timeout_s: float) -> Iterator[float]:
    begin_s = time.monotonic()
    while (waited_s := time.monotonic() - begin_s) <= timeout_s:
        yield min(SHORTEST_PAUSE_S + waited_s / 10, LONGEST_PAUSE_S)
    raise AssertionError(f"not within {timeout_s:g} s: {what}")
