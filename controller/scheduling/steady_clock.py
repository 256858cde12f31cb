"""The clock that decides when commands, maintenance, drift waivers and attestations expire.

Expiry is final: an expired command is never started. So a wall clock that is wrong for some seconds must not make
anything expire.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import UTC, datetime

#: A jump ahead is accepted once it has lasted this long; most commands that wait for a node wait at least as long.
#: Until then, a command may be sent that has expired meanwhile. The same can happen on a machine that was suspended,
#: until its clock is set.
TRUSTED_AFTER_MS = 300_000

#: Clocks that are kept in sync may be adjusted by this much at once. More is a jump.
JUMP_MS = 10_000

#: How many times faster than real time a `PacedClock` catches up. A clock that is far ahead for a day gains a day.
PACE = 2


def wall_clock_ms() -> int:
    """Returns the time that this machine's clock shows, in milliseconds since the epoch."""
    return time.time_ns() // 1_000_000


def utc_now() -> datetime:
    """Returns the same as a date. Unlike `datetime.now`, it reads the module `time`, whose clocks tests advance."""
    return datetime.fromtimestamp(time.time(), UTC)


def boot_clock_ms() -> int:
    """Returns the milliseconds since this machine started. Nobody can set this clock."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


class SteadyClock:
    """The wall clock, but never ahead of the linked parent's clock, and without short jumps ahead."""

    def __init__(
        self,
        wall_ms: Callable[[], int] = wall_clock_ms,
        steady_ms: Callable[[], int] = boot_clock_ms,
    ) -> None:
        #: Returns the parent's clock, in milliseconds since the epoch, or None if the parent is not linked.
        self.parent_ms: Callable[[], int | None] = lambda: None
        #: Returns whether anything may expire yet (see `controller.replica.recovery`).
        self.has_recovered: Callable[[], bool] = lambda: True
        self._wall_ms = wall_ms
        self._steady_ms = steady_ms
        self._epoch_ms = self.shown_ms() - steady_ms()
        self._jumped_at_ms: int | None = None

    def follow_parent(
        self, parent_ms: Callable[[], int | None], has_recovered: Callable[[], bool]
    ) -> None:
        """Connects this clock to the link with the parent."""
        self.parent_ms, self.has_recovered = parent_ms, has_recovered

    def now_ms(self) -> int:
        """Returns the time, in milliseconds since the epoch."""
        shown_ms, steady_ms = self.shown_ms(), self._steady_ms()
        if shown_ms - steady_ms - self._epoch_ms <= JUMP_MS:
            self._jumped_at_ms = None
        elif self._jumped_at_ms is None:
            self._jumped_at_ms = steady_ms
        if self._jumped_at_ms is None or steady_ms - self._jumped_at_ms >= TRUSTED_AFTER_MS:
            self._epoch_ms = shown_ms - steady_ms
        return steady_ms + self._epoch_ms

    def shown_ms(self) -> int:
        """Returns the earlier of the wall clock and the parent's, by which most commands got their expiry."""
        parent_ms = self.parent_ms()
        return self._wall_ms() if parent_ms is None else min(self._wall_ms(), parent_ms)


class PacedClock:
    """Follows another clock, from a time that has surely come. It never jumps ahead.

    It is for decisions that may be late by days, but must not be early.
    """

    def __init__(self, reached_ms: int, boot_ms: int) -> None:
        self._reached_ms = reached_ms
        self._boot_ms = boot_ms

    def follow(self, shown_ms: int, boot_ms: int) -> int:
        """Returns the time when the other clock shows `shown_ms`, and `boot_clock_ms` returns `boot_ms`."""
        now_ms = min(shown_ms, self._reached_ms + PACE * (boot_ms - self._boot_ms))
        self._reached_ms, self._boot_ms = max(self._reached_ms, now_ms), boot_ms
        return now_ms
