"""Caps event timestamps that are in the future, so that a fast clock cannot win every conflict.

When an upstream controller receives events that are further ahead than normal clock skew can explain, it writes a cap
(a `TimestampCap` record) to the events' domain in the same commit. If the writer is not known yet, the controller
remembers the time of receipt and writes the cap later.

A controller whose clock has stepped back caps its own events, once a peer's clock confirms that the old time was wrong
rather than the new one. The same applies to the copies that a move or a repair makes of such events.

An event's effective timestamp is the minimum of its own timestamp and all caps that cover it. Caps are replicated, so
every controller computes the same value.
"""

from collections.abc import Iterator, Mapping, Sequence

from federation.events.aspects import TIMESTAMP_CAP
from federation.events.clock import MAX_AHEAD_MS, hlc_to_ms, ms_to_hlc
from federation.events.codec import Write
from federation.events.identifiers import Key, Lane, Origin, StreamId
from federation.rules.authority import AuthorityTable
from federation.rules.streams import StreamState
from souverix.internal.v1 import event_pb2, records_pb2

#: Maximum number of pending caps per stream. Further batches are merged into the last pending cap.
MAX_UNCAPPED_PER_STREAM = 1000


def cap_key(domain: str, record: records_pb2.TimestampCap) -> Key[records_pb2.TimestampCap]:
    """Returns the key under which a timestamp cap is stored."""
    origin = f"{record.controller}.{record.incarnation}.{record.lane}.{record.first_sequence}"
    return Key(domain, f"timestamp-caps/{origin}", TIMESTAMP_CAP)


def build_cap(
    stream: StreamId, future_sequences: Sequence[int], chain_hash: bytes, received_hlc: int
) -> records_pb2.TimestampCap:
    """Builds a timestamp cap. `future_sequences` are the sorted sequence numbers of the events to cap."""
    return records_pb2.TimestampCap(
        controller=stream.origin.controller,
        incarnation=stream.origin.incarnation,
        lane=int(stream.lane),
        first_sequence=future_sequences[0],
        last_sequence=future_sequences[-1],
        chain_hash=chain_hash,
        received_hlc=received_hlc,
    )


def can_cap_stream(table: AuthorityTable, own_domain: str, writer_domain: str | None, stream: StreamId) -> bool:
    """Returns whether the controller of `own_domain` may cap the timestamps in `stream`.

    The stream must be in that controller's subtree, and must have been written by a downstream controller.
    `writer_domain` is the domain of the stream's writer.
    """
    return (
        writer_domain is not None
        and writer_domain != own_domain
        and table.is_within(writer_domain, own_domain)
        and table.is_within(stream.domain, own_domain)
    )


def caps_for_future_events(
    local_streams: Mapping[StreamId, StreamState], time_ms: int
) -> Iterator[tuple[StreamId, records_pb2.TimestampCap]]:
    """Yields a timestamp cap for each stream whose latest events are more than `MAX_AHEAD_MS` ahead of `time_ms`."""
    for stream, stream_state in local_streams.items():
        first_sequence = stream_state.index.first_after(time_ms + MAX_AHEAD_MS)
        if first_sequence <= stream_state.received:
            future_range = (first_sequence, stream_state.received)
            yield (stream, build_cap(stream, future_range, stream_state.chain_hash, ms_to_hlc(time_ms)))


def original_time_ms(stream_state: StreamState, record: records_pb2.TimestampCap) -> int:
    """Returns the uncorrected time of the events that a pending timestamp cap covers, in Unix milliseconds."""
    return hlc_to_ms(record.copied_hlc) or stream_state.index.commit_time_ms(record.last_sequence) or 0


