"""The hybrid logical clock of one origin.

The wall clock's time is passed in as an argument.

Source: Kulkarni et al., "Logical Physical Clocks" (2014). In addition, the clock limits how far a remote timestamp can
move it forward. A timestamp is milliseconds since the epoch, shifted left by `COUNTER_BITS`, plus a counter. If the
counter overflows, it carries into the milliseconds.
"""

from __future__ import annotations

COUNTER_BITS = 16

#: Largest lead of the hybrid clock over its wall clock, in milliseconds. It holds after a remote timestamp and after
#: the wall clock was set back. It allows for the normal skew between hosts with NTP. It is too small for a wrong clock
#: to affect others much, or to have a lasting effect after it was corrected.
MAX_AHEAD_MS = 500


def stamp_of(wall_ms: int) -> int:
    """Returns the lowest timestamp of a millisecond."""
    return wall_ms << COUNTER_BITS


def wall_ms_of(stamp: int) -> int:
    """Returns the millisecond of a timestamp."""
    return stamp >> COUNTER_BITS


class HybridClock:
    """Gives timestamps that follow the wall clock and the timestamps seen from others, within `MAX_AHEAD_MS`.

    Timestamps go back only if the wall clock was set back by more than that. This is safe, because contexts and not
    timestamps say which event has seen which.
    """

    def __init__(self, last: int = 0) -> None:
        self.last = last

    def tick(self, wall_ms: int) -> int:
        """Returns the timestamp of a new local event."""
        self.last = max(self._bounded(wall_ms) + 1, stamp_of(wall_ms))
        return self.last

    def read(self, wall_ms: int) -> int:
        """Returns the current time to report to others, without creating a new timestamp."""
        return max(self._bounded(wall_ms), stamp_of(wall_ms))

    def observe(self, remote: int, wall_ms: int) -> None:
        """Moves the clock forward to a remote timestamp, within the limit."""
        self.last = max(self._bounded(wall_ms), min(remote, _highest(wall_ms)))

    def is_from_future(self, remote: int, wall_ms: int) -> bool:
        """Tells whether a timestamp is further ahead than normal clock skew explains."""
        return remote > _highest(wall_ms)

    def _bounded(self, wall_ms: int) -> int:
        """Returns the last timestamp, or the highest allowed one if the wall clock was set back.

        The counter continues within the highest allowed millisecond.
        """
        is_ahead = wall_ms_of(self.last) > wall_ms + MAX_AHEAD_MS
        return _highest(wall_ms) if is_ahead else self.last


def _highest(wall_ms: int) -> int:
    return stamp_of(wall_ms + MAX_AHEAD_MS)
