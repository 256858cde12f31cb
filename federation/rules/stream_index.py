"""A per-stream index that maps events to log offsets, times and backlog counts.

Each batch has one entry: its last sequence number, its commit's offset and time, its last event's timestamp, and
cumulative event counts by backlog kind.

Entries are never removed, so they are grouped into pages, as in a B-tree with two levels. The last page, the *tail*,
always contains the newest batch. Earlier pages are *closed*: they are immutable and compressed, and are evicted from
memory once a checkpoint contains them. Only their *bounds* remain, which direct each search to a single page.
"""

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache

from federation.events.clock import MAX_AHEAD_MS, ms_to_hlc
from federation.events.codec import BACKLOG_KINDS
from federation.rules.packed_columns import Columns, pack_columns, unpack_columns

#: A decoded page takes 16 KiB, and its bounds take 40 bytes. This number is part of the checkpoint format.
BATCHES_PER_PAGE = 256

# The columns of a page. The counts follow in the order of `BACKLOG_KINDS`. Only the commit time can decrease.
_SEQUENCE, _OFFSET, _TIMESTAMP, _TIME_MS, _FIRST_COUNT = range(5)

# The bounds have one row per closed page. For each of the first four columns, a row has the highest value in that page
# or any earlier one. The last column has the lowest commit time in that page alone.
_MIN_TIME_MS = 4

_unpack_unstored_page = lru_cache(maxsize=64)(unpack_columns)


