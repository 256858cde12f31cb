"""Adds up for how long a node was connected, from its recorded transitions, the newest first."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from controller.fleet.connectivity.spectrum import Mode

#: A node that connects at intervals is up as long as it keeps them.
UP: Final = frozenset({
    Mode.LIVE, Mode.DELAYED, Mode.EDGE_CACHED, Mode.RETURNING, Mode.REPLAYING,
})  # fmt: skip

DOWN: Final = frozenset({Mode.AUTONOMOUS, Mode.DISCONNECTED})


@dataclass(slots=True)
class AvailabilityTally:
    """The uptime of one node in a period. Durations are in milliseconds, times in milliseconds since the epoch."""

    start_ms: int
    #: Everything from this time to the end of the period is counted already. Starts at the period's end.
    counted_from_ms: int
    #: When nobody observed the node: start and end of each time. They do not overlap.
    unobserved: Sequence[tuple[int, int]] = ()
    up_ms: int = 0
    down_ms: int = 0
    unknown_ms: int = 0
    #: How often the node went down.
    outages: int = 0

    def add_unknown(self, since_ms: int) -> None:
        """Adds the time since when nothing is known of the node."""
        begin_ms, end_ms = self._consume(since_ms)
        self.unknown_ms += end_ms - begin_ms

    def add(self, mode: int, previous: int, since_ms: int) -> bool:
        """Adds the time in a mode, up to the transition that was added before. Returns whether the state before it
        matters too.
        """
        begin_ms, end_ms = self._consume(since_ms)
        unobserved_ms = sum(
            max(0, min(end_ms, until_ms) - max(begin_ms, from_ms))
            for from_ms, until_ms in self.unobserved
        )
        self.unknown_ms += unobserved_ms
        spent_ms = end_ms - begin_ms - unobserved_ms
        if mode in UP:
            self.up_ms += spent_ms
        elif mode in DOWN:
            self.down_ms += spent_ms
            self.outages += previous in UP and self.start_ms <= since_ms < end_ms
        else:
            self.unknown_ms += spent_ms
        return since_ms > self.start_ms

    def _consume(self, since_ms: int) -> tuple[int, int]:
        """Returns the part of the period since a time that is not added yet."""
        # Clocks of controllers can differ, so a transition can seem later than the one that followed it.
        begin_ms, end_ms = (
            max(self.start_ms, min(since_ms, self.counted_from_ms)),
            self.counted_from_ms,
        )
        self.counted_from_ms = begin_ms
        return begin_ms, end_ms
