"""Delays between retries. The random number is passed in as an argument."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Backoff:
    """Exponential delays with jitter: each delay is between half and the whole of its step."""

    #: First delay, too short for a person to notice.
    initial_ms: int = 200
    #: Longest delay. A restored link is found within half a minute.
    maximum_ms: int = 30_000

    def delay_ms(self, attempt: int, chance: float) -> int:
        """Returns the delay before attempt `attempt` (from 0). `chance` is a random number in [0, 1)."""
        step = min(self.maximum_ms, self.initial_ms << min(attempt, 20))
        return int(step * (0.5 + chance / 2))
