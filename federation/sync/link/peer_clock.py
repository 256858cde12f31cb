"""Estimates a peer's clock from the times in its frames.

A frame was made before it arrived, and after the ping that it answers was sent. So each one puts the peer's clock into
a range as wide as that round trip, as in NTP (RFC 5905). Time on the way widens the range, and never moves it.
"""

from __future__ import annotations

import math
from collections import deque

from federation.events.clock import hlc_to_ms

#: Number of samples kept. They span less than a minute of heartbeats, so clock drift is negligible.
CLOCK_SAMPLES = 8


class PeerClock:
    """Estimates a peer's clock from the timestamps in its frames.

    A frame is created after the ping that it answers was sent, and before it arrives. As in NTP (RFC 5905), each sample
    therefore bounds the peer's clock to a range as wide as the round trip. Network delay widens the range but does not
    bias it. `now_ms` is monotonic time, so local wall-clock changes do not affect the samples.
    """

    def __init__(self, max_delay_ms: int) -> None:
        """`max_delay_ms` is the assumed maximum delay of a frame whose round-trip time is unknown."""
        self._longest_ms = max_delay_ms
        #: Each sample's minimum and maximum offset of the peer's clock from the local monotonic clock.
        self._ranges_ms: deque[tuple[int, float]] = deque(maxlen=CLOCK_SAMPLES)

    def note(self, peer_clock: int, now_ms: int, round_trip_ms: int | None) -> None:
        """Adds a sample from the HLC timestamp of a frame that just arrived. `round_trip_ms` is None if unknown."""
        min_offset_ms = hlc_to_ms(peer_clock) - now_ms
        max_offset_ms = math.inf if round_trip_ms is None else min_offset_ms + max(0, round_trip_ms)
        assumed_max_ms = (
            min_offset_ms + self._longest_ms if round_trip_ms is None else max_offset_ms
        )
        if any(low > assumed_max_ms or high < min_offset_ms for low, high in self._ranges_ms):
            self._ranges_ms.clear()  # The peer's clock has jumped.
        self._ranges_ms.append((min_offset_ms, max_offset_ms))

    def time_ms(self, now_ms: int, own_ms: int) -> int | None:
        """Returns the peer's time in milliseconds since the epoch, or None if there are not enough samples.

        Of the times that fit the samples, the one closest to `own_ms` is returned. Any difference from `own_ms` is
        therefore real skew, and not an effect of a slow link.
        """
        if not self._ranges_ms:
            return None
        earliest_ms = now_ms + max(low for low, _ in self._ranges_ms)
        if own_ms <= earliest_ms:
            return earliest_ms
        latest_ms = now_ms + min(high for _, high in self._ranges_ms)
        return min(own_ms, int(latest_ms)) if latest_ms < math.inf else None
