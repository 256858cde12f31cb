"""A clock that tests advance. The event loop and the clocks of the `time` module all follow it.

In an in-process test, the clock stands still while there is work, including in threads. When all tasks wait, it jumps
to the next timer. So waiting takes no real time, and a slow machine causes no timeouts. A thread can wait for time to
pass only inside `time.sleep`, `asyncio.run` or `Clock.run`.

In a test with sockets or processes, the clock cannot tell whether data is in flight. It runs in real time there, and
jumps only within `Clock.advance`.

`datetime.now` follows the clock too. File timestamps do not.
"""

import asyncio
import math
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, ClassVar

import pytest
import time_machine

#: An event loop that has not blocked for this many iterations is busy-polling. Each further one takes `TURN_NS`.
FREE_TURNS, TURN_NS = 1_000, 100_000

#: Where the virtual monotonic clock starts. With a fixed value, timers round alike and fire in one order in every run.
UPTIME_NS = 100_000 * 10**9

#: Real time after which a running thread no longer holds back the results of others. It may be waiting for them.
THREAD_PATIENCE_S = 1.0

_real_ns = time.monotonic_ns


@contextmanager
def virtual_clock(loop: asyncio.AbstractEventLoop, *, runs_in_real_time: bool = False) -> Iterator[Clock]:
    """Puts an event loop and the whole process on a virtual clock for the duration of the block."""
    with time_machine.travel(time.time()) as traveller, pytest.MonkeyPatch.context() as patch:
        clock = Clock(loop, patch, runs_in_real_time=runs_in_real_time)
        # time-machine reaches what monkeypatching cannot, such as `datetime.now`.
        patch.setattr(traveller, "time_ns", lambda: time.time_ns())
        patch.setattr(Clock, "installed", clock)
        try:
            yield clock
        finally:
            clock.release_threads()


