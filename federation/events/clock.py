"""The hybrid logical clock (HLC) that timestamps an origin's events.

A timestamp consists of milliseconds since the epoch, shifted left by `COUNTER_BITS`, plus a counter. Counter overflow
carries into the milliseconds. The caller supplies the wall-clock time.

The design follows Kulkarni et al., "Logical Physical Clocks" (2014), and also limits how far a remote timestamp can
advance the clock.
"""

COUNTER_BITS = 16

#: Maximum lead of the HLC over the wall clock, whether caused by a remote timestamp or by the wall clock stepping back.
#: It tolerates normal NTP skew, but is small enough that a wrong clock has little effect on other controllers and no
#: lasting effect once it is corrected.
MAX_AHEAD_MS = 500


def ms_to_hlc(wall_ms: int) -> int:
    """Converts milliseconds since the epoch to the lowest HLC timestamp in that millisecond."""
    return wall_ms << COUNTER_BITS


def hlc_to_ms(timestamp: int) -> int:
    """Converts an HLC timestamp to milliseconds since the epoch."""
    return timestamp >> COUNTER_BITS


class HybridClock:
    """Issues timestamps that track the wall clock, and remote timestamps up to `MAX_AHEAD_MS` ahead of it.

    Timestamps decrease only if the wall clock steps back by more than that limit. This is safe because causal order
    comes from contexts, not timestamps.
    """

    def __init__(self, last_timestamp: int = 0) -> None:
        self.last = last_timestamp

    def tick(self, wall_ms: int) -> int:
        """Returns the timestamp of a new local event."""
        self.last = max(self._clamp_last(wall_ms) + 1, ms_to_hlc(wall_ms))
        return self.last

    def read(self, wall_ms: int) -> int:
        """Returns the current timestamp without advancing the clock."""
        return max(self._clamp_last(wall_ms), ms_to_hlc(wall_ms))

    def observe(self, remote_timestamp: int, wall_ms: int) -> None:
        """Advances the clock to a remote timestamp, but no more than `MAX_AHEAD_MS` past the wall clock."""
        self.last = max(self._clamp_last(wall_ms), min(remote_timestamp, _max_timestamp(wall_ms)))

    def is_from_future(self, remote_timestamp: int, wall_ms: int) -> bool:
        """Returns whether a remote timestamp is further ahead than normal clock skew can explain."""
        return remote_timestamp > _max_timestamp(wall_ms)

    def _clamp_last(self, wall_ms: int) -> int:
        """Returns the last timestamp, clamped to the maximum allowed value if the wall clock has stepped back.

        Within the last allowed millisecond, the counter keeps increasing.
        """
        is_ahead = hlc_to_ms(self.last) > wall_ms + MAX_AHEAD_MS
        return _max_timestamp(wall_ms) if is_ahead else self.last


def _max_timestamp(wall_ms: int) -> int:
    return ms_to_hlc(wall_ms + MAX_AHEAD_MS)
