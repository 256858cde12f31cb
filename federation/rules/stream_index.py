"""An index of each stream's events: their position in the log, their time, and their number by kind.

There is one entry per run: the number of its last event, the offset and time of its commit, the timestamp of its last
event, and running counts by backlog kind. Entries are stored in arrays and take 64 bytes each. So fifty thousand
commits of one event each take three megabytes.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence

from federation.events.clock import MAX_AHEAD_MS, stamp_of
from federation.events.codec import BACKLOG_KINDS


class StreamIndex:
    """The positions of one stream's runs, in order."""

    __slots__ = ("_counts", "_last", "_offset", "_stamp", "_time_ms")

    def __init__(self) -> None:
        self._last = array("Q")
        self._offset = array("Q")
        self._time_ms = array("Q")
        self._stamp = array("Q")
        self._counts = {kind: array("Q") for kind in BACKLOG_KINDS}

    def add(
        self, last_sequence: int, offset: int, time_ms: int, kinds: Mapping[str, int], stamp: int
    ) -> None:
        """Adds a run of a commit. `stamp` is the timestamp of its last event."""
        # A later timestamp means that the writer's clock is wrong.
        latest = stamp_of(time_ms + MAX_AHEAD_MS)
        self._stamp.append(max(self.made_by(len(self) - 1), min(stamp, latest)))
        self._last.append(last_sequence)
        self._offset.append(offset)
        self._time_ms.append(time_ms)
        for kind, counts in self._counts.items():
            counts.append((counts[-1] if counts else 0) + kinds.get(kind, 0))

    def __len__(self) -> int:
        return len(self._last)

    @property
    def _columns(self) -> tuple[array[int], ...]:
        return (self._last, self._offset, self._time_ms, self._stamp, *self._counts.values())

    def last_of(self, run: int) -> int:
        """Returns the number of the last event of a run. `run` is the run's position in the stream, from 0."""
        return self._last[run]

    def run_of(self, sequence: int) -> int:
        """Returns the position of the run that holds an event, or the number of runs if none does."""
        return bisect_left(self._last, sequence)

    def run_made_after(self, stamp: int) -> int:
        """Returns the position of the first run made after a timestamp, or the number of runs if none was."""
        return bisect_right(self._stamp, stamp)

    def made_by(self, run: int) -> int:
        """Returns the timestamp by which all events up to a run's end count as made; 0 before the first run.

        It never decreases, even if a clock was set back.
        """
        return self._stamp[run] if run >= 0 else 0

    def made_at(self, run: int, stamp: int) -> int:
        """Returns when an event of a run counts as made: its own timestamp, limited to the run's range in `made_by`."""
        return min(max(stamp, self.made_by(run - 1)), self.made_by(run))

    def end_at(self, sequence: int) -> int:
        """Returns the number of the last event that ends a run, not after `sequence`, or 0."""
        at = bisect_right(self._last, sequence)
        return self._last[at - 1] if at else 0

    def columns(self, first: int, end: int) -> tuple[Sequence[int], ...]:
        """Returns runs by column: last event numbers, offsets, times, timestamps, counts by kind."""
        return tuple(column[first:end] for column in self._columns)

    def extend(self, columns: Sequence[Sequence[int]]) -> None:
        """Appends runs in the format of `columns`."""
        for column, further in zip(self._columns, columns, strict=True):
            column.extend(further)

    def offset_of(self, sequence: int) -> int | None:
        """Returns the offset of the commit that holds an event, or None if the event is not held."""
        at = bisect_left(self._last, sequence)
        return self._offset[at] if at < len(self._last) else None

    def offset_holding(self, sequence: int) -> int:
        """Returns the offset of the commit that holds an event. Raises `IndexError` if the event is not held."""
        return self._offset[bisect_left(self._last, sequence)]

    def last_at(self, offset: int) -> int | None:
        """Returns the number of the last event in the commit at an offset, or None if the commit holds none."""
        at = bisect_right(self._offset, offset) - 1
        return self._last[at] if at >= 0 and self._offset[at] == offset else None

    def last_before(self, time_ms: int) -> int:
        """Returns the number of the last event that was committed here before a time, or 0.

        If a clock was set back, the result can be too low, never too high.
        """
        last = 0
        for sequence, at in zip(self._last, self._time_ms, strict=True):
            if at >= time_ms:
                break
            last = sequence
        return last

    def first_after(self, time_ms: int) -> int:
        """Returns the first event of the stream's end whose commits were all made here after a time.

        Returns the last event's number plus one if there is none.
        """
        at = len(self._last)
        while at and self._time_ms[at - 1] > time_ms:
            at -= 1
        return (self._last[at - 1] if at else 0) + 1

    def time_ms_of(self, sequence: int) -> int | None:
        """Returns when the commit of an event was made here, or None if the event is not held."""
        at = bisect_left(self._last, sequence)
        return self._time_ms[at] if at < len(self._last) else None

    def counts_after(self, sequence: int) -> dict[str, int]:
        """Returns the number of events after `sequence`, by kind. `sequence` must be the end of a run."""
        at = bisect_right(self._last, sequence)
        if at >= len(self._last):
            return dict.fromkeys(BACKLOG_KINDS, 0)
        return {
            kind: counts[-1] - (counts[at - 1] if at else 0)
            for kind, counts in self._counts.items()
        }