class TimestampCaps:
    """The recorded and pending timestamp caps, by stream."""

    def __init__(self) -> None:
        #: Recorded caps: (first event, last event, timestamp).
        self.ranges: dict[StreamId, list[tuple[int, int, int]]] = {}
        #: Pending caps. It may not be known yet whether this controller is responsible for writing them.
        self.uncapped: dict[StreamId, list[records_pb2.TimestampCap]] = {}

    def put(self, domain: str, record: records_pb2.TimestampCap) -> StreamId:
        """Adds a recorded cap and returns the stream to which it applies."""
        stream = StreamId(domain, Origin(record.controller, record.incarnation), Lane(record.lane))
        entry = (record.first_sequence, record.last_sequence, record.received_hlc)
        ranges = self.ranges.setdefault(stream, [])
        if entry not in ranges:
            ranges.append(entry)
        self._remove_covered(stream, *entry)
        return stream

    def track_future_events(
        self, stream: StreamId, chain_hash: bytes, writes: Sequence[Write | None], time_ms: int, hlc_timestamp: int
    ) -> None:
        """Adds a pending cap for any received events whose timestamps are in the future.

        Args:
            stream: The stream that the events belong to.
            chain_hash: The chain hash at the end of the batch.
            writes: The batch's decoded events.
            time_ms: The wall-clock time of the receiving commit, in milliseconds since the epoch.
            hlc_timestamp: The HLC timestamp of the receiving commit. An event must be ahead of both times to be capped.
        """
        max_timestamp = max(hlc_timestamp, ms_to_hlc(time_ms + MAX_AHEAD_MS))
        future_sequences = [write.sequence for write in writes if write is not None and write.hlc > max_timestamp]
        if not future_sequences:
            return
        self._add_pending(
            stream, build_cap(stream, future_sequences, chain_hash, max(hlc_timestamp, ms_to_hlc(time_ms)))
        )

    def track_future_copies(
        self, stream: StreamId, chain_hash: bytes, writes: Sequence[Write | None], commit: event_pb2.Commit
    ) -> None:
        """Adds a pending cap for events that a move or a repair copied with future timestamps.

        A cap on the original events would not apply to the copies.

        Args:
            stream: The local stream that contains the copies.
            chain_hash: The chain hash at the end of the batch.
            writes: The batch's decoded events.
            commit: The enclosing commit, whose time is used as the cap.
        """
        max_timestamp = max(commit.clock, ms_to_hlc(commit.time_ms + MAX_AHEAD_MS))
        timestamps = {write.sequence: write.hlc for write in writes if write is not None and write.hlc > max_timestamp}
        if timestamps:
            record = build_cap(stream, list(timestamps), chain_hash, max(commit.clock, ms_to_hlc(commit.time_ms)))
            record.copied_hlc = max(timestamps.values())
            self._add_pending(stream, record)

    def handle_clock_regression(self, local_streams: Mapping[StreamId, StreamState], commit: event_pb2.Commit) -> None:
        """Updates the pending caps on local streams when a commit's clock is lower than the previous commit's.

        Either the clock used to be ahead or it is now behind, so events dated after the commit may need a cap. Events
        dated at or before the commit do not.
        """
        # The HLC follows the parent's clock, which may be corrected before the local wall clock is.
        time_ms = min(commit.time_ms, hlc_to_ms(commit.clock))
        for stream, stream_state in local_streams.items():
            pending_records = [
                record for record in self.uncapped.pop(stream, ()) if original_time_ms(stream_state, record) > time_ms
            ]
            if pending_records:
                self.uncapped[stream] = pending_records
        for stream, record in caps_for_future_events(local_streams, time_ms):
            pending_records = self.uncapped.setdefault(stream, [])
            if len(pending_records) < MAX_UNCAPPED_PER_STREAM:
                pending_records.append(record)

    def effective_hlc(self, domain: str, lane: Lane, write: Write) -> int:
        """Returns the write's timestamp, limited by all caps that cover it."""
        if not self.ranges:
            return write.hlc
        ranges = self.ranges.get(StreamId(domain, write.origin, lane))
        if not ranges:
            return write.hlc
        return min(
            [
                write.hlc,
                *(
                    cap
                    for first_sequence, last_sequence, cap in ranges
                    if first_sequence <= write.sequence <= last_sequence
                ),
            ]
        )

    def _add_pending(self, stream: StreamId, record: records_pb2.TimestampCap) -> None:
        pending_records = self.uncapped.setdefault(stream, [])
        if len(pending_records) < MAX_UNCAPPED_PER_STREAM:
            pending_records.append(record)
        else:
            pending_records[-1].last_sequence = record.last_sequence
            pending_records[-1].received_hlc = record.received_hlc
            pending_records[-1].copied_hlc = max(pending_records[-1].copied_hlc, record.copied_hlc)

    def _remove_covered(self, stream: StreamId, first_sequence: int, last_sequence: int, cap: int) -> None:
        """Removes the pending timestamp caps that are redundant now that the given cap has been recorded."""
        pending_records = self.uncapped.get(stream)
        if pending_records is None:
            return
        remaining_records = [
            record
            for record in pending_records
            if not (
                first_sequence <= record.first_sequence
                and record.last_sequence <= last_sequence
                and cap <= record.received_hlc
            )
        ]
        if remaining_records:
            self.uncapped[stream] = remaining_records
        else:
            del self.uncapped[stream]
