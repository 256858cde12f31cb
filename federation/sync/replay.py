"""Measures the replay of the backlog that a child controller had when its sync session started.

Both sides derive the backlog from the stream positions that they exchange anyway. Later events do not count, so the
total is fixed and the progress never moves backwards. The result is only displayed, and never affects replication.
"""

from collections.abc import Callable
from typing import NamedTuple

from federation.events.identifiers import StreamId

#: Limits for a stream's backlog and for the estimate. A child can claim any position, and the results must still fit
#: in an API response.
MAX_EVENTS = 2**40
MAX_REMAINING_MS = 365 * 86_400_000


class ReplayProgress(NamedTuple):
    """The progress of an unfinished replay."""

    replayed_events: int
    total_events: int
    #: The time left at the average rate so far, or None before the first event and after the last.
    remaining_ms: int | None


class ReplayMeter:
    """The events that the parent was missing at the start of a session."""

    def __init__(self) -> None:
        #: The parent's and the child's initial position in each stream with a backlog.
        self._backlog: dict[StreamId, tuple[int, int]] = {}
        self._start_ms = 0

    def add(self, stream: StreamId, parent_position: int, child_position: int, now_ms: int) -> None:
        """Records both sides' initial positions in a stream in which the child is ahead."""
        self._backlog[stream] = parent_position, min(child_position, parent_position + MAX_EVENTS)
        self._start_ms = now_ms

    def finish(self) -> None:
        """Ends the replay, because the child has nothing left to send."""
        self._backlog.clear()

    def measure(self, get_parent_position: Callable[[StreamId], int], now_ms: int) -> ReplayProgress | None:
        """Returns the progress, or None if there was no backlog or the replay has finished."""
        replayed = total = 0
        for stream, (start, end) in self._backlog.items():
            total += end - start
            replayed += max(0, min(get_parent_position(stream), end) - start)
        if not total:
            return None
        if replayed in (0, total):
            return ReplayProgress(replayed, total, None)
        remaining_ms = (now_ms - self._start_ms) * (total - replayed) // replayed
        return ReplayProgress(replayed, total, min(remaining_ms, MAX_REMAINING_MS))
