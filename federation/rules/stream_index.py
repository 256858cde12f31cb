"""A per-stream index that maps events to log offsets, times and backlog counts.

Each run has one entry: its last sequence number, its commit's offset and time, its last event's timestamp, and
cumulative event counts by backlog kind. Entries are stored in arrays at 64 bytes each, so 50,000 single-event commits
use about 3 MB.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence

from federation.events.clock import MAX_AHEAD_MS, ms_to_hlc
from federation.events.codec import BACKLOG_KINDS


class StreamIndex:
    """The index of one stream's runs, in sequence order."""

    __slots__ = ("_commit_times_ms", "_counts", "_hlc_timestamps", "_last_sequences", "_offsets")

    def __init__(self) -> None:
        self._last_sequences = array("Q")
        self._offsets = array("Q")
        self._commit_times_ms = array("Q")
        self._hlc_timestamps = array("Q")
        self._counts = {kind: array("Q") for kind in BACKLOG_KINDS}

    def add(
        self,
        last_sequence: int,
        offset: int,
        time_ms: int,
        kinds: Mapping[str, int],
        hlc_timestamp: int,
    ) -> None:
        """Appends a run from the commit at `offset`. `hlc_timestamp` is the HLC timestamp of the run's last event."""
        # Clamp timestamps from a writer whose clock is ahead.
        max_timestamp = ms_to_hlc(time_ms + MAX_AHEAD_MS)
        self._hlc_timestamps.append(
            max(self.run_timestamp(len(self) - 1), min(hlc_timestamp, max_timestamp))
        )
        self._last_sequences.append(last_sequence)
        self._offsets.append(offset)
        self._commit_times_ms.append(time_ms)
        for kind, counts in self._counts.items():
            counts.append((counts[-1] if counts else 0) + kinds.get(kind, 0))

    def __len__(self) -> int:
        return len(self._last_sequences)

    @property
    def _columns(self) -> tuple[array[int], ...]:
        return (
            self._last_sequences,
            self._offsets,
            self._commit_times_ms,
            self._hlc_timestamps,
            *self._counts.values(),
        )

    def last_sequence(self, run: int) -> int:
        """Returns the last sequence number of the run at the zero-based index `run`."""
        return self._last_sequences[run]

    def find_run(self, sequence: int) -> int:
        """Returns the index of the run that contains an event, or the number of runs if no run contains it."""
        return bisect_left(self._last_sequences, sequence)

    def first_run_after(self, hlc_timestamp: int) -> int:
        """Returns the index of the first run written after `hlc_timestamp`, or the number of runs if there is none."""
        return bisect_right(self._hlc_timestamps, hlc_timestamp)

    def run_timestamp(self, run: int) -> int:
        """Returns the highest timestamp up to the end of the run at index `run`, or 0 for a negative index.

        The result never decreases from one run to the next, even if a clock stepped back.
        """
        return self._hlc_timestamps[run] if run >= 0 else 0

    def clamp_timestamp(self, run_index: int, hlc_timestamp: int) -> int:
        """Clamps an event's timestamp to the time range of the run that contains it."""
        return min(
            max(hlc_timestamp, self.run_timestamp(run_index - 1)), self.run_timestamp(run_index)
        )

    def floor_run_end(self, sequence: int) -> int:
        """Rounds `sequence` down to the end of a run. Returns 0 if no run ends at or before it."""
        index = bisect_right(self._last_sequences, sequence)
        return self._last_sequences[index - 1] if index else 0

    def columns(self, first_index: int, end_index: int) -> tuple[Sequence[int], ...]:
        """Returns a slice of the index as columns: last sequence numbers, offsets, times, timestamps and counts."""
        return tuple(column[first_index:end_index] for column in self._columns)

    def extend(self, columns: Sequence[Sequence[int]]) -> None:
        """Appends runs in the format of `columns`."""
        for column, values in zip(self._columns, columns, strict=True):
            column.extend(values)

    def find_offset(self, sequence: int) -> int | None:
        """Returns the offset of the commit that contains an event, or None if the event is not in the log."""
        index = bisect_left(self._last_sequences, sequence)
        return self._offsets[index] if index < len(self._last_sequences) else None

    def require_offset(self, sequence: int) -> int:
        """Returns the offset of the commit that contains an event. Raises `IndexError` if it is not in the log."""
        return self._offsets[bisect_left(self._last_sequences, sequence)]

    def last_sequence_in_commit(self, offset: int) -> int | None:
        """Returns the stream's last sequence number in the commit at `offset`, or None if it has no events there."""
        index = bisect_right(self._offsets, offset) - 1
        return (
            self._last_sequences[index] if index >= 0 and self._offsets[index] == offset else None
        )

    def last_before(self, time_ms: int) -> int:
        """Returns the sequence number of the last event committed locally before `time_ms`, or 0.

        If the clock stepped back, the result can be too low, but never too high.
        """
        last_sequence = 0
        for sequence, commit_ms in zip(self._last_sequences, self._commit_times_ms, strict=True):
            if commit_ms >= time_ms:
                break
            last_sequence = sequence
        return last_sequence

    def first_after(self, time_ms: int) -> int:
        """Returns the first sequence number in the trailing range of events committed locally after `time_ms`.

        If there are no such events, returns the next unused sequence number.
        """
        index = len(self._last_sequences)
        while index and self._commit_times_ms[index - 1] > time_ms:
            index -= 1
        return (self._last_sequences[index - 1] if index else 0) + 1

    def commit_time_ms(self, sequence: int) -> int | None:
        """Returns an event's local commit time, or None if the event is not in the log."""
        index = bisect_left(self._last_sequences, sequence)
        return self._commit_times_ms[index] if index < len(self._last_sequences) else None

    def counts_after(self, sequence: int) -> dict[str, int]:
        """Returns the number of events after `sequence`, by kind. `sequence` must be the end of a run."""
        index = bisect_right(self._last_sequences, sequence)
        if index >= len(self._last_sequences):
            return dict.fromkeys(BACKLOG_KINDS, 0)
        return {
            kind: counts[-1] - (counts[index - 1] if index else 0)
            for kind, counts in self._counts.items()
        }