class Clock:
    """Controls time for an event loop and the whole process. Use `virtual_clock` to create one."""

    installed: ClassVar[Clock | None] = None

    def __init__(self, loop: Any, patch: pytest.MonkeyPatch, *, runs_in_real_time: bool) -> None:
        self._loop = loop
        self._runs_in_real_time = runs_in_real_time
        self._began_ns = _real_ns()
        self._skipped_ns = self._wall_ahead_ns = self._turns = 0
        self._advances_until_s = 0.0 if runs_in_real_time else math.inf
        #: Work in threads, oldest first, each with the future that its caller awaits.
        self._in_threads: dict[asyncio.Future[Any], asyncio.Future[Any]] = {}
        self._waiting_threads = 0
        self._blocked_threads: set[asyncio.Future[Any]] = set()
        self._idle_waiters: list[asyncio.Future[None]] = []
        selector = loop._selector  # noqa: SLF001 asyncio has no hook for a loop that waits
        self._select = selector.select
        self._watched_files = selector.get_map()
        self._write_to_self = loop._write_to_self  # noqa: SLF001
        patch.setattr(loop, "_write_to_self", self._wake_up_loop)
        self._run_in_executor = self._loop.run_in_executor
        patch.setattr(selector, "select", self._wait_for_events)
        patch.setattr(self._loop, "run_in_executor", self._run_in_thread)
        # A loop that closes waits for its threads with a timeout, to which the clock would jump.
        join_threads = loop.shutdown_default_executor
        patch.setattr(loop, "shutdown_default_executor", lambda _timeout_s=None: join_threads())
        wall_ns = self._from(time.time_ns())
        for name, read_ns in (
            ("time", lambda: wall_ns() + self._wall_ahead_ns),
            ("monotonic", self._from(time.monotonic_ns() if runs_in_real_time else UPTIME_NS)),
        ):
            patch.setattr(time, f"{name}_ns", read_ns)
            patch.setattr(time, name, lambda read_ns=read_ns: read_ns() / 1e9)
        boot_ns = self._from(time.clock_gettime_ns(time.CLOCK_BOOTTIME))
        clocks = {time.CLOCK_BOOTTIME: boot_ns}
        patch.setattr(time, "clock_gettime_ns", lambda clock: clocks[clock]())
        patch.setattr(time, "clock_gettime", lambda clock: clocks[clock]() / 1e9)
        if not runs_in_real_time:
            patch.setattr(time, "sleep", self._sleep)
            patch.setattr("souverix.client.client.BlockingCalls._sleep", self._sleep)
            # Looked up at each call, because `Fleet.meanwhile` wraps `run`.
            patch.setattr(asyncio, "run", lambda coroutine: Clock.running().run(coroutine))

    @staticmethod
    def running() -> Clock:
        """Returns the clock of the running event loop."""
        assert Clock.installed is not None, "this test does not run on the virtual clock"
        return Clock.installed

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine on the clock's loop for synchronous code, and lets time pass while that code waits.

        The caller is either a synchronous test or a thread that the loop has started with `asyncio.to_thread`.
        """

        async def on_behalf_of_thread() -> T:
            self._waiting_threads += 1
            try:
                return await coroutine
            finally:
                self._waiting_threads -= 1

        loop: asyncio.AbstractEventLoop = self._loop
        if threading.current_thread() is threading.main_thread():
            return loop.run_until_complete(coroutine)
        return asyncio.run_coroutine_threadsafe(on_behalf_of_thread(), loop).result()

    def set_wall_clock(self, *, ahead_s: float) -> None:
        """Sets the wall clock's skew, or removes it with 0. Monotonic clocks and timers are unaffected."""
        self._wall_ahead_ns = round(ahead_s * 1e9)

    def block(self, *, seconds: float) -> None:
        """Advances time without running the event loop, as a long computation would."""
        self._skipped_ns += round(seconds * 1e9)
        # After 194 days, a float cannot resolve a nanosecond, and the loop would spin on a timer that is exactly due.
        resolution_s = max(1e-9, math.ulp(time.monotonic()))
        self._loop._clock_resolution = resolution_s  # noqa: SLF001

    async def advance(self, *, seconds: float) -> None:
        """Advances time. Timers fire in order, and each timer's work finishes before the next timer fires."""
        self._advances_until_s = max(self._advances_until_s, time.monotonic() + seconds)
        await asyncio.sleep(seconds)
        await self.idle()

    async def idle(self) -> None:
        """Waits until all tasks are blocked on a timer or a socket, and all work in threads has finished."""
        self._idle_waiters.append(waiter := self._loop.create_future())
        await waiter

    def release_threads(self) -> None:
        """Stops holding back the results of running threads. Tasks that outlive the clock still wait for them."""
        for work in self._in_threads:
            work.add_done_callback(lambda _: self._deliver_thread_result())

    def _sleep(self, seconds: float) -> None:
        self.run(self.advance(seconds=seconds))

    def _from(self, first_ns: int) -> Callable[[], int]:
        """Returns a clock function that starts at `first_ns`."""
        if self._runs_in_real_time:
            return lambda: first_ns + self._skipped_ns + _real_ns() - self._began_ns
        # Starts on a whole millisecond, so that every run rounds its timestamps the same way.
        return lambda: first_ns + -first_ns % 1_000_000 + self._skipped_ns

    def _run_in_thread(self, *call: Any) -> asyncio.Future[Any]:
        work = self._run_in_executor(*call)
        result: asyncio.Future[Any] = work if self._runs_in_real_time else self._loop.create_future()
        result.add_done_callback(lambda _: work.cancel())
        self._in_threads[work] = result
        return result

    def _deliver_thread_result(self) -> bool:
        """Passes the oldest finished thread's result to its caller, and returns whether there was one.

        Results wait until the loop has nothing else to do, so a thread never wins a race against a task.
        """
        work = next((work for work in self._in_threads if work.done()), None)
        if work is None:
            return False
        result = self._in_threads.pop(work)
        if work.cancelled():
            result.cancel()
        elif (error := work.exception()) is not None and not result.done():
            result.set_exception(error)
        elif not result.done():
            result.set_result(work.result())
        return True

    def _wait_for_threads(self) -> Any:
        """Waits for events while a thread is still working, so that the order of results does not depend on speed."""
        running = {work for work in self._in_threads if not work.done()}
        self._blocked_threads &= running
        working_count = len(running) - self._waiting_threads - len(self._blocked_threads)
        if self._runs_in_real_time or working_count <= 0:
            return []
        if not (events := self._select(THREAD_PATIENCE_S)):
            self._blocked_threads = running
        return events

    def _wake_up_loop(self) -> None:
        """Skips the system call if the loop is the caller, as it is whenever an inline executor returns a result."""
        if asyncio._get_running_loop() is not self._loop:  # noqa: SLF001 the public function raises instead
            self._write_to_self()

    def _wait_for_events(self, timeout_s: float | None) -> Any:
        """Replaces the loop's `select`. `timeout_s` is the time until the next timer, or None if there is none."""
        if timeout_s == 0:
            self._turns += 1
            if self._turns > FREE_TURNS and not self._runs_in_real_time:
                self._skipped_ns += TURN_NS
                self._deliver_thread_result()
            # The loop always watches its own wake-up socket, which matters only once the loop has nothing to do.
            return self._select(0) if len(self._watched_files) > 1 else []
        self._turns = 0
        if events := self._select(0):
            return events
        if events := self._wait_for_threads():
            return events
        if self._deliver_thread_result():
            return []
        if len(self._in_threads) > self._waiting_threads:
            return self._select(timeout_s if self._runs_in_real_time else None)
        if self._idle_waiters:
            if not (waiter := self._idle_waiters.pop()).cancelled():
                waiter.set_result(None)
        elif timeout_s is not None and time.monotonic() < self._advances_until_s:
            self._skipped_ns += math.ceil(timeout_s * 1e9)
        else:
            return self._select(timeout_s)
        return []
