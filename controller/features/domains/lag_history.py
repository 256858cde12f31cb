"""Stores 30 days of sync lag history at one-minute resolution, using about half a megabyte per controller."""

from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from controller.features.domains.point_history import RETENTION_DAYS, PointHistory

MINUTES_PER_DAY: Final = 24 * 60
RETENTION_MINUTES: Final = RETENTION_DAYS * MINUTES_PER_DAY


class Lag(NamedTuple):
    """A controller's sync lag during an interval. `minute` is the start of the interval, in minutes since the epoch."""

    minute: int
    behind_s: int
    #: The number of events waiting to be synced to the controller, or None if unknown.
    waiting_events: int | None


class LagHistory(PointHistory[Lag]):
    """A directory of lag history files, named by controller ID."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, Lag, MINUTES_PER_DAY)

    def open(self, now_s: float) -> dict[str, int]:
        """Removes the files of controllers that have not been measured for 30 days. Raises `OSError`.

        Returns the time at which each remaining controller was last in sync, in seconds since the epoch.
        """
        self.remove_expired(now_s)
        last_in_sync_s = {}
        for path in self._list_files():
            points = self._load(path.name, 0, int(now_s // 60) + 1)  # Skip points written while the clock was ahead.
            in_sync_s = points["time"].astype(np.int64) * 60 - points["first"]
            last_in_sync_s[path.name] = int(in_sync_s.max(initial=0))
        return last_in_sync_s
