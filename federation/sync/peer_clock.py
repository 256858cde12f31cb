"""Estimates a peer's clock from the times in its frames."""

from __future__ import annotations

from collections import deque

from federation.events.clock import wall_ms_of

#: Samples kept: less than a minute of heartbeats, so that a clock change shows soon.
CLOCK_SAMPLES = 8


class PeerClock:
    """The clock of one peer. `now_ms` is monotonic time, so changes of our wall clock do not affect the samples."""

    def __init__(self, longest_ms: int) -> None:
        """`longest_ms` is the longest time that a frame can take."""
        self._longest_ms = longest_ms
        #: Samples of the peer's clock minus our monotonic clock, in milliseconds.
        self._samples_ms: deque[int] = deque(maxlen=CLOCK_SAMPLES)

    def note(self, peer_clock: int, now_ms: int) -> None:
        """Adds the hybrid clock of a frame that has just arrived."""
        sample_ms = wall_ms_of(peer_clock) - now_ms
        if self._samples_ms and sample_ms < max(self._samples_ms) - self._longest_ms:
            self._samples_ms.clear()  # No frame takes so long: the peer's clock was set back.
        self._samples_ms.append(sample_ms)

    def time_ms(self, now_ms: int) -> int | None:
        """Returns the peer's current clock in milliseconds since the epoch, or None before the first sample.

        Each sample is too low by the transmission time of its frame, so the largest sample is the most accurate.
        """
        return now_ms + max(self._samples_ms) if self._samples_ms else None