class StreamIndex:
    """The index of one stream's batches, in sequence order.

    A query about an old batch may load a page from the store, and then raises the store's error if the page is damaged.
    """

    __slots__ = ("_bounds", "_load_page", "_tail", "_unstored_pages")

    #: Returns an evicted page by number. Set when the first page is evicted.
    _load_page: Callable[[int], Columns]

    def __init__(self) -> None:
        self._tail = _create_columns(_FIRST_COUNT + len(BACKLOG_KINDS))
        self._bounds = _create_columns(_MIN_TIME_MS + 1)
        #: The closed pages that have not been evicted, packed, by page number.
        self._unstored_pages: dict[int, bytes] = {}

    def add(self, last_sequence: int, offset: int, time_ms: int, kinds: Mapping[str, int], hlc_timestamp: int) -> None:
        """Appends a batch from the commit at `offset`. `hlc_timestamp` is the highest HLC timestamp in the batch."""
        previous = self._tail
        length = len(previous[_SEQUENCE])
        if length == BATCHES_PER_PAGE:
            self._close_tail()
        tail = self._tail
        tail[_SEQUENCE].append(last_sequence)
        tail[_OFFSET].append(offset)
        tail[_TIME_MS].append(time_ms)
        # Clamp timestamps from a writer whose clock is ahead.
        hlc_timestamp = min(hlc_timestamp, ms_to_hlc(time_ms + MAX_AHEAD_MS))
        tail[_TIMESTAMP].append(max(previous[_TIMESTAMP][-1] if length else 0, hlc_timestamp))
        for column, kind in enumerate(BACKLOG_KINDS, _FIRST_COUNT):
            tail[column].append((previous[column][-1] if length else 0) + kinds.get(kind, 0))

    def __len__(self) -> int:
        return self.closed_page_count * BATCHES_PER_PAGE + len(self._tail[_SEQUENCE])

    # Queries.

    def last_sequence(self, batch: int) -> int:
        """Returns the last sequence number of the batch at the zero-based index `batch`."""
        return self._read(_SEQUENCE, batch)

    def find_batch(self, sequence: int) -> int:
        """Returns the index of the batch that contains an event, or the number of batches if no batch contains it."""
        return self._count_below(_SEQUENCE, sequence)

    def first_batch_after(self, hlc_timestamp: int) -> int:
        """Returns the index of the first batch written after `hlc_timestamp`, or the number of batches if there is
        none.
        """
        return self._count_below(_TIMESTAMP, hlc_timestamp + 1)

    def batch_timestamp(self, batch: int) -> int:
        """Returns the highest timestamp up to the end of the batch at index `batch`, or 0 for a negative index.

        The result never decreases from one batch to the next, even if a clock stepped back.
        """
        return self._read(_TIMESTAMP, batch) if batch >= 0 else 0

    def clamp_timestamp(self, batch_index: int, hlc_timestamp: int) -> int:
        """Clamps an event's timestamp to the time range of the batch that contains it."""
        return min(max(hlc_timestamp, self.batch_timestamp(batch_index - 1)), self.batch_timestamp(batch_index))

    def find_offset(self, sequence: int) -> int | None:
        """Returns the offset of the commit that contains an event, or None if the event is not in the log."""
        return self._read_for_event(_OFFSET, sequence)

    def require_offset(self, sequence: int) -> int:
        """Returns the offset of the commit that contains an event. Raises `IndexError` if it is not in the log."""
        offset = self._read_for_event(_OFFSET, sequence)
        if offset is None:
            raise IndexError(f"event {sequence} is not in the log")
        return offset

    def last_sequence_in_commit(self, offset: int) -> int | None:
        """Returns the stream's last sequence number in the commit at `offset`, or None if it has no events there."""
        batch = self._count_below(_OFFSET, offset + 1) - 1
        return self.last_sequence(batch) if batch >= 0 and self._read(_OFFSET, batch) == offset else None

    def last_before(self, time_ms: int) -> int:
        """Returns the sequence number of the last event committed locally before `time_ms`, or 0.

        If the clock stepped back, the result can be too low, but never too high.
        """
        page = bisect_left(self._bounds[_TIME_MS], time_ms)
        times_ms, row = self.read_page(page)[_TIME_MS], 0
        while row < len(times_ms) and times_ms[row] < time_ms:
            row += 1
        return self._sequence_before(page * BATCHES_PER_PAGE + row)

    def first_after(self, time_ms: int) -> int:
        """Returns the first sequence number in the trailing range of events committed locally after `time_ms`.

        If there are no such events, returns the next unused sequence number.
        """
        min_times_ms = self._bounds[_MIN_TIME_MS]
        for page in range(len(min_times_ms), -1, -1):
            if page == len(min_times_ms) or min_times_ms[page] <= time_ms:
                columns = self.read_page(page)
                for row in reversed(range(len(columns[_TIME_MS]))):
                    if columns[_TIME_MS][row] <= time_ms:
                        return columns[_SEQUENCE][row] + 1
        return 1

    def commit_time_ms(self, sequence: int) -> int | None:
        """Returns an event's local commit time, or None if the event is not in the log."""
        return self._read_for_event(_TIME_MS, sequence)

    def counts_after(self, sequence: int) -> dict[str, int]:
        """Returns the number of events after `sequence`, by kind. `sequence` must be the end of a batch."""
        batch = self.find_batch(sequence + 1)
        if batch == len(self):
            return dict.fromkeys(BACKLOG_KINDS, 0)
        return {
            kind: self._tail[column][-1] - (self._read(column, batch - 1) if batch else 0)
            for column, kind in enumerate(BACKLOG_KINDS, _FIRST_COUNT)
        }

    def _read(self, column: int, batch: int) -> int:
        page, row = divmod(range(len(self))[batch], BATCHES_PER_PAGE)
        return self.read_page(page)[column][row]

    def _read_for_event(self, column: int, sequence: int) -> int | None:
        columns = self.read_page(bisect_left(self._bounds[_SEQUENCE], sequence))
        row = bisect_left(columns[_SEQUENCE], sequence)
        return columns[column][row] if row < len(columns[column]) else None

    def _count_below(self, sorted_column: int, value: int) -> int:
        page = bisect_left(self._bounds[sorted_column], value)
        return page * BATCHES_PER_PAGE + bisect_left(self.read_page(page)[sorted_column], value)

    def _sequence_before(self, batch: int) -> int:
        return self.last_sequence(batch - 1) if batch else 0

    # Pages and checkpoints.

    @property
    def closed_page_count(self) -> int:
        """The number of closed pages, which is also the tail's page number."""
        return len(self._bounds[_SEQUENCE])

    def read_page(self, page: int) -> Columns:
        """Returns a closed page or the tail. The caller must not modify it."""
        if page == len(self._bounds[_SEQUENCE]):
            return self._tail
        packed = self._unstored_pages.get(page)
        return self._load_page(page) if packed is None else _unpack_unstored_page(packed)

    def get_packed_page(self, page: int) -> bytes:
        """Returns a closed page in the format of `pack_columns`. Raises `KeyError` if it was evicted."""
        return self._unstored_pages[page]

    def copy_tail(self) -> Columns:
        """Returns a copy of the tail."""
        return [column[:] for column in self._tail]

    def copy_bounds(self, first_page: int, end_page: int) -> Columns:
        """Returns the bounds of the closed pages from `first_page` up to, but excluding, `end_page`."""
        return [column[first_page:end_page] for column in self._bounds]

    def evict(self, end_page: int, load_page: Callable[[int], Columns]) -> None:
        """Drops the pages before `end_page` from memory. From now on, `load_page` must return them by number."""
        self._load_page = load_page
        self._unstored_pages = {page: packed for page, packed in self._unstored_pages.items() if page >= end_page}

    @classmethod
    def restore(cls, tail: Columns, bounds: Iterable[Columns], load_page: Callable[[int], Columns]) -> StreamIndex:
        """Rebuilds an index from its tail and consecutive slices of its bounds, with all closed pages evicted."""
        index = cls()
        index._tail, index._load_page = tail, load_page
        for bounds_slice in bounds:
            for column, values in zip(index._bounds, bounds_slice, strict=True):
                column.extend(values)
        return index

    def _close_tail(self) -> None:
        tail, bounds = self._tail, self._bounds
        self._unstored_pages[self.closed_page_count] = pack_columns(tail)
        for column in (_SEQUENCE, _OFFSET, _TIMESTAMP, _TIME_MS):
            bounds[column].append(max(bounds[column][-1:] + tail[column]))
        bounds[_MIN_TIME_MS].append(min(tail[_TIME_MS]))
        self._tail = _create_columns(len(tail))


def _create_columns(count: int) -> Columns:
    return [array("Q") for _ in range(count)]
