"""Selects the events that a peer is missing, and packs them into frames or bundle batches.

The outbox keeps cursors into the log, but the driver does the reading and passes in the commits. Most commits of a
controller with many children concern only one child, so the cursors use the stream indexes to skip the other commits.

Control events have priority. Batches in other lanes are deferred while unread control events remain in the log, apart
from a small amount that keeps the link busy. If the deferred batches reach the memory limit, a second cursor scans
ahead for control events only, and the skipped commits are read again later. A bundle arrives as a whole, so it is
simply written in log order.

A session uses small frames until it has measured that its link is fast, because the peer can apply nothing from an
incomplete frame. There are only two frame sizes, because a session can resume an interrupted frame only if it builds an
identical one.

Consecutive batches with the same stream, signing key and writer epoch are joined into one batch with the last
signature. The receiver then verifies one signature for a thousand single-event commits. Event bytes are never modified.
"""

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

from federation.events.chain import can_join
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import Lane, StreamId
from federation.rules.stream_index import StreamIndex
from federation.state.state import FederationState
from federation.sync.link.transport import Transport
from souverix.internal.v1 import event_pb2, sync_pb2

#: Maximum size of a joined batch. It is half of what a receiver accepts, which leaves space for one more batch.
MAX_JOINED_BYTES = 256 * 1024

#: Maximum batches per frame. The receiver verifies a signature for each batch, and commits a frame in one step.
MAX_BATCHES_PER_FRAME = 64

#: Maximum unacknowledged backlog while unread control events remain in the log. At half the peer's credit, it keeps the
#: peer busy during the next log read, and limits how long an urgent event waits on a slow link.
LEAD_BYTES = 1024 * 1024

#: Minimum distance between the split points of a joined batch. A new control event has to wait for the bytes already in
#: flight, so while control events are being written, the backlog is sent one part at a time. A receiver processes a
#: part in about 10 ms.
PART_BYTES = 32 * 1024

#: Maximum bytes of other events that may share a frame with control events, and so delay them.
SHARED_BYTES = 4 * 1024

#: A link is considered slow if sending a full frame takes longer than this, or if its rate is still unknown.
SLOW_LINK_FRAME_S = 5.0

#: If the next control event is more than this many commits ahead, it is read separately. Over shorter distances,
#: reading sequentially is just as fast.
CONTROL_SEEK_COMMITS = 256

#: If the peer is missing less than one batch in this many commits, seeking to each batch is faster than reading the log
#: sequentially.
SPARSE_COMMITS_PER_BATCH = 16

#: Default maximum events per joined batch, which the sync strategy can override. `MAX_JOINED_BYTES` also applies.
DEFAULT_BATCH_EVENTS = 2000


@dataclass(frozen=True, slots=True)
class ReadLog:
    """A request for the driver to read commits from `first_offset`. With `control_only`, other lanes are ignored."""

    first_offset: int
    control_only: bool
    #: True if the peer needs few of the following commits, so that reading far ahead would be wasted.
    is_sparse: bool = False


class BatchesFrame(NamedTuple):
    """A frame of batches, the size of its events in bytes, and whether control events may overtake it."""

    frame: sync_pb2.Frame
    size: int
    is_backlog: bool


class _SplitPoint(NamedTuple):
    """A point at which a joined batch can be split, with the count, size and signature of the preceding events."""

    events: int
    size: int
    signature: event_pb2.BatchSignature


