"""An asyncio event loop on simulated time, so that the simulation can run the product's own leader tasks."""

# ruff: noqa: SLF001 - asyncio leaves these names to the implementations of its loop

import asyncio
import heapq
import math
import random
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from tests.simulation.replica import Replica

#: A timer of up to this length is an event of the world, and counts as work in progress. Longer timers fire in `tick`,
#: because tasks that poll would keep the world from draining.
SHORT_TIMER_S = 0.5

#: How long a process takes to react to an event, in milliseconds.
REACTION_MS = (1, 30)


#: New values of attributes, by module or class and name.
type Replacements = Mapping[tuple[object, str], object]


class TermLoop(asyncio.AbstractEventLoop):
    """Runs the tasks of a replica's current leadership term. It stalls during a pause, and stops when the term ends.

    `get_replacements` returns further attributes to replace while the product's code runs.
    """

    def __init__(self, replica: Replica, get_replacements: Callable[[], Replacements]) -> None:
        self._replica, self._world, self._token = replica, replica.world, replica.token
        self._get_replacements = get_replacements
        self._own_replacements = {
            (time, "monotonic"): self.time,
            (time, "time_ns"): lambda: replica.controller.wall_ms() * 1_000_000,
            (random, "random"): self._world.rng.random,
        }
        self._ready = deque[asyncio.Handle]()
        #: Entries are the due time, a counter that breaks ties, and the timer.
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._timer_count = self._pending_run_count = 0
        self._is_woken = self._is_closed = False
        self._tasks: list[asyncio.Task[None]] = []
        self._errors: list[BaseException] = []

    @property
    def is_idle(self) -> bool:
        """Whether all tasks wait for an input, or for a long timer."""
        return not self._pending_run_count

    def start(self, run: Callable[..., Coroutine[Any, Any, None]], *arguments: object) -> None:
        """Starts a task that runs for the whole term. Its exception fails the simulation."""

        # The term can end before the loop first runs, and a coroutine that never starts causes a warning.
        def create_task() -> None:
            self._tasks.append(task := self.create_task(run(*arguments)))
            task.add_done_callback(asyncio.Task.result)

        self.call_soon(create_task)

    def fail(self, error: BaseException) -> None:
        """Fails the simulation with an exception that the product has caught."""
        self._errors.append(error)

    def tick(self) -> None:
        """Wakes the loop if a timer is due."""
        if self.find_next_timer_s() <= self.time():
            self._wake()

    def find_next_timer_s(self) -> float:
        """Returns when the next timer is due, by the loop's clock, or infinity."""
        while self._timers and self._timers[0][2].cancelled():
            heapq.heappop(self._timers)
        return self._timers[0][0] if self._timers else math.inf

    @contextmanager
    def running(self) -> Iterator[None]:
        """Makes the block see this loop, the controller's clocks, and the world's randomness."""
        replacements = {**self._own_replacements, **self._get_replacements()}
        originals = [(owner, name, getattr(owner, name)) for owner, name in replacements]
        outer_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        for (owner, name), replacement in replacements.items():
            setattr(owner, name, replacement)
        try:
            yield
        finally:
            asyncio._set_running_loop(outer_loop)
            for owner, name, original in originals:
                setattr(owner, name, original)

    def _wake(self) -> None:
        if not self._is_woken:
            self._is_woken = True
            self._run_after(self._world.between(*REACTION_MS))

    def _run_after(self, delay_ms: int) -> None:
        self._pending_run_count += 1
        self._replica.later(delay_ms, self._run)

    def _run(self) -> None:
        self._pending_run_count -= 1
        if self._is_closed or not (self._replica.is_leader and self._replica.token == self._token):
            return
        self._is_woken = True
        while self.find_next_timer_s() <= self.time():
            self._ready.append(heapq.heappop(self._timers)[2])
        with self.running():
            while self._ready:
                if not (handle := self._ready.popleft()).cancelled():
                    handle._run()
        self._is_woken = False
        if self._errors:
            raise self._errors[0]

    # The interface of `AbstractEventLoop`, as far as tasks, futures and timeouts use it.

    def time(self) -> float:
        return (self._world.now_ms + self._world.idle_ms) / 1000

    def close(self) -> None:
        self._is_closed = True

    def call_soon(self, callback: Callable[..., object], *arguments: Any, context: Any = None) -> asyncio.Handle:
        self._ready.append(handle := asyncio.Handle(callback, arguments, self, context))
        self._wake()
        return handle

    def call_later(
        self, delay: float, callback: Callable[..., object], *arguments: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *arguments, context=context)

    def call_at(
        self, when: float, callback: Callable[..., object], *arguments: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        self._timer_count += 1
        handle = asyncio.TimerHandle(when, callback, arguments, self, context)
        heapq.heappush(self._timers, (when, self._timer_count, handle))
        if (delay_ms := round((when - self.time()) * 1000)) <= SHORT_TIMER_S * 1000:
            self._run_after(max(0, delay_ms) + 1)
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        return asyncio.Task(coro, loop=self, **options)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        # A task that is destroyed after its term has no exception.
        if (error := context.get("exception")) is not None:
            self.fail(error)

    def get_debug(self) -> bool:
        return False

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Does nothing, because `find_next_timer_s` drops cancelled timers."""
