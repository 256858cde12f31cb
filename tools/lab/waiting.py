"""Polling with a deadline: `eventually` retries assertions; `wait_until` and `until` wait for a condition."""

import asyncio
import inspect
import time
from collections.abc import Callable, Iterator
from typing import Any

#: The default timeout in seconds. It is generous because test machines are slow.
DEADLINE_S = 60.0

#: Polling backs off during a long wait, because each poll takes CPU time from other tests.
SHORTEST_PAUSE_S, LONGEST_PAUSE_S = 0.005, 0.2

#: An expensive poll is followed by a pause of three times its duration, up to this many seconds.
COSTLY_PAUSE_S = 0.5


async def until(condition: Callable[[], Any], what: str = "the condition", timeout_s: float = DEADLINE_S) -> Any:
    """Returns the first true result of `condition`, which may be a coroutine function.

    Raises `AssertionError` if there is none within `timeout_s` of real time. `what` describes the expectation.
    """
    pauses_s = _pauses_s(what, timeout_s)
    while True:
        result = condition()
        if inspect.iscoroutine(result):
            result = await result
        if result:
            return result
        await asyncio.sleep(next(pauses_s))


def wait_until[T](condition: Callable[[], T], what: str, timeout_s: float = DEADLINE_S) -> T:
    """The blocking version of `until`."""
    pauses_s = _pauses_s(what, timeout_s)
    while not (result := condition()):
        time.sleep(next(pauses_s))
    return result


def eventually[T](check: Callable[[], T], timeout_s: float = DEADLINE_S) -> T:
    """Calls `check` until it raises no `AssertionError`, and returns its result.

    Put everything that must hold into `check`, instead of waiting for one fact and then asserting another. Used as a
    decorator, this runs the function immediately:

        @eventually
        def _() -> None:
            assert versions() == {"3.0"}
            assert outages()

    Raises the last `AssertionError` after `timeout_s`, and any other error at once.
    """
    pauses_s = _pauses_s("the assertion", timeout_s)
    while True:
        try:
            return check()
        except AssertionError as failure:
            try:
                time.sleep(next(pauses_s))
            except AssertionError as timeout:
                failure.add_note(str(timeout))
                raise failure from None


def _pauses_s(what: str, timeout_s: float) -> Iterator[float]:
    begin_s = time.monotonic()
    asked_s = begin_s
    while (now_s := time.monotonic()) - begin_s <= timeout_s:
        by_age_s = min(SHORTEST_PAUSE_S + (now_s - begin_s) / 10, LONGEST_PAUSE_S)
        pause_s = max(by_age_s, min(COSTLY_PAUSE_S, 3 * (now_s - asked_s)))
        asked_s = now_s + pause_s
        yield pause_s
    raise AssertionError(f"not within {timeout_s:g} s: {what}")
