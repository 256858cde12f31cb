"""Simulated time and randomness. A single queue holds all future events, and the seed determines every choice."""

import heapq
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

#: Wall clock at the start of every simulation, in milliseconds since the epoch.
EPOCH_MS = 1_700_000_000_000

#: The event limit. Exceeding it indicates an infinite loop.
MAX_EVENTS = 60_000


class InvariantViolated(AssertionError):
    """An invariant does not hold. `invariant` is its number, such as "I1"."""

    def __init__(self, invariant: str, message: str) -> None:
        super().__init__(f"{invariant}: {message}")
        self.invariant = invariant


#: How often each invariant has examined something in this process. An invariant that never does cannot fail.
EXAMINATIONS = Counter[str]()


def count_examination(invariant: str) -> None:
    """Records that a check has found something to which an invariant applies."""
    EXAMINATIONS[invariant] += 1


def require(condition: object, invariant: str, message: str) -> None:
    """Counts an examination, and raises `InvariantViolated` unless the condition is true."""
    count_examination(invariant)
    if not condition:
        raise InvariantViolated(invariant, message)


class World:
    """Time, randomness, and the queue of events."""

    def __init__(self, seed: int, *, verbose: bool = False, max_events: int = MAX_EVENTS) -> None:
        self.seed, self.rng = seed, random.Random(seed)
        self.now_ms = 0
        #: The idle time that the clocks have skipped.
        self.idle_ms = 0
        self.events = 0
        self._max_events = max_events
        self.verbose = verbose
        self._queue: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._count = 0

    @property
    def wall_ms(self) -> int:
        """The time that a correct clock shows."""
        return EPOCH_MS + self.now_ms + self.idle_ms

    def after(self, delay_ms: int, action: Callable[..., None], *arguments: Any) -> None:
        """Schedules an action. Actions due at the same time run in the order in which they were scheduled."""
        self._count += 1
        heapq.heappush(self._queue, (self.now_ms + delay_ms, self._count, action, arguments))

    def run_until(self, end_ms: int) -> None:
        """Runs everything that is due up to a time, and sets the clock to it."""
        queue = self._queue
        while queue and queue[0][0] <= end_ms:
            self.now_ms, _, action, arguments = heapq.heappop(queue)
            self._count_event()
            action(*arguments)
        self.now_ms = end_ms

    def drain(self) -> None:
        """Runs everything in the queue."""
        queue = self._queue
        while queue:
            self.now_ms, _, action, arguments = heapq.heappop(queue)
            self._count_event()
            action(*arguments)

    def renew_events(self) -> None:
        """Resets the event limit."""
        self._max_events = self.events + MAX_EVENTS

    def _count_event(self) -> None:
        self.events += 1
        if self.events > self._max_events:
            raise InvariantViolated("I15", f"the fleet is not quiet after {self._max_events} events")

    def between(self, low: int, high: int) -> int:
        """Returns a random integer from `low` to `high`, inclusive."""
        return low + int(self.rng.random() * (high - low + 1))

    def happens(self, probability: float) -> bool:
        """Returns true with this probability."""
        return self.rng.random() < probability

    def trace(self, text: str) -> None:
        """Prints a trace message if the simulation is verbose."""
        if self.verbose:
            print(f"{self.now_ms:>7} {text}")
