"""Derives outages from the records of a link, and tells which events belong to one (decision 159).

At an end of the link, these are the events that were committed here from the last contact until both were in sync
again. That needs no other clock. Elsewhere, the order of arrival also shows the delays of other links, so the writers'
timestamps decide. Times are in milliseconds since the epoch.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from federation.events.clock import MAX_AHEAD_MS, hlc_to_ms
from federation.events.identifiers import StreamId
from federation.rules.streams import StreamState
from souverix.internal.v1 import facts_pb2

#: The time and the offset of what has not happened yet.
NEVER = 1 << 62

#: Both ends record the end of an outage within this time: each looks once a second, and the record has to travel.
SAME_END_MS = 5_000


class LinkRecord(NamedTuple):
    """What one end has recorded about a link, with the offset and the time of its commit here."""

    link: facts_pb2.PeerLink
    offset: int
    arrival_ms: int

    @property
    def is_up(self) -> bool:
        """Whether the link is open from now on."""
        return self.link.state != facts_pb2.PEER_LINK_STATE_DOWN

    @property
    def is_in_sync(self) -> bool:
        """Whether all that waited has arrived."""
        return self.is_up or self.link.HasField("next_sync_time")


class Period(NamedTuple):
    """One outage. Its times are by the clock of the end that recorded it."""

    #: 0: not known.
    start_ms: int
    end_ms: int = NEVER
    #: The commits with its first and its last record.
    start_offset: int = NEVER
    end_offset: int = NEVER
    #: When its last record was committed here.
    arrival_ms: int = NEVER
    is_planned: bool = False
    #: The same outage as the farther end has recorded it.
    far: Period | None = None

    def ending_at(self, end_ms: int) -> Period:
        """Returns a period of the same length with another end."""
        return self._replace(start_ms=max(0, self.start_ms + end_ms - self.end_ms), end_ms=end_ms)

    def overlaps(self, other: Period) -> bool:
        """Tells whether two periods have some time in common."""
        return self.start_ms < other.end_ms and other.start_ms < self.end_ms


def periods_of(records: Iterable[LinkRecord]) -> Iterator[Period]:
    """Yields the outages in the records of one end. Both are ordered oldest first."""
    period = None
    for record in records:
        time_ms = record.link.time.ToMilliseconds()
        if not record.is_in_sync:
            heard_ms = record.link.last_heard_time.ToMilliseconds()
            period = period or Period(heard_ms, start_offset=record.offset)
            period = period._replace(is_planned=False)
            continue
        if period is not None:
            yield period._replace(
                end_ms=time_ms, end_offset=record.offset, arrival_ms=record.arrival_ms
            )
        # What this sync has brought in its last millisecond belongs to the time before it.
        planned = Period(time_ms + 1, start_offset=record.offset, is_planned=True)
        period = None if record.is_up else planned
    if period is not None:
        yield period


def joined(near: Sequence[Period], far: Iterable[Period], *, is_end: bool) -> list[Period]:
    """Returns the outages of both ends, each once, newest first. An end that was not running has recorded none.

    `near` is ordered oldest first. `is_end`: this controller is the nearer end.
    """
    periods = list(near)
    for each in far:
        # The index of a stream limits timestamps in the same way.
        dated = each.ending_at(min(each.end_ms, each.arrival_ms + MAX_AHEAD_MS))
        placed = each.ending_at(each.arrival_ms) if is_end else dated
        by_time = bisect_left(near, placed.end_ms, key=lambda period: period.start_ms) - 1
        by_arrival = bisect_left(near, each.arrival_ms - SAME_END_MS, key=lambda p: p.arrival_ms)
        if by_time >= 0 and near[by_time].overlaps(placed):
            periods[by_time] = near[by_time]._replace(far=dated)
        elif (
            by_arrival < len(near)
            and near[by_arrival].arrival_ms <= each.arrival_ms + SAME_END_MS
            and periods[by_arrival].far is None
        ):
            periods[by_arrival] = near[by_arrival]._replace(far=dated)
        else:
            periods.append(placed._replace(far=dated))
    return sorted(periods, key=lambda period: (period.end_offset, period.start_ms), reverse=True)


def has_delayed(period: Period, held: StreamState, listed: range) -> bool:
    """Tells whether a stream has events after those `listed` that were made during an outage, by their timestamps."""
    later, made_ms = range(listed.stop, held.received + 1), partial(_made_ms, held)
    first = bisect_left(later, period.start_ms, key=made_ms)
    return first < bisect_left(later, period.end_ms - SAME_END_MS, key=made_ms)


def _made_ms(held: StreamState, number: int) -> int:
    return hlc_to_ms(held.index.made_by(held.index.run_of(number)))


def events_in(
    period: Period, stream: StreamId, held: StreamState, far_end: str, *, is_end: bool
) -> range:
    """Returns the numbers of a stream's received events that belong to an outage."""
    index, numbers = held.index, range(1, held.received + 1)
    made_ms = partial(_made_ms, held)
    own = period.far if stream.origin.controller == far_end else None
    last_made = bisect_right(numbers, (own or period).end_ms, key=made_ms)
    if not is_end:
        return numbers[bisect_left(numbers, (own or period).start_ms, key=made_ms) : last_made]
    # Offsets, where there are some: this controller's clock may have been set meanwhile.
    noticed = bisect_right(numbers, period.start_offset, key=index.offset_holding)
    first = bisect_left(numbers[:noticed], period.start_ms, key=lambda n: index.time_ms_of(n) or 0)
    last = bisect_right(numbers, period.end_offset, key=index.offset_holding)
    # The lanes travel independently, so some events arrive after the farther end's record.
    return numbers[first : max(last, last_made) if own else last]