@dataclass(slots=True)
class _JoinedBatch:
    """Consecutive events of one stream, with the signature of the last one."""

    stream: StreamId
    first_sequence: int
    signature: event_pb2.BatchSignature
    events: list[bytes] = field(default_factory=list)
    size: int = 0
    #: Split points in order, at least `PART_BYTES` apart.
    split_points: list[_SplitPoint] = field(default_factory=list)
    #: Collapsed batches are joined only to each other, because other events could then no longer be verified.
    is_collapsed: bool = False
    removed_hlc: int = 0
    #: When the events first arrived, or None if the peer does not need to know.
    arrivals: list[event_pb2.Arrival] | None = None

    def append(self, events: list[bytes], size: int, batch: event_pb2.EventBatch, time_ms: int) -> None:
        """Appends `events`, which must be a suffix of `batch`. `time_ms` is the time of the batch's commit."""
        if self.arrivals is not None:
            self.arrivals += batch.arrivals or [
                event_pb2.Arrival(last_sequence=batch.signature.sequence, time_ms=time_ms)
            ]
        if not self.removed_hlc and self.size - (self.split_points[-1].size if self.split_points else 0) >= PART_BYTES:
            self.split_points.append(_SplitPoint(len(self.events), self.size, self.signature))
        self.events += events
        self.size += size
        self.signature, self.removed_hlc = batch.signature, batch.removed_hlc

    def pop_part(self) -> _JoinedBatch:
        """Removes and returns the events before the first split point."""
        split = self.split_points.pop(0)
        part = _JoinedBatch(self.stream, self.first_sequence, split.signature, self.events[: split.events], split.size)
        self.first_sequence += split.events
        if self.arrivals is not None:
            count = sum(arrival.last_sequence < self.first_sequence for arrival in self.arrivals)
            part.arrivals, self.arrivals = self.arrivals[:count], self.arrivals[count:]
        self.events = self.events[split.events :]
        self.size -= split.size
        self.split_points = [
            _SplitPoint(point.events - split.events, point.size - split.size, point.signature)
            for point in self.split_points
        ]
        return part


@dataclass(slots=True)
class _BatchQueue:
    """Joined batches in the order in which they are sent."""

    batches: deque[_JoinedBatch] = field(default_factory=deque)
    size: int = 0

    def put(self, batch: _JoinedBatch) -> None:
        self.batches.append(batch)
        self.size += batch.size

    def drop(self, lanes: frozenset[Lane]) -> None:
        """Removes all batches in `lanes`."""
        self.batches = deque(batch for batch in self.batches if batch.stream.lane not in lanes)
        self.size = sum(batch.size for batch in self.batches)

    def pop_frame_batches(self, max_bytes: int = MAX_JOINED_BYTES) -> list[_JoinedBatch]:
        """Removes and returns the batches for one frame. If the first batch is too large, returns its first part."""
        if self.batches[0].size > max_bytes:
            return self.pop_part()
        frame_batches = [self.batches.popleft()]
        size = frame_batches[0].size
        while self.batches and size + self.batches[0].size <= max_bytes and len(frame_batches) < MAX_BATCHES_PER_FRAME:
            frame_batches.append(self.batches.popleft())
            size += frame_batches[-1].size
        self.size -= size
        return frame_batches

    def pop_part(self) -> list[_JoinedBatch]:
        """Removes and returns the first part of the first batch, or the whole batch if it cannot be split."""
        first_batch = self.batches[0]
        part = first_batch.pop_part() if first_batch.split_points else self.batches.popleft()
        self.size -= part.size
        return [part]


