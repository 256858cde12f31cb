"""Clocks for expiring commands, maintenance, drift waivers and attestations.

Expiry is irreversible, so a wall clock that is briefly wrong must not cause anything to expire.
"""

import time
from collections.abc import Callable
from datetime import UTC, datetime

#: A forward jump is accepted after it has persisted this long. Most commands for offline nodes have at least this TTL.
#: Until then, a command may be sent although it has expired, as can also happen on a resumed machine whose clock has
#: not been corrected yet.
TRUSTED_AFTER_MS = 300_000

#: The largest forward step that is treated as normal time synchronisation instead of a jump.
JUMP_THRESHOLD_MS = 10_000

#: How much faster than real time a `PacedClock` can run. If the source clock is far ahead for one day, the paced clock
#: gains one day.
CATCH_UP_FACTOR = 2


def wall_clock_ms() -> int:
    """Returns the system time in milliseconds since the epoch."""
    return time.time_ns() // 1_000_000


def utc_now() -> datetime:
    """Returns the current UTC time. Unlike `datetime.now`, this uses the `time` module, which tests can advance."""
    return datetime.fromtimestamp(time.time(), UTC)


def boot_clock_ms() -> int:
    """Returns the milliseconds since boot, from a clock that cannot be set."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


class SteadyClock:
    """A wall clock that ignores brief forward jumps and never runs ahead of the connected parent's clock."""

    def __init__(
        self, wall_ms: Callable[[], int] = wall_clock_ms, steady_ms: Callable[[], int] = boot_clock_ms
    ) -> None:
        #: Returns the parent's time in milliseconds since the epoch, or None while disconnected.
        self.parent_ms: Callable[[], int | None] = lambda: None
        self._wall_ms = wall_ms
        self._steady_ms = steady_ms
        self._epoch_ms = self.raw_ms() - steady_ms()
        self._jumped_at_ms: int | None = None

    def now_ms(self) -> int:
        """Returns the time, in milliseconds since the epoch."""
        raw_ms, steady_ms = self.raw_ms(), self._steady_ms()
        if raw_ms - steady_ms - self._epoch_ms <= JUMP_THRESHOLD_MS:
            self._jumped_at_ms = None
        elif self._jumped_at_ms is None:
            self._jumped_at_ms = steady_ms
        if self._jumped_at_ms is None or steady_ms - self._jumped_at_ms >= TRUSTED_AFTER_MS:
            self._epoch_ms = raw_ms - steady_ms
        return steady_ms + self._epoch_ms

    def raw_ms(self) -> int:
        """Returns the earlier of the local time and the parent's time, without filtering out clock jumps."""
        parent_ms = self.parent_ms()
        return self._wall_ms() if parent_ms is None else min(self._wall_ms(), parent_ms)


class PacedClock:
    """Follows another clock at a limited speed, starting from a time that is known to have passed.

    Use it for decisions that may be days late but must never be early.
    """

    def __init__(self, reached_ms: int, boot_ms: int) -> None:
        self._reached_ms = reached_ms
        self._boot_ms = boot_ms

    def advance(self, source_ms: int, boot_ms: int) -> int:
        """Advances the clock and returns its time, given the source clock's time and the current `boot_clock_ms`."""
        now_ms = min(source_ms, self._reached_ms + CATCH_UP_FACTOR * (boot_ms - self._boot_ms))
        self._reached_ms, self._boot_ms = max(self._reached_ms, now_ms), boot_ms
        return now_ms
