"""Derives outages from a link's records, and determines which events belong to each outage.

Both endpoints of a link record its state. The *near* end is the endpoint closer to this controller, or this controller
itself. The *far* end is the other endpoint. Times are in milliseconds since the epoch.

Invariant: at an endpoint, an outage includes every event committed locally between the last contact and the moment when
both sides were in sync again, regardless of other controllers' clocks. For example, a region last hears from a zone at
10:00 and has caught up at 12:00. A zone event that arrives at 11:59 belongs to the outage, even if the zone's clock
dated it 09:00.

At any other controller, arrival times also reflect delays on other links, so the writers' timestamps are used instead.
This design is specific to Souverix.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from federation.events.clock import MAX_AHEAD_MS, hlc_to_ms
from federation.events.identifiers import StreamId
from federation.rules.streams import StreamState
from souverix.internal.v1 import records_pb2

#: Sentinel time and offset for something that has not happened yet.
NEVER = 1 << 62

#: Both endpoints record the end of an outage within this time. It covers their one-second polling and the transit time.
END_TOLERANCE_MS = 5_000


class LinkRecord(NamedTuple):
    """A link state recorded by one endpoint, with the offset and time of its local commit."""

    link: records_pb2.PeerLink
    offset: int
    arrival_ms: int

    @property
    def is_up(self) -> bool:
        """Whether the link is up after this record."""
        return self.link.state != records_pb2.PEER_LINK_STATE_DOWN

    @property
    def is_in_sync(self) -> bool:
        """Whether the entire backlog had been synced."""
        return self.is_up or self.link.HasField("next_sync_time")


class OutagePeriod(NamedTuple):
    """One outage. Times are according to the clock of the endpoint that recorded it."""

    #: 0 if unknown.
    start_ms: int
    end_ms: int = NEVER
    #: The log offsets of the outage's first and last records.
    start_offset: int = NEVER
    end_offset: int = NEVER
    #: When the outage's last record was committed locally.
    arrival_ms: int = NEVER
    is_planned: bool = False
    #: The same outage as recorded by the far end.
    far: OutagePeriod | None = None

    def shift_to_end(self, end_ms: int) -> OutagePeriod:
        """Returns this period shifted so that it ends at `end_ms`."""
        return self._replace(start_ms=max(0, self.start_ms + end_ms - self.end_ms), end_ms=end_ms)

    def overlaps(self, other: OutagePeriod) -> bool:
        """Returns whether two periods overlap."""
        return self.start_ms < other.end_ms and other.start_ms < self.end_ms


def derive_periods(records: Iterable[LinkRecord]) -> Iterator[OutagePeriod]:
    """Yields the outages in one endpoint's records. The records and the outages are both ordered oldest first."""
    period = None
    for record in records:
        time_ms = record.link.time.ToMilliseconds()
        if not record.is_in_sync:
            last_contact_ms = record.link.last_heard_time.ToMilliseconds()
            period = period or OutagePeriod(last_contact_ms, start_offset=record.offset)
            period = period._replace(is_planned=False)
            continue
        if period is not None:
            yield period._replace(end_ms=time_ms, end_offset=record.offset, arrival_ms=record.arrival_ms)
        # Events synced in the last millisecond of this connection belong to the preceding outage.
        planned_period = OutagePeriod(time_ms + 1, start_offset=record.offset, is_planned=True)
        period = None if record.is_up else planned_period
    if period is not None:
        yield period


def merge_periods(
    near_periods: Sequence[OutagePeriod], far: Iterable[OutagePeriod], *, is_link_endpoint: bool
) -> list[OutagePeriod]:
    """Merges the outages recorded by both endpoints, newest first and without duplicates.

    Both lists are needed because an endpoint records nothing while it is down. `near_periods` must be oldest first.
    `is_link_endpoint` is true if this controller is an endpoint of the link.
    """
    periods = list(near_periods)
    for far_period in far:
        # Cap timestamps in the same way as the stream index.
        capped_period = far_period.shift_to_end(min(far_period.end_ms, far_period.arrival_ms + MAX_AHEAD_MS))
        local_period = far_period.shift_to_end(far_period.arrival_ms) if is_link_endpoint else capped_period
        time_index = bisect_left(near_periods, local_period.end_ms, key=lambda period: period.start_ms) - 1
        arrival_index = bisect_left(
            near_periods, far_period.arrival_ms - END_TOLERANCE_MS, key=lambda candidate: candidate.arrival_ms
        )
        if time_index >= 0 and near_periods[time_index].overlaps(local_period):
            periods[time_index] = near_periods[time_index]._replace(far=capped_period)
        elif (
            arrival_index < len(near_periods)
            and near_periods[arrival_index].arrival_ms <= far_period.arrival_ms + END_TOLERANCE_MS
            and periods[arrival_index].far is None
        ):
            periods[arrival_index] = near_periods[arrival_index]._replace(far=capped_period)
        else:
            periods.append(local_period._replace(far=capped_period))
    return sorted(periods, key=lambda period: (period.end_offset, period.start_ms), reverse=True)


def has_delayed_events(period: OutagePeriod, stream_state: StreamState, listed_sequences: range) -> bool:
    """Returns whether a stream has events after the `listed_sequences` range whose timestamps fall
    within the outage.
    """
    later_sequences, write_time_ms = (
        range(listed_sequences.stop, stream_state.received + 1),
        partial(_write_time_ms, stream_state),
    )
    first_index = bisect_left(later_sequences, period.start_ms, key=write_time_ms)
    return first_index < bisect_left(later_sequences, period.end_ms - END_TOLERANCE_MS, key=write_time_ms)


def _write_time_ms(stream_state: StreamState, sequence: int) -> int:
    return hlc_to_ms(stream_state.index.batch_timestamp(stream_state.index.find_batch(sequence)))


def find_outage_events(
    period: OutagePeriod, stream: StreamId, stream_state: StreamState, far_end: str, *, is_link_endpoint: bool
) -> range:
    """Returns the sequence numbers of a stream's received events that belong to an outage.

    Args:
        period: The outage.
        stream: The event stream.
        stream_state: This controller's state for the stream, including its index.
        far_end: The ID of the controller at the far end of the link.
        is_link_endpoint: Whether this controller is an endpoint. If not, only the writers' timestamps are used.
    """
    index, sequences = stream_state.index, range(1, stream_state.received + 1)
    write_time_ms = partial(_write_time_ms, stream_state)
    writer_period = period.far if stream.origin.controller == far_end else None
    last_written = bisect_right(sequences, (writer_period or period).end_ms, key=write_time_ms)
    if not is_link_endpoint:
        return sequences[bisect_left(sequences, (writer_period or period).start_ms, key=write_time_ms) : last_written]
    # Prefer log offsets to times, because this controller's clock may have been adjusted during the outage.
    detection_index = bisect_right(sequences, period.start_offset, key=index.require_offset)
    first_index = bisect_left(
        sequences[:detection_index], period.start_ms, key=lambda sequence: index.commit_time_ms(sequence) or 0
    )
    end_index = bisect_right(sequences, period.end_offset, key=index.require_offset)
    # Lanes are synced independently, so some events arrive after the far end's link record.
    return sequences[first_index : max(end_index, last_written) if writer_period else end_index]
