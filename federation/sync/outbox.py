"""Selects the events that a peer still lacks and packs them into frames or runs.

It keeps cursors on the log but does not read the log itself; a driver passes in the commits.

Control events overtake others. Runs of other lanes are held back until no control event is left ahead in the log. Only
a few of them are sent meanwhile, so that the line is not idle. If the runs held back reach the memory limit, a second
cursor reads ahead for control events only, and the rest is read again later. A file needs none of this, because it
arrives as a whole. It is written in the order of the log.

On a thin link, frames are small. Their size does not follow the rate more closely, because the next session must make
the same frame again to continue it after a cut.

Consecutive runs of a stream in one reading are joined into one run with the last seal. So a thousand commits of one
event each are sent as one run with one signature to verify. A joined run is signed by one key only. The bytes of events
never change.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

from federation.events.chain import REMOVED
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import Lane, StreamId
from federation.state.state import FederationState
from federation.sync.link.transport import Transport
from souverix.internal.v1 import event_pb2, sync_pb2

#: Largest joined run, in bytes. It is half the largest run that a receiver accepts, so that one more commit's run still
#: fits.
MAX_JOINED_BYTES = 256 * 1024

#: Runs per frame. For small runs of many streams, names and seals are larger than the events.
MAX_RUNS_PER_FRAME = 512

#: Largest number of unacknowledged bytes of other lanes while control events are still ahead in the log. This is half a
#: peer's credit. The peer can process it while the next part of the log is read, and an urgent fact waits for no more
#: than this on a slow line.
LEAD_BYTES = 1024 * 1024

#: Smallest distance in bytes between two places where a joined run can be split. While new control facts are being
#: written during a backlog, each fact waits for the bytes already on their way. The backlog is then sent in parts, one
#: at a time. A receiver needs about ten milliseconds for one part.
PART_BYTES = 32 * 1024

#: Bytes of other events that may share a frame with control events, which then wait for them.
SHARED_BYTES = 4 * 1024

#: A link is thin if a full frame takes longer than this, or if its rate is not known yet.
THIN_FRAME_S = 5.0

#: If the next control fact is more than this number of commits ahead, it is read separately. For shorter distances,
#: normal reading is as fast.
FAR_COMMITS = 256

#: Events in one joined run, unless the sync strategy sets another number. At 380 bytes per event this matches the size
#: limit.
DEFAULT_BATCH_EVENTS = 2000


@dataclass(frozen=True, slots=True)
class LogReading:
    """Where the driver must read commits. With `control_only`, only runs of the control lane are used."""

    first_offset: int
    control_only: bool


class RunsFrame(NamedTuple):
    """A frame of runs, its bytes of events, and whether control events may overtake it."""

    frame: sync_pb2.Frame
    size: int
    is_backlog: bool


class _Cut(NamedTuple):
    """A place where a joined run can be split: number and bytes of the events before it, and the last one's seal."""

    events: int
    size: int
    seal: event_pb2.Seal


@dataclass(slots=True)
class _Joined:
    """Consecutive events of one stream, with the seal of the last one."""

    stream: StreamId
    first_sequence: int
    seal: event_pb2.Seal
    events: list[bytes] = field(default_factory=list)
    size: int = 0
    #: In order, and at least `PART_BYTES` apart.
    cuts: list[_Cut] = field(default_factory=list)
    #: True if old events were removed from it. Only runs of the same kind are joined, because nothing proves what is
    #: left of such a run.
    lacks_events: bool = False
    removed_stamp: int = 0

    def append(self, events: list[bytes], size: int, run: event_pb2.Run) -> None:
        """Appends the next events, the last ones of `run`."""
        if (
            not self.lacks_events
            and self.size - (self.cuts[-1].size if self.cuts else 0) >= PART_BYTES
        ):
            self.cuts.append(_Cut(len(self.events), self.size, self.seal))
        self.events += events
        self.size += size
        self.seal, self.removed_stamp = run.seal, run.removed_stamp

    def take_part(self) -> _Joined:
        """Removes and returns the part up to the first possible split."""
        cut = self.cuts.pop(0)
        part = _Joined(
            self.stream, self.first_sequence, cut.seal, self.events[: cut.events], cut.size
        )
        self.first_sequence += cut.events
        self.events = self.events[cut.events :]
        self.size -= cut.size
        self.cuts = [_Cut(c.events - cut.events, c.size - cut.size, c.seal) for c in self.cuts]
        return part


@dataclass(slots=True)
class _Queue:
    """Joined runs in the order in which they are sent."""

    runs: deque[_Joined] = field(default_factory=deque)
    size: int = 0

    def put(self, run: _Joined) -> None:
        self.runs.append(run)
        self.size += run.size

    def drop(self, lanes: frozenset[Lane]) -> None:
        """Removes the runs of some lanes."""
        self.runs = deque(run for run in self.runs if run.stream.lane not in lanes)
        self.size = sum(run.size for run in self.runs)

    def pop_frame_runs(self, max_bytes: int = MAX_JOINED_BYTES) -> list[_Joined]:
        """Removes and returns the runs that fit into one frame, at least one, or a part of one that is too large."""
        if self.runs[0].size > max_bytes:
            return self.next_part()
        taken = [self.runs.popleft()]
        size = taken[0].size
        while (
            self.runs and size + self.runs[0].size <= max_bytes and len(taken) < MAX_RUNS_PER_FRAME
        ):
            taken.append(self.runs.popleft())
            size += taken[-1].size
        self.size -= size
        return taken

    def next_part(self) -> list[_Joined]:
        """Removes and returns the first part of the first run, or the whole run if it cannot be split."""
        first = self.runs[0]
        part = first.take_part() if first.cuts else self.runs.popleft()
        self.size -= part.size
        return [part]


