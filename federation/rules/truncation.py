"""Finds the events of a log that no longer count, because their stream continues with other events.

A log can be set back, for example when it is restored from a backup. If its controller continues to write, the log and
its peers hold different events under the same numbers. A repair commit then says up to which event each stream stays.
Later events of earlier commits are dropped, and the peer's version follows. Raft repairs a follower's log in a similar
way (Ongaro and Ousterhout, 2014, §5.3). Here, however, the bytes stay in place, and events that nobody else had are
appended again under new numbers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from federation.events.causality import covers
from federation.events.codec import Write, stream_from_message
from federation.events.identifiers import Key, StreamId
from souverix.internal.v1 import event_pb2


class Truncation(NamedTuple):
    """Commits before `offset` count for this stream only up to event `last_sequence`."""

    offset: int
    stream: StreamId
    last_sequence: int
    #: Number of the last dropped event, and the chain hash after it.
    dropped_sequence: int
    dropped_hash: bytes
    #: Incarnation of the log's controller when it wrote that commit.
    incarnation: int
    #: The peer whose version follows.
    peer: str
    #: Offset of the first commit of this log that already holds that version, or its beginning; None if it is still to
    #: come.
    adopted_offset: int | None


class Truncations(dict[StreamId, list[Truncation]]):
    """All truncations of one log, by stream."""

    def follow(self, stream: StreamId, peer: str) -> bool:
        """Tells whether a stream was truncated before to continue with this peer's version."""
        return any(each.peer == peer for each in self.get(stream, ()))

    def has_dropped(self, stream: StreamId, chain_hash: bytes) -> bool:
        """Tells whether this log gave up a version of a stream that ended with this chain hash."""
        return any(each.dropped_hash == chain_hash for each in self.get(stream, ()))

    def adopted_from_child(self, stream: StreamId) -> bool:
        """Returns whether a child's version of a stream was taken into this log, if others above wrote the stream."""
        return any(each.adopted_offset is not None for each in self.get(stream, ()))

    def add(self, truncations: Iterable[Truncation]) -> None:
        """Adds truncations."""
        for truncation in truncations:
            known = self.setdefault(truncation.stream, [])
            if truncation not in known:
                known.append(truncation)
                known.sort(key=lambda each: each.offset)

    def replacing(self, stream: StreamId, sequence: int, seen: int) -> Iterator[Truncation]:
        """Returns the truncations that dropped another event with the number `sequence`, which a writer may have seen
        that has seen the stream up to event `seen`.
        """
        for each in self.get(stream, ()):
            if each.last_sequence < sequence <= seen <= each.dropped_sequence:
                yield each

    def last_in_common(self, stream: StreamId, by: int) -> int:
        """Returns up to which event a stream stays, according to the truncation in the commit at offset `by`."""
        return next(t.last_sequence for t in self[stream] if t.offset == by)

    def filter_commit(self, commit: event_pb2.Commit) -> event_pb2.Commit:
        """Returns the commit with only the runs that count. Returns the same object if nothing changes."""
        if not self:
            return commit
        runs = [run for run, dropped_by in self.runs(commit) if dropped_by is None]
        if runs == list(commit.runs):
            return commit
        filtered = event_pb2.Commit()
        filtered.CopyFrom(commit)
        del filtered.runs[:]
        filtered.runs.extend(runs)
        return filtered

    def runs(self, commit: event_pb2.Commit) -> Iterator[tuple[event_pb2.Run, int | None]]:
        """Returns the runs of a commit, each with the offset of the commit that dropped it, or None if it counts."""
        if not self:
            yield from ((run, None) for run in commit.runs)
            return
        for run in commit.runs:
            stream = stream_from_message(run.stream)
            yield run, self._dropped_by(stream, commit.offset, run.seal.sequence)
        for adopted in commit.repair.adopted:
            run = adopted.run
            stream = stream_from_message(run.stream)
            for each in self.get(stream, ()):
                if (
                    each.peer == adopted.peer
                    and each.adopted_offset is not None
                    and each.adopted_offset <= commit.offset < each.offset
                ):
                    yield run, self._dropped_by(stream, each.offset + 1, run.seal.sequence)
                    break

    def _dropped_by(self, stream: StreamId, offset: int, sequence: int) -> int | None:
        """Returns the offset of the commit that drops a run which ends with event `sequence` and would count from the
        commit at `offset` on, or None. A truncation comes last in its commit.
        """
        for truncation in self.get(stream, ()):
            if offset <= truncation.offset and sequence > truncation.last_sequence:
                return truncation.offset
        return None


def truncations_of(commit: event_pb2.Commit) -> list[Truncation]:
    """Returns the truncations in a commit."""
    repair = commit.repair
    return [
        Truncation(
            commit.offset,
            stream_from_message(each.stream),
            each.last_sequence,
            each.dropped_sequence,
            each.dropped_hash,
            repair.incarnation,
            repair.peer,
            each.adopted_offset if each.HasField("adopted_offset") else None,
        )
        for each in repair.truncations
    ]


class MaskedWrite(NamedTuple):
    """An own write that came back, and was dropped because another write had seen another version of its stream."""

    stream: StreamId
    write: Write
    #: The last event that both versions have in common.
    common: int


class Reappending:
    """Own events that must be appended again: those that only this log held, in log order, and the masked ones."""

    def __init__(self) -> None:
        #: Offset of the truncating commit -> offsets of the commits with the dropped events.
        self._waiting: dict[int, list[int]] = {}
        self._offsets: deque[int] = deque()
        self._events_done = 0
        #: Offset of the commit that truncated the streams.
        self.by = 0
        self.masked: dict[Key, MaskedWrite] = {}

    def __bool__(self) -> bool:
        return bool(self._offsets or self.masked)

    def dropped(self, offset: int, by: int) -> None:
        """Records that the commit at offset `by` drops an own run of the commit at `offset`."""
        offsets = self._waiting.setdefault(by, [])
        if not offsets or offsets[-1] != offset:
            offsets.append(offset)

    def truncated(self, by: int) -> None:
        """Makes the events due that the commit at offset `by` drops. Called when the replay reaches this commit."""
        self._offsets = deque(self._waiting.pop(by, ()))
        self.by, self._events_done = by, 0

    def done(self, offset: int, events: int) -> None:
        """Records that all commits before `offset` and `events` events of the one there are appended again."""
        while self._offsets and self._offsets[0] < offset:
            self._offsets.popleft()
        self._events_done = events

    def next(self, count: int) -> list[int]:
        """Returns the offsets of the next commits to append again, at most `count`."""
        return list(islice(self._offsets, count))

    def events_done(self, offset: int) -> int:
        """Returns how many events of a due commit are appended again already."""
        return self._events_done if self._offsets and self._offsets[0] == offset else 0

    def record_applied(self, key: Key, write: Write) -> None:
        """Handles an own write that took effect. A masked write is settled if this write repeats or follows it."""
        due = self.masked.get(key)
        if due is None:
            return
        follows = write.origin == due.write.origin and covers(write.context, due.write.dot)
        if follows or write.stamp == due.write.stamp:
            del self.masked[key]
