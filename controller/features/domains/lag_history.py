"""Keeps how far other controllers were behind: a point for each minute of the last 30 days, at most half a megabyte for
each controller.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from controller.features.domains.point_history import KEPT_DAYS, PointHistory

DAY_MINUTES: Final = 24 * 60
KEPT_MINUTES: Final = KEPT_DAYS * DAY_MINUTES


class Lag(NamedTuple):
    """How far a controller was behind in some time. `minute` is when that time began, in minutes since the epoch."""

    minute: int
    behind_s: int
    #: Events that waited for the controller; None: not known.
    waiting_events: int | None


class LagHistory(PointHistory[Lag]):
    """The files in one directory. Each is named by the id of its controller."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, Lag, DAY_MINUTES)

    def open(self, now_s: float) -> dict[str, int]:
        """Removes the files of controllers that were not measured for 30 days. Returns when each of the others was last
        in sync, in seconds since the epoch. Raises `OSError`.
        """
        self.remove_old(now_s)
        last_in_sync_s = {}
        for path in self._files():
            points = self._load(
                path.name, 0, int(now_s // 60) + 1
            )  # The clock may have been ahead.
            in_sync_s = points["time"].astype(np.int64) * 60 - points["first"]
            last_in_sync_s[path.name] = int(in_sync_s.max(initial=0))
        return last_in_sync_s
