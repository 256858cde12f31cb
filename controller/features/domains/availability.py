"""Computes a node's uptime from its recorded connectivity transitions, processed newest first."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from controller.fleet.connectivity.spectrum import Mode

#: Modes that count as up. A node that connects at intervals is up as long as it stays on schedule.
UP_MODES: Final = frozenset({
    Mode.LIVE, Mode.DELAYED, Mode.EDGE_CACHED, Mode.RETURNING, Mode.REPLAYING,
})  # fmt: skip

DOWN_MODES: Final = frozenset({Mode.AUTONOMOUS, Mode.DISCONNECTED})


@dataclass(slots=True)
class AvailabilityTally:
    """The uptime of one node in a period. Durations are in milliseconds, times in milliseconds since the epoch."""

    start_ms: int
    #: The time from this point to the end of the period has been counted. Initially the end of the period.
    counted_from_ms: int
    #: Non-overlapping (start, end) intervals during which no controller observed the node.
    unobserved: Sequence[tuple[int, int]] = ()
    up_ms: int = 0
    down_ms: int = 0
    unknown_ms: int = 0
    #: The number of times that the node went down.
    outages: int = 0

    def add_unknown(self, since_ms: int) -> None:
        """Adds the remaining interval after `since_ms` to the time with unknown availability."""
        start_ms, end_ms = self._consume(since_ms)
        self.unknown_ms += end_ms - start_ms

    def add(self, mode: int, previous: int, since_ms: int) -> bool:
        """Counts the time spent in `mode`, from `since_ms` until the previously added (later) transition.

        Returns whether earlier transitions are needed to cover the period.
        """
        start_ms, end_ms = self._consume(since_ms)
        unobserved_ms = sum(
            max(0, min(end_ms, until_ms) - max(start_ms, from_ms)) for from_ms, until_ms in self.unobserved
        )
        self.unknown_ms += unobserved_ms
        spent_ms = end_ms - start_ms - unobserved_ms
        if mode in UP_MODES:
            self.up_ms += spent_ms
        elif mode in DOWN_MODES:
            self.down_ms += spent_ms
            self.outages += previous in UP_MODES and self.start_ms <= since_ms < end_ms
        else:
            self.unknown_ms += spent_ms
        return since_ms > self.start_ms

    def _consume(self, since_ms: int) -> tuple[int, int]:
        """Marks the period after `since_ms` as counted, and returns the (start, end) interval that this added."""
        # Clock skew between controllers can make a transition appear later than its successor.
        start_ms, end_ms = (max(self.start_ms, min(since_ms, self.counted_from_ms)), self.counted_from_ms)
        self.counted_from_ms = start_ms
        return start_ms, end_ms