class Outbox:
    """The outgoing events of one sync session or bundle.

    The outbox reads ahead until `max_deferred_bytes` of events are deferred. If that is None, nothing is deferred and
    events are sent in log order. `transport` is None for a bundle. `get_domains` returns the only domains in which
    `is_selected` can match a stream, and defaults to all domains. The streams that match `needs_arrival_times` are sent
    with `EventBatch.arrivals`.
    """

    def __init__(
        self,
        state: FederationState,
        is_selected: Callable[[StreamId], bool],
        batch_events: int,
        max_deferred_bytes: int | None,
        transport: Transport | None = None,
        get_domains: Callable[[], Collection[str]] | None = None,
        needs_arrival_times: Callable[[StreamId], bool] = lambda _: False,
    ) -> None:
        #: None for a bundle file.
        self._transport = transport
        self.sent: dict[StreamId, int] = {}
        #: The streams in which `sent` may be ahead of the peer's acknowledgement. `Acknowledgements` removes them.
        self.unacknowledged: set[StreamId] = set()
        self._get_domains = get_domains or state.stream_directory.list_domains
        self._ready_batches = _BatchQueue()
        self._deferred_batches = _BatchQueue()
        self._max_deferred_bytes = max_deferred_bytes
        self._state = state
        self._is_selected = is_selected
        self._needs_arrival_times = needs_arrival_times
        #: Maximum events per joined batch, or 0 for the default.
        self.batch_events = batch_events
        #: Lanes that the peer is currently throttling.
        self.paused_lanes: frozenset[Lane] = frozenset()
        #: All commits from this offset on are routine (see `federation.sync.pacing`).
        self.routine_from: float = math.inf
        self._live_from = state.next_offset
        self._control_cursor = state.next_offset
        self._cursor = state.next_offset
        #: True if `_seek` has found missing events, and the cursors have not moved since.
        self._is_positioned = False
        self._is_sparse = False

    def record_peer_position(self, stream: StreamId, sequence: int) -> None:
        """Records that the peer has a stream up to `sequence`, so that those events are not sent."""
        if self.sent.get(stream, 0) < sequence:
            self.sent[stream] = sequence
            self.unacknowledged.add(stream)

    def reposition(self) -> None:
        """Rewinds the cursors to the first event that the peer is missing. Call it whenever the selection grows."""
        self._is_positioned = False
        streams = self._state.stream_directory.list_streams(self._get_domains())
        for stream, index, sequence in self._find_missing(streams):
            offset = index.require_offset(sequence)
            self._cursor = min(self._cursor, offset)
            if stream.lane is Lane.CONTROL:
                self._control_cursor = min(self._control_cursor, offset)

    def pause_lanes(self, lanes: frozenset[Lane], acked_sequences: Mapping[StreamId, int]) -> None:
        """Pauses sending in `lanes`, and resumes all other lanes.

        The peer may have dropped unacknowledged events, so the affected streams are rewound to their positions in
        `acked_sequences`.
        """
        if lanes == self.paused_lanes:
            return
        affected_lanes, self.paused_lanes = self.paused_lanes | lanes, lanes
        for queue in (self._ready_batches, self._deferred_batches):
            queue.drop(affected_lanes)
        for stream in self.sent:
            if stream.lane in affected_lanes:
                self.sent[stream] = acked_sequences.get(stream, 0)
        self.reposition()

    @property
    def is_drained(self) -> bool:
        """Whether the whole log has been read and no batches remain queued."""
        self._seek()
        end_offset = self._state.next_offset
        return not (self._ready_batches.batches or self._deferred_batches.batches) and self._cursor >= end_offset

    @property
    def has_backlog(self) -> bool:
        """Whether any events have been read but not sent yet."""
        return bool(self._ready_batches.batches or self._deferred_batches.batches) or self._has_transport_backlog

    def next_frame(self, in_flight_bytes: int, *, expect_control_events: bool = False) -> BatchesFrame | None:
        """Returns the next frame, or None if there is nothing to send or the backlog must yield to control events.

        `in_flight_bytes` is the amount sent but not acknowledged. Set `expect_control_events` if control events are
        expected shortly.
        """
        is_slow = self._is_slow_link
        max_bytes = PART_BYTES if is_slow else MAX_JOINED_BYTES
        if self._ready_batches.batches:
            return self._build_frame(self._ready_batches.pop_frame_batches(max_bytes), is_backlog=False)
        if not self._deferred_batches.batches:
            return None
        # On a slow link, the transport prioritizes control events, so it is enough to reserve credit for them.
        if expect_control_events and not is_slow:
            if in_flight_bytes:
                return None
            return self._build_frame(self._deferred_batches.pop_frame_batches(PART_BYTES), is_backlog=True)
        has_unread_control = self._control_position() < self._state.next_offset
        if in_flight_bytes >= LEAD_BYTES and (is_slow or has_unread_control):
            return None
        return self._build_frame(self._deferred_batches.pop_frame_batches(max_bytes), is_backlog=True)

    def ready_batches(self) -> Iterator[event_pb2.EventBatch]:
        """Removes and yields the batches that are ready to be written to a bundle."""
        while self._ready_batches.batches:
            for batch in self._ready_batches.pop_frame_batches():
                yield event_pb2.EventBatch(
                    stream=stream_to_message(batch.stream),
                    first_sequence=batch.first_sequence,
                    events=batch.events,
                    signature=batch.signature,
                    removed_hlc=batch.removed_hlc,
                    arrivals=batch.arrivals,
                )

    def next_read(self) -> ReadLog | None:
        """Returns the next log read, or None. The read is control-only if too many other events are deferred."""
        self._seek()
        end_offset = self._state.next_offset
        if self._ready_batches.batches:
            return None
        if self._max_deferred_bytes is None:
            return ReadLog(self._cursor, control_only=False) if self._cursor < end_offset else None
        control_offset = self._control_position()
        may_defer = self._cursor < end_offset and self._deferred_batches.size < self._max_deferred_bytes
        if control_offset < end_offset and (not may_defer or control_offset - self._cursor > CONTROL_SEEK_COMMITS):
            self._control_cursor = control_offset
            return ReadLog(control_offset, control_only=True, is_sparse=self._is_sparse)
        if not may_defer:
            return None
        return ReadLog(self._cursor, control_only=False, is_sparse=self._is_sparse)

    def add_commits(self, read_request: ReadLog, commits: Sequence[event_pb2.Commit]) -> bool:
        """Queues the batches from a log read, and advances the cursors unless `reposition` has moved them.

        Returns whether control events written during this session are overtaking a backlog.
        """
        self._is_positioned = False
        next_offset = commits[-1].offset + 1 if commits else read_request.first_offset
        if not read_request.control_only and self._cursor == read_request.first_offset:
            self._cursor = next_offset
        if read_request.first_offset <= self._control_cursor < next_offset:
            self._control_cursor = next_offset
        has_backlog = self._max_deferred_bytes is not None and (
            bool(self._deferred_batches.batches)
            or self._cursor < self._state.next_offset
            or self._has_transport_backlog
        )
        batches: dict[StreamId, _JoinedBatch] = {}
        send_limits: dict[StreamId, float] = {}
        control_only, control_lane = read_request.control_only, int(Lane.CONTROL)
        domains = self._get_domains()
        for commit in commits:
            for batch in commit.batches:
                stream_message = batch.stream
                if stream_message.domain not in domains or (control_only and stream_message.lane != control_lane):
                    continue
                stream = stream_from_message(stream_message)
                send_limit = send_limits.get(stream)
                if send_limit is None:
                    send_limit = send_limits[stream] = self._send_limit(stream)
                self._join(stream, batch, commit.time_ms, send_limit, batches, has_backlog)
        # Routine control events need not overtake the rest of their batch, which saves the peer a second commit.
        is_routine_control = read_request.first_offset >= self.routine_from and any(
            stream.lane is Lane.CONTROL for stream in batches
        )
        shared_bytes = PART_BYTES if is_routine_control else SHARED_BYTES
        for stream in list(batches):
            self._flush(batches, stream, has_backlog, shared_bytes)
        is_behind = bool(self._deferred_batches.batches) or self._cursor < self._state.next_offset
        return has_backlog and is_behind and bool(self._ready_batches.batches) and next_offset > self._live_from

    @property
    def _has_transport_backlog(self) -> bool:
        return self._transport is not None and self._transport.has_queued_events

    @property
    def _is_slow_link(self) -> bool:
        if self._transport is None:
            return False
        bytes_per_s = self._transport.path.bytes_per_s or 0.0
        return bytes_per_s * SLOW_LINK_FRAME_S < MAX_JOINED_BYTES

    def _seek(self) -> None:
        """Advances the cursors to the first commits that the peer needs, unless sequential reading is as fast."""
        end_offset = self._state.next_offset
        if self._is_positioned or self._cursor >= end_offset:
            return
        first_offset = first_control_offset = end_offset
        missing_batches = 0
        streams = self._state.stream_directory.list_changed(self._cursor, self._get_domains())
        for stream, index, sequence in self._find_missing(streams):
            if index.require_offset(self._state.received(stream)) < self._cursor:
                continue  # The stream was only just selected. `reposition` will rewind to it.
            self._is_positioned = True
            missing_batches += len(index) - index.find_batch(sequence)
            self._is_sparse = missing_batches * SPARSE_COMMITS_PER_BATCH < end_offset - self._cursor
            if not self._is_sparse:
                return
            offset = index.require_offset(sequence)
            first_offset = min(first_offset, offset)
            if stream.lane is Lane.CONTROL:
                first_control_offset = min(first_control_offset, offset)
        # Never rewind, because pruning can move a batch to a later commit than the indexed one.
        self._cursor = max(self._cursor, first_offset)
        self._control_cursor = max(self._control_cursor, first_control_offset)

    def _find_missing(self, streams: Iterable[StreamId]) -> Iterator[tuple[StreamId, StreamIndex, int]]:
        """Yields the streams that have events to send, each with its index and its first unsent sequence number."""
        stream_states = self._state.streams
        for stream in streams:
            stream_state, sent = stream_states[stream], self.sent.get(stream, 0)
            if sent < stream_state.received and sent < self._send_limit(stream):
                yield stream, stream_state.index, sent + 1

    def _control_position(self) -> int:
        """Returns the offset of the next commit with control batches, or the end of the log."""
        offsets = self._state.control_offsets
        index = bisect_left(offsets, self._control_cursor)
        return offsets[index] if index < len(offsets) else self._state.next_offset

    def _send_limit(self, stream: StreamId) -> float:
        """Returns the highest sequence number that may be sent from a stream, or 0 if nothing may be sent.

        Revoked events are not sent, because the peer would reject them.
        """
        if stream.lane in self.paused_lanes or not self._is_selected(stream):
            return 0
        limit = self._state.limit(stream)
        return math.inf if limit is None else limit.last

    def _join(
        self,
        stream: StreamId,
        batch: event_pb2.EventBatch,
        time_ms: int,
        send_limit: float,
        batches: dict[StreamId, _JoinedBatch],
        has_backlog: bool,
    ) -> None:
        """Appends the unsent events of `batch` to the stream's joined batch, starting a new one if necessary."""
        sent_sequence, signature, first_sequence = self.sent.get(stream, 0), batch.signature, batch.first_sequence
        sequence = signature.sequence
        if sequence <= sent_sequence or sent_sequence >= send_limit:
            return
        if first_sequence > sent_sequence + 1:
            # The stream was only just selected. `reposition` will rewind to its first missing event.
            return
        events = batch.events[:]
        if first_sequence <= sent_sequence:
            events = events[sent_sequence + 1 - first_sequence :]
            first_sequence = sent_sequence + 1
        size_bytes = sum(map(len, events))
        is_collapsed = not size_bytes
        joined = batches.get(stream)
        if joined is not None and (
            not can_join(joined.signature, signature)
            or joined.is_collapsed != is_collapsed
            or joined.size + size_bytes > MAX_JOINED_BYTES
            or len(joined.events) + len(events) > (self.batch_events or DEFAULT_BATCH_EVENTS)
        ):
            # Flush earlier control batches first. The peer needs a domain's declaration to detect ID collisions.
            earlier_streams = takewhile(stream.__ne__, batches)
            for flushed_stream in [
                *(other_stream for other_stream in earlier_streams if other_stream.lane is Lane.CONTROL),
                stream,
            ]:
                self._flush(batches, flushed_stream, has_backlog)
            joined = None
        if joined is None:
            joined = batches[stream] = _JoinedBatch(stream, first_sequence, signature, is_collapsed=is_collapsed)
            if self._needs_arrival_times(stream):
                joined.arrivals = []
            self.unacknowledged.add(stream)
        joined.append(events, size_bytes, batch, time_ms)
        self.sent[stream] = sequence

    def _flush(
        self,
        batches: dict[StreamId, _JoinedBatch],
        stream: StreamId,
        has_backlog: bool,
        shared_bytes: int = SHARED_BYTES,
    ) -> None:
        """Moves the stream's current batch to the ready queue, or defers it so that control events go first."""
        batch = batches.pop(stream)
        is_large = self._transport is not None and self._ready_batches.size + batch.size > shared_bytes
        must_defer = stream.lane is not Lane.CONTROL and (has_backlog or is_large or self._deferred_batches.batches)
        (self._deferred_batches if must_defer else self._ready_batches).put(batch)

    def _build_frame(self, joined_batches: list[_JoinedBatch], *, is_backlog: bool) -> BatchesFrame:
        frame = sync_pb2.Frame()
        for batch in joined_batches:
            frame.batches.batches.add(
                stream=stream_to_message(batch.stream),
                first_sequence=batch.first_sequence,
                events=batch.events,
                signature=batch.signature,
                removed_hlc=batch.removed_hlc,
                arrivals=batch.arrivals,
            )
        return BatchesFrame(frame, sum(batch.size for batch in joined_batches), is_backlog)
