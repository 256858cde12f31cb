"""Decides whether this controller has recovered what it wrote before its log was set back or lost.

Until then it must not end anything by itself, such as a maintenance: before the loss, it may have decided otherwise.
"""

from __future__ import annotations

import time
from collections.abc import Callable

#: Time in seconds after which the controller no longer waits for a parent that is not linked: a zone that is cut off
#: decides alone.
PARENT_TIMEOUT_S = 10.0

#: Interval in seconds between two checks.
POLL_INTERVAL_S = 0.5


class Recovery:
    """The recovery of one controller. `has_returned_streams` returns whether the parent has returned all that it held
    of its streams; None while the parent is not linked.
    """

    def __init__(
        self,
        has_returned_streams: Callable[[], bool | None],
        now_s: Callable[[], float] = lambda: time.monotonic(),
    ) -> None:
        self._has_returned_streams = has_returned_streams
        self._now_s = now_s
        self._unlinked_since_s: float | None = None
        self._is_complete = False

    def is_complete(self) -> bool:
        """Returns whether the past is recovered, as far as this can be found out. Once true, it stays true."""
        if not self._is_complete:
            has_returned = self._has_returned_streams()
            if has_returned is not None:
                self._unlinked_since_s, self._is_complete = None, has_returned
            elif self._unlinked_since_s is None:
                self._unlinked_since_s = self._now_s()
            else:
                self._is_complete = self._now_s() - self._unlinked_since_s >= PARENT_TIMEOUT_S
        return self._is_complete
