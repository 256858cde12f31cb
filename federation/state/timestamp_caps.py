"""Caps on the timestamps of events from clocks that ran ahead.

A controller above the origin may receive events with timestamps further ahead than normal clock skew explains. It then
writes one cap (`Admission`) into the events' domain, in the commit that receives them. If it does not know yet who
wrote the events, it remembers them with the time of receipt and writes the cap later.

A controller whose own clock was set back caps its own events. It does so once a peer's clock confirms that its clock
had run ahead and is not behind now. The same applies to the copies that a move makes of events that are not capped yet.

The effective time of an event is the minimum of its timestamp and all caps. Caps are replicated, so it is the same
everywhere.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from federation.events.aspects import ADMISSION
from federation.events.clock import MAX_AHEAD_MS, stamp_of, wall_ms_of
from federation.events.codec import Write
from federation.events.identifiers import Key, Lane, Origin, StreamId
from federation.rules.authority import AuthorityTable
from federation.rules.streams import StreamState
from souverix.internal.v1 import event_pb2, facts_pb2

#: Largest number of runs of one stream that wait for a cap. Later runs are added to the last of these.
MAX_UNCAPPED_PER_STREAM = 1000


def cap_key(domain: str, record: facts_pb2.Admission) -> Key[facts_pb2.Admission]:
    """Returns the key under which a cap is written."""
    origin = f"{record.controller}.{record.incarnation}.{record.lane}.{record.first_sequence}"
    return Key(domain, f"admissions/{origin}", ADMISSION)


def cap_of(
    stream: StreamId, ahead: Sequence[int], chain_hash: bytes, received_stamp: int
) -> facts_pb2.Admission:
    """Returns the cap for events of a run. `ahead` holds the numbers of the events that are ahead, in order."""
    return facts_pb2.Admission(
        controller=stream.origin.controller,
        incarnation=stream.origin.incarnation,
        lane=int(stream.lane),
        first_sequence=ahead[0],
        last_sequence=ahead[-1],
        chain_hash=chain_hash,
        received_stamp=received_stamp,
    )


def stands_above(
    table: AuthorityTable, own_domain: str, served: str | None, stream: StreamId
) -> bool:
    """Tells whether the controller of `own_domain` may cap a stream whose origin serves the domain `served`.

    Its domain must include the domain of the events and be above the domain of the origin.
    """
    return (
        served is not None
        and served != own_domain
        and table.is_within(served, own_domain)
        and table.is_within(stream.domain, own_domain)
    )


def caps_ahead(
    own: Mapping[StreamId, StreamState], time_ms: int
) -> Iterator[tuple[StreamId, facts_pb2.Admission]]:
    """Returns the caps for the last events of each stream that were all committed after a time."""
    for stream, stream_state in own.items():
        first = stream_state.index.first_after(time_ms + MAX_AHEAD_MS)
        if first <= stream_state.received:
            ahead = (first, stream_state.received)
            yield stream, cap_of(stream, ahead, stream_state.chain_hash, stamp_of(time_ms))


def uncapped_ms(stream_state: StreamState, record: facts_pb2.Admission) -> int:
    """Returns the time that the controller's own events have without a cap that is still to be written."""
    return (
        wall_ms_of(record.copied_stamp) or stream_state.index.time_ms_of(record.last_sequence) or 0
    )


