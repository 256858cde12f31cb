"""Retry backoff. The caller supplies the random number for the jitter."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Backoff:
    """Exponential backoff with jitter. Each delay is between 50% and 100% of its nominal value."""

    #: The first delay, which is short enough that users do not notice it.
    initial_ms: int = 200
    #: The maximum delay, so that a restored link is detected within 30 seconds.
    maximum_ms: int = 30_000

    def delay_ms(self, attempt: int, jitter: float) -> int:
        """Returns the delay before the zero-based `attempt`. `jitter` is a random number in [0, 1)."""
        nominal_ms = min(self.maximum_ms, self.initial_ms << min(attempt, 20))
        return int(nominal_ms * (0.5 + jitter / 2))
