"""Tracks whether this controller has recovered its own events after its log was rolled back or lost.

Until then, the controller must not automatically end anything, such as a node's maintenance, because a lost event may
have extended it.
"""

import time
from collections.abc import Callable

#: How long to wait for a disconnected parent. After this timeout, an isolated zone proceeds on its own.
PARENT_TIMEOUT_S = 10.0

#: Interval between checks of the recovery status.
POLL_INTERVAL_S = 0.5


class StreamRecovery:
    """Tracks the recovery of a controller's own event streams from its parent.

    `has_returned_streams` reports whether the parent has sent back all of this controller's events that it stores, or
    returns None while the parent is disconnected.
    """

    def __init__(
        self, has_returned_streams: Callable[[], bool | None], now_s: Callable[[], float] = lambda: time.monotonic()
    ) -> None:
        self._has_returned_streams = has_returned_streams
        self._now_s = now_s
        self._disconnected_since_s: float | None = None
        self._is_complete = False

    def is_complete(self) -> bool:
        """Returns whether recovery has finished or timed out. Once true, the result never changes."""
        if not self._is_complete:
            has_returned = self._has_returned_streams()
            if has_returned is not None:
                self._disconnected_since_s, self._is_complete = None, has_returned
            elif self._disconnected_since_s is None:
                self._disconnected_since_s = self._now_s()
            else:
                self._is_complete = self._now_s() - self._disconnected_since_s >= PARENT_TIMEOUT_S
        return self._is_complete
