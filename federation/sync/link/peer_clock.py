"""Estimates a peer's clock from the times in its frames.

A frame was made before it arrived, and after the ping that it answers was sent. So each one puts the peer's clock into
a range as wide as that round trip, as in NTP (RFC 5905). Time on the way widens the range, and never moves it.
"""

from __future__ import annotations

import math
from collections import deque

from federation.events.clock import hlc_to_ms

#: Samples kept: less than a minute of heartbeats, so that the drift of a clock does not count.
CLOCK_SAMPLES = 8


class PeerClock:
    """The clock of one peer. `now_ms` is monotonic time, so changes of our wall clock do not affect the samples."""

    def __init__(self, longest_ms: int) -> None:
        """`longest_ms` is the longest time that a frame is assumed to take if its round trip is not known."""
        self._longest_ms = longest_ms
        #: Least and most that the peer's clock can be ahead of our monotonic clock, in milliseconds.
        self._ranges_ms: deque[tuple[int, float]] = deque(maxlen=CLOCK_SAMPLES)

    def note(self, peer_clock: int, now_ms: int, round_trip_ms: int | None) -> None:
        """Adds the hybrid clock of a frame that has just arrived. `round_trip_ms` is None if it is not known."""
        least_ms = hlc_to_ms(peer_clock) - now_ms
        most_ms = math.inf if round_trip_ms is None else least_ms + max(0, round_trip_ms)
        likely_most_ms = least_ms + self._longest_ms if round_trip_ms is None else most_ms
        if any(least > likely_most_ms or most < least_ms for least, most in self._ranges_ms):
            self._ranges_ms.clear()  # The peer's clock was set.
        self._ranges_ms.append((least_ms, most_ms))

    def time_ms(self, now_ms: int, own_ms: int) -> int | None:
        """Returns the time nearest to `own_ms` that the peer's clock can show, in milliseconds since the epoch; None if
        that is not known. So the difference to `own_ms` is proven, and a slow link causes none.
        """
        if not self._ranges_ms:
            return None
        earliest_ms = now_ms + max(least for least, _ in self._ranges_ms)
        if own_ms <= earliest_ms:
            return earliest_ms
        latest_ms = now_ms + min(most for _, most in self._ranges_ms)
        return min(own_ms, int(latest_ms)) if latest_ms < math.inf else None
