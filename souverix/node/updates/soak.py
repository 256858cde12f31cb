"""Monitors a component's health while its update soaks (docs/use/rollouts.md).

Invariant: only the time between two consecutive healthy inspections counts as soak time. Failures fill a leaky bucket:
a failed inspection adds 1, a healthy one subtracts 0.1, and the soak fails at a threshold derived from `healthy_s`.

Example: with `healthy_s` = 10, the threshold is 10. One outage of four failed inspections only extends the soak. A
crash loop that fails every other inspection gains 0.9 per cycle, and soon fails the soak. The design is specific to
Souverix.
"""

from dataclasses import replace

from souverix.node.updates.declaration import ComponentSettings
from souverix.node.updates.records import Update

SOAK_INTERVAL_S = 5.0
"""Maximum interval between inspections during a soak."""

RECHECK_INTERVAL_S = 1.0
"""Delay before the next inspection after a failed one."""

MIN_FAILURES = 3
"""Minimum number of failed inspections that fail a soak."""

FAILURE_DECAY = 0.1
"""How much a healthy inspection reduces the failure count. It is small so that a crash loop also fails the soak."""

MAX_UNSAVED_S = 60.0
"""Maximum soak progress lost in a restart. Saving more often costs more disk writes."""


class SoakMonitor:
    """Tracks soak inspections since this process started or last changed the component. Times are monotonic."""

    def __init__(self, settings: ComponentSettings, now_s: float, *, is_up: bool = False) -> None:
        """Unless the component `is_up`, failures are ignored while it starts, for at most `start_timeout_s`."""
        self._settings = settings
        #: When the next inspection is due.
        self.next_s = now_s
        self._startup_deadline_s = now_s if is_up else now_s + settings.start_timeout_s
        #: The time of the last inspection, or None if it failed.
        self._last_healthy_s: float | None = None
        self._unsaved_s = 0.0
        self._failures = 0.0

    @property
    def is_healthy(self) -> bool:
        """Whether the last inspection passed."""
        return self._last_healthy_s is not None

    @property
    def has_failed(self) -> bool:
        """Whether the component has been unhealthy for about `healthy_s`."""
        return self._failures >= max(MIN_FAILURES, self._settings.healthy_s / RECHECK_INTERVAL_S)

    def record_failure(self, now_s: float) -> None:
        """Records a failed inspection. The adjacent intervals do not count as soak time."""
        self._last_healthy_s, self.next_s = None, now_s + RECHECK_INTERVAL_S
        self._failures += now_s >= self._startup_deadline_s

    def record_success(self, update: Update, now_s: float) -> Update:
        """Records a healthy inspection. Returns the update to persist, whose `soaked_s` advances in batches."""
        self._unsaved_s += 0.0 if self._last_healthy_s is None else now_s - self._last_healthy_s
        self._last_healthy_s = self._startup_deadline_s = now_s
        self._failures = max(0.0, self._failures - FAILURE_DECAY)
        remaining_s = update.target.soak_s - update.soaked_s
        delay_s = max(RECHECK_INTERVAL_S, remaining_s - self._unsaved_s)
        self.next_s = now_s + min(delay_s, SOAK_INTERVAL_S, self._settings.inspect_interval_s)
        if remaining_s <= 0 or self._unsaved_s < min(remaining_s, update.target.soak_s / 10, MAX_UNSAVED_S):
            return update
        saved_s, self._unsaved_s = self._unsaved_s, 0.0
        return replace(update, soaked_s=update.soaked_s + saved_s)