class Outbox:
    """The sending direction of one session, or the content of one file.

    Reading continues until `max_deferred_bytes` of events are held back. If it is None, nothing is held back, and
    everything is sent in the order of the log. `transport` is None for a file.
    """

    def __init__(
        self,
        state: FederationState,
        is_selected: Callable[[StreamId], bool],
        batch_events: int,
        max_deferred_bytes: int | None,
        transport: Transport | None = None,
    ) -> None:
        #: None for a bundle file.
        self._transport = transport
        self.sent: dict[StreamId, int] = {}
        self._ready = _Queue()
        self._deferred = _Queue()
        self._max_deferred_bytes = max_deferred_bytes
        self._state = state
        self._is_selected = is_selected
        #: Most events in one joined run; 0: the default.
        self.batch_events = batch_events
        #: Lanes that the peer does not accept now.
        self.held_lanes: frozenset[Lane] = frozenset()
        self._live_from = state.next_offset
        self._control_cursor = state.next_offset
        self._cursor = state.next_offset

    def peer_holds(self, stream: StreamId, sequence: int) -> None:
        """Records that the peer holds a stream up to this event, so that it is not sent again."""
        if self.sent.get(stream, 0) < sequence:
            self.sent[stream] = sequence

    def reposition(self) -> None:
        """Moves the cursors back to the first event that the peer lacks, at the start or when it needs more streams."""
        for stream, stream_state in self._state.streams.items():
            sent = self.sent.get(stream, 0)
            if sent >= stream_state.received or sent >= self._last_sent(stream):
                continue
            offset = stream_state.index.offset_of(sent + 1)
            if offset is None:
                continue
            self._cursor = min(self._cursor, offset)
            if stream.lane is Lane.CONTROL:
                self._control_cursor = min(self._control_cursor, offset)

    def hold_back(self, lanes: frozenset[Lane], acked: Mapping[StreamId, int]) -> None:
        """Sends no events of these lanes until further notice, and continues with all others.

        The peer may have dropped events that are not acknowledged, so they are sent again. `acked` holds the last
        acknowledged event of each stream.
        """
        if lanes == self.held_lanes:
            return
        changed, self.held_lanes = self.held_lanes | lanes, lanes
        for queue in (self._ready, self._deferred):
            queue.drop(changed)
        for stream in self.sent:
            if stream.lane in changed:
                self.sent[stream] = acked.get(stream, 0)
        self.reposition()

    @property
    def exhausted(self) -> bool:
        """Tells whether the whole log was read and every frame was taken."""
        end = self._state.next_offset
        return not (self._ready.runs or self._deferred.runs) and self._cursor >= end

    @property
    def has_backlog(self) -> bool:
        """Tells whether events were read, and wait to be sent."""
        return bool(self._ready.runs or self._deferred.runs) or self._waits_in_transport

    def next_frame(
        self, in_flight_bytes: int, *, control_is_live: bool = False
    ) -> RunsFrame | None:
        """Returns the next frame, or None if there is none or it must wait for control events.

        `in_flight_bytes` are sent but not acknowledged. `control_is_live` says that new control events are expected at
        any moment.
        """
        is_thin = self._is_thin
        max_bytes = PART_BYTES if is_thin else MAX_JOINED_BYTES
        if self._ready.runs:
            return self._frame(self._ready.pop_frame_runs(max_bytes), is_backlog=False)
        if not self._deferred.runs:
            return None
        # On a thin link, control events overtake in the transport. They only need credit to be left for them.
        if control_is_live and not is_thin:
            if in_flight_bytes:
                return None
            return self._frame(self._deferred.next_part(), is_backlog=True)
        control_lies_ahead = self._control_position() < self._state.next_offset
        if in_flight_bytes >= LEAD_BYTES and (is_thin or control_lies_ahead):
            return None
        return self._frame(self._deferred.pop_frame_runs(max_bytes), is_backlog=True)

    def ready_runs(self) -> Iterator[event_pb2.Run]:
        """Removes and returns the runs that are ready, each with its stream's full name."""
        while self._ready.runs:
            for run in self._ready.pop_frame_runs():
                yield event_pb2.Run(
                    stream=stream_to_message(run.stream),
                    first_sequence=run.first_sequence,
                    events=run.events,
                    seal=run.seal,
                    removed_stamp=run.removed_stamp,
                )

    def next_reading(self) -> LogReading | None:
        """Returns what to read next, or None. Reads only control events if too many others are held back."""
        end = self._state.next_offset
        if self._ready.runs:
            return None
        if self._max_deferred_bytes is None:
            return LogReading(self._cursor, control_only=False) if self._cursor < end else None
        control = self._control_position()
        may_defer = self._cursor < end and self._deferred.size < self._max_deferred_bytes
        if control < end and (not may_defer or control - self._cursor > FAR_COMMITS):
            self._control_cursor = control
            return LogReading(control, control_only=True)
        return LogReading(self._cursor, control_only=False) if may_defer else None

    def take(self, reading: LogReading, commits: Sequence[event_pb2.Commit]) -> bool:
        """Turns commits into frames and advances the cursors, unless `reposition` has moved them meanwhile. Tells
        whether control events written during the session overtake other events."""
        next_offset = commits[-1].offset + 1 if commits else reading.first_offset
        if not reading.control_only and self._cursor == reading.first_offset:
            self._cursor = next_offset
        if reading.first_offset <= self._control_cursor < next_offset:
            self._control_cursor = next_offset
        overtaking = self._max_deferred_bytes is not None and (
            bool(self._deferred.runs)
            or self._cursor < self._state.next_offset
            or self._waits_in_transport
        )
        joined: dict[StreamId, _Joined] = {}
        lasts: dict[StreamId, float] = {}
        control_only, control = reading.control_only, int(Lane.CONTROL)
        for commit in commits:
            for run in commit.runs:
                if control_only and run.stream.lane != control:
                    continue
                stream = stream_from_message(run.stream)
                last = lasts.get(stream)
                if last is None:
                    last = lasts[stream] = self._last_sent(stream)
                self._join(stream, run, last, joined, overtaking)
        for stream in list(joined):
            self._flush(joined, stream, overtaking)
        behind = bool(self._deferred.runs) or self._cursor < self._state.next_offset
        return behind and bool(self._ready.runs) and next_offset > self._live_from

    @property
    def _waits_in_transport(self) -> bool:
        return self._transport is not None and self._transport.holds_events

    @property
    def _is_thin(self) -> bool:
        if self._transport is None:
            return False
        rate = self._transport.path.bytes_per_s or 0.0
        return rate * THIN_FRAME_S < MAX_JOINED_BYTES

    def _control_position(self) -> int:
        """Returns the offset of the next commit with control runs, or the end of the log."""
        offsets = self._state.control_offsets
        at = bisect_left(offsets, self._control_cursor)
        return offsets[at] if at < len(offsets) else self._state.next_offset

    def _last_sent(self, stream: StreamId) -> float:
        """Returns the last event of a stream that may be sent, or 0 for none.

        Events beyond a stream's limit are invalid, and a peer that knows the limit would refuse them.
        """
        if stream.lane in self.held_lanes or not self._is_selected(stream):
            return 0
        limit = self._state.limit(stream)
        return math.inf if limit is None else limit.last

    def _join(
        self,
        stream: StreamId,
        run: event_pb2.Run,
        last: float,
        joined: dict[StreamId, _Joined],
        overtaking: bool,
    ) -> None:
        sent, seal, first = self.sent.get(stream, 0), run.seal, run.first_sequence
        sequence = seal.sequence
        if sequence <= sent or sent >= last:
            return
        if first > sent + 1:
            return  # The peer needs this stream only since now: `reposition` will return to its first event.
        events = run.events[:]
        if first <= sent:
            events = events[sent + 1 - first :]
            first = sent + 1
        size = sum(map(len, events))
        lacks_events = REMOVED in events
        batch = joined.get(stream)
        if batch is not None and (
            batch.seal.key_id != seal.key_id
            or batch.lacks_events != lacks_events
            or batch.size + size > MAX_JOINED_BYTES
            or len(batch.events) + len(events) > (self.batch_events or DEFAULT_BATCH_EVENTS)
        ):
            # No run overtakes the declaration of its domain, by which the peer finds a clash of names.
            earlier = takewhile(stream.__ne__, joined)
            for each in [*(s for s in earlier if s.lane is Lane.CONTROL), stream]:
                self._flush(joined, each, overtaking)
            batch = None
        if batch is None:
            batch = joined[stream] = _Joined(stream, first, seal, lacks_events=lacks_events)
        batch.append(events, size, run)
        self.sent[stream] = sequence

    def _flush(self, joined: dict[StreamId, _Joined], stream: StreamId, overtaking: bool) -> None:
        run = joined.pop(stream)
        is_large = self._transport is not None and self._ready.size + run.size > SHARED_BYTES
        waits = stream.lane is not Lane.CONTROL and (overtaking or is_large or self._deferred.runs)
        (self._deferred if waits else self._ready).put(run)

    def _frame(self, joined: list[_Joined], *, is_backlog: bool) -> RunsFrame:
        frame = sync_pb2.Frame()
        for run in joined:
            frame.runs.runs.add(
                stream=stream_to_message(run.stream),
                first_sequence=run.first_sequence,
                events=run.events,
                seal=run.seal,
                removed_stamp=run.removed_stamp,
            )
        return RunsFrame(frame, sum(run.size for run in joined), is_backlog)