class TimestampCaps:
    """The recorded caps by stream, and the events that wait for a cap."""

    def __init__(self) -> None:
        #: Recorded caps: (first event, last event, timestamp).
        self.ranges: dict[StreamId, list[tuple[int, int, int]]] = {}
        #: Caps still to be written. It may not be known yet whether this controller must write them.
        self.uncapped: dict[StreamId, list[facts_pb2.Admission]] = {}

    def put(self, domain: str, record: facts_pb2.Admission) -> StreamId:
        """Adds a recorded cap and returns the stream to which it applies."""
        stream = StreamId(domain, Origin(record.controller, record.incarnation), Lane(record.lane))
        entry = (record.first_sequence, record.last_sequence, record.received_stamp)
        ranges = self.ranges.setdefault(stream, [])
        if entry not in ranges:
            ranges.append(entry)
        self._settle(stream, *entry)
        return stream

    def note_ahead(
        self,
        stream: StreamId,
        chain_hash: bytes,
        writes: Sequence[Write | None],
        time_ms: int,
        clock: int,
    ) -> None:
        """Remembers events of a received run that are ahead of both the commit's time and its clock."""
        limit = max(clock, stamp_of(time_ms + MAX_AHEAD_MS))
        ahead = [write.sequence for write in writes if write is not None and write.stamp > limit]
        if not ahead:
            return
        self._add_waiting(stream, cap_of(stream, ahead, chain_hash, max(clock, stamp_of(time_ms))))

    def note_copies(
        self,
        stream: StreamId,
        chain_hash: bytes,
        writes: Sequence[Write | None],
        commit: event_pb2.Commit,
    ) -> None:
        """Remembers a move's copies that are ahead of their commit. A cap on the originals does not cover them."""
        limit = max(commit.clock, stamp_of(commit.time_ms + MAX_AHEAD_MS))
        stamps = {
            write.sequence: write.stamp
            for write in writes
            if write is not None and write.stamp > limit and write.event().HasField("moved_from")
        }
        if stamps:
            record = cap_of(
                stream, list(stamps), chain_hash, max(commit.clock, stamp_of(commit.time_ms))
            )
            record.copied_stamp = max(stamps.values())
            self._add_waiting(stream, record)

    def note_clock_set_back(
        self, own: Mapping[StreamId, StreamState], commit: event_pb2.Commit
    ) -> None:
        """Handles a commit whose clock went back.

        Either own events of later commits were ahead, or the clock is behind now. Events made no later than the commit
        were not ahead.
        """
        # The clock follows the parent's, which can be corrected before the own wall clock.
        time_ms = min(commit.time_ms, wall_ms_of(commit.clock))
        for stream, stream_state in own.items():
            waiting = [
                record
                for record in self.uncapped.pop(stream, ())
                if uncapped_ms(stream_state, record) > time_ms
            ]
            if waiting:
                self.uncapped[stream] = waiting
        for stream, record in caps_ahead(own, time_ms):
            waiting = self.uncapped.setdefault(stream, [])
            if len(waiting) < MAX_UNCAPPED_PER_STREAM:
                waiting.append(record)

    def effective_stamp(self, domain: str, lane: Lane, write: Write) -> int:
        """Returns the write's timestamp, limited by all caps that cover it."""
        if not self.ranges:
            return write.stamp
        ranges = self.ranges.get(StreamId(domain, write.origin, lane))
        if not ranges:
            return write.stamp
        return min(
            [write.stamp, *(cap for first, last, cap in ranges if first <= write.sequence <= last)]
        )

    def _add_waiting(self, stream: StreamId, record: facts_pb2.Admission) -> None:
        waiting = self.uncapped.setdefault(stream, [])
        if len(waiting) < MAX_UNCAPPED_PER_STREAM:
            waiting.append(record)
        else:
            waiting[-1].last_sequence = record.last_sequence
            waiting[-1].received_stamp = record.received_stamp
            waiting[-1].copied_stamp = max(waiting[-1].copied_stamp, record.copied_stamp)

    def _settle(self, stream: StreamId, first: int, last: int, cap: int) -> None:
        """Removes waiting entries that this cap covers with an equal or lower timestamp."""
        waiting = self.uncapped.get(stream)
        if waiting is None:
            return
        left = [
            record
            for record in waiting
            if not (
                first <= record.first_sequence
                and record.last_sequence <= last
                and cap <= record.received_stamp
            )
        ]
        if left:
            self.uncapped[stream] = left
        else:
            del self.uncapped[stream]
