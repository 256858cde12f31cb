"""Tracks the events that fork repair has dropped from a log.

A log can be rolled back, for example by restoring an old disk image. If the controller then keeps writing, it and its
peers have different events under the same sequence numbers. A repair commit *truncates* each forked stream to the last
common event, and the stream continues with the peer's version.

Truncation is logical: the dropped events stay in their commits, and replay filters them out. See
`federation.sync.fork_search` for the repair algorithm and an example.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from federation.events.aspects import AUDIT
from federation.events.causality import covers
from federation.events.chain import is_collapsed
from federation.events.codec import Write, stream_from_message
from federation.events.identifiers import Key, StreamId
from souverix.internal.v1 import event_pb2


class Truncation(NamedTuple):
    """Drops a stream's events after `last_sequence` from all commits up to `offset`."""

    offset: int
    stream: StreamId
    last_sequence: int
    #: Sequence number of the last dropped event, and the chain hash after it.
    dropped_sequence: int
    dropped_hash: bytes
    #: The incarnation in which the local controller continues, or empty if none of its own streams was truncated.
    incarnation: str
    #: The peer whose fork of the stream replaces the dropped events.
    peer: str
    #: Offset of the first commit that contains part of the peer's fork, or None if it had not been received yet.
    adopted_offset: int | None
    #: The serialized signature of event `last_sequence`.
    last_signature: bytes


class Truncations(dict[StreamId, list[Truncation]]):
    """All truncations of one log, by stream."""

    def __init__(self) -> None:
        super().__init__()
        #: By stream and peer: the commit offset and last sequence number of the latest adopted batch.
        self._last_adopted: dict[tuple[StreamId, str], tuple[int, int]] = {}
        #: By stream and peer: the commit offset of the latest adopted batch that the next one did not continue.
        self._abandoned_offsets: dict[tuple[StreamId, str], int] = {}

    def record_adopted(self, commit: event_pb2.Commit) -> None:
        """Tracks a commit's adopted batches. Checkpoints omit them, because no comparison outlasts its process."""
        for adopted in commit.repair.adopted:
            source = stream_from_message(adopted.batch.stream), adopted.peer
            offset, sequence = self._last_adopted.get(source, (-1, 0))
            if adopted.batch.first_sequence != sequence + 1:
                self._abandoned_offsets[source] = offset
            self._last_adopted[source] = commit.offset, adopted.batch.signature.sequence

    def is_adoption_contiguous(self, stream: StreamId, peer: str, first_offset: int) -> bool:
        """Returns whether the batches adopted from `peer` since `first_offset` have consecutive sequence numbers."""
        return self._abandoned_offsets.get((stream, peer), -1) < first_offset

    def has_adopted_from(self, stream: StreamId, peer: str) -> bool:
        """Returns whether the stream has already been truncated in order to adopt the fork from `peer`."""
        return any(truncation.peer == peer for truncation in self.get(stream, ()))

    def has_dropped(self, stream: StreamId, chain_hash: bytes) -> bool:
        """Returns whether this log has dropped a fork of the stream that ended with `chain_hash`."""
        return any(truncation.dropped_hash == chain_hash for truncation in self.get(stream, ()))

    def has_adopted_from_child(self, stream: StreamId) -> bool:
        """Returns whether this log has replaced its copy of the stream with a fork received from a child."""
        return any(truncation.adopted_offset is not None for truncation in self.get(stream, ()))

    def add(self, truncations: Iterable[Truncation]) -> None:
        """Adds truncations, ignoring duplicates."""
        for truncation in truncations:
            stream_truncations = self.setdefault(truncation.stream, [])
            if truncation not in stream_truncations:
                stream_truncations.append(truncation)
                stream_truncations.sort(key=lambda entry: entry.offset)

    def find_covering(self, stream: StreamId, sequence: int, seen_sequence: int) -> Iterator[Truncation]:
        """Yields the truncations that dropped all events from `sequence` through `seen_sequence`.

        A writer that had seen the stream up to `seen_sequence` may have seen the dropped events instead of their
        replacements.
        """
        for truncation in self.get(stream, ()):
            if truncation.last_sequence < sequence <= seen_sequence <= truncation.dropped_sequence:
                yield truncation

    def last_in_common(self, stream: StreamId, truncation_offset: int) -> int:
        """Returns the last sequence number in the stream that survived the truncation at `truncation_offset`."""
        return next(truncation.last_sequence for truncation in self[stream] if truncation.offset == truncation_offset)

    def filter_commit(self, commit: event_pb2.Commit) -> event_pb2.Commit:
        """Returns the commit with dropped batches removed and adopted batches added, or `commit` itself if
        unchanged.
        """
        if not self:
            return commit
        batches = [batch for batch, dropped_by in self.batches(commit) if dropped_by is None]
        if batches == list(commit.batches):
            return commit
        filtered_commit = event_pb2.Commit()
        filtered_commit.CopyFrom(commit)
        del filtered_commit.batches[:]
        filtered_commit.batches.extend(batches)
        return filtered_commit

    def batches(self, commit: event_pb2.Commit) -> Iterator[tuple[event_pb2.EventBatch, int | None]]:
        """Yields each batch of a commit with the offset of the truncation that dropped it, or None if it is valid."""
        if not self:
            yield from ((batch, None) for batch in commit.batches)
            return
        for batch in commit.batches:
            stream = stream_from_message(batch.stream)
            yield self._truncate_batch(stream, commit.offset, batch)
        for adopted_batch in commit.repair.adopted:
            batch = adopted_batch.batch
            stream = stream_from_message(batch.stream)
            for truncation in self.get(stream, ()):
                if (
                    truncation.peer == adopted_batch.peer
                    and truncation.adopted_offset is not None
                    and truncation.adopted_offset <= commit.offset < truncation.offset
                ):
                    yield self._truncate_batch(stream, truncation.offset + 1, batch)
                    break

    def _truncate_batch(
        self, stream: StreamId, offset: int, batch: event_pb2.EventBatch
    ) -> tuple[event_pb2.EventBatch, int | None]:
        """Returns a batch that takes effect at `offset`, and the offset of the truncation that drops it, if any.

        A truncation also applies to the batches in its own commit. The leader truncates at the end of a batch, but
        another replica or a concurrent pruning job may have joined that batch to the next one. Such a batch is
        shortened again.
        """
        for truncation in self.get(stream, ()):
            if offset > truncation.offset or batch.signature.sequence <= truncation.last_sequence:
                continue
            if batch.first_sequence > truncation.last_sequence or not is_collapsed(batch):
                return batch, truncation.offset
            batch = event_pb2.EventBatch(
                stream=batch.stream,
                first_sequence=batch.first_sequence,
                events=batch.events[: truncation.last_sequence + 1 - batch.first_sequence],
                signature=event_pb2.BatchSignature.FromString(truncation.last_signature),
            )
        return batch, None


def parse_truncations(commit: event_pb2.Commit) -> list[Truncation]:
    """Returns the truncations in a commit."""
    repair = commit.repair
    return [
        Truncation(
            commit.offset,
            stream_from_message(truncation.stream),
            truncation.last_sequence,
            truncation.dropped_sequence,
            truncation.dropped_hash,
            repair.incarnation,
            repair.peer,
            truncation.adopted_offset if truncation.HasField("adopted_offset") else None,
            truncation.last_signature.SerializeToString(),
        )
        for truncation in repair.truncations
    ]


class MaskedWrite(NamedTuple):
    """A recovered local write that only appears to be superseded, because its sequence number was used twice."""

    stream: StreamId
    write: Write
    #: The sequence number of the last event before the stream forked.
    common: int


class ReappendQueue:
    """The local events that must be reappended after a fork repair: dropped events and masked writes."""

    def __init__(self) -> None:
        #: Offset of the truncating commit -> offsets of the commits with the dropped events.
        self._waiting: dict[int, list[int]] = {}
        #: Truncations that wait for an earlier one, which happens while this controller cannot sign.
        self._started: deque[int] = deque()
        self._offsets: deque[int] = deque()
        self._events_done = 0
        #: Offset of the commit that truncated the streams.
        self.truncation_offset = 0
        self.masked_writes: dict[Key, MaskedWrite] = {}
        #: By truncation offset, stream and key: the sequence numbers of the dropped writes, in ascending order.
        self._sequences: dict[int, dict[tuple[StreamId, Key], list[int]]] = {}

    def __bool__(self) -> bool:
        return bool(self._offsets or self.masked_writes)

    def record_dropped(
        self, offset: int, truncation_offset: int, stream: StreamId, writes: Iterable[Write | None]
    ) -> None:
        """Records that the truncation at `truncation_offset` drops a local batch from the commit at `offset`."""
        offsets = self._waiting.setdefault(truncation_offset, [])
        if not offsets or offsets[-1] != offset:
            offsets.append(offset)
        sequences = self._sequences.setdefault(truncation_offset, {})
        for write in writes:
            if write is not None and write.aspect != AUDIT:
                key = Key(stream.domain, write.subject, write.aspect)
                sequences.setdefault((stream, key), []).append(write.sequence)

    def count_concurrent(self, stream: StreamId, write: Write) -> int:
        """Returns how many of the stream's earlier dropped writes to the same key `write` did not supersede.

        For example, a move copies a node's concurrent values into one stream, where they remain concurrent.
        """
        key = Key(stream.domain, write.subject, write.aspect)
        sequences = self._sequences.get(self.truncation_offset, {}).get((stream, key), [])
        seen_sequence = dict(write.context).get(write.origin, 0)
        return max(0, bisect_right(sequences, write.sequence - 1) - bisect_right(sequences, seen_sequence))

    def start(self, truncation_offset: int) -> None:
        """Queues the events that a truncation dropped. Called when replay reaches the truncation's commit."""
        if truncation_offset in self._waiting:
            self._started.append(truncation_offset)
        self._start_next()

    def _start_next(self) -> None:
        if self._started and not self._offsets:
            self.truncation_offset, self._events_done = self._started.popleft(), 0
            self._offsets = deque(self._waiting.pop(self.truncation_offset))

    def record_progress(self, offset: int, event_count: int) -> None:
        """Records that all commits before `offset`, and the first `event_count` events at `offset`, are reappended."""
        while self._offsets and self._offsets[0] < offset:
            self._offsets.popleft()
        if not self._offsets:
            self._sequences.pop(self.truncation_offset, None)
        self._events_done = event_count
        self._start_next()

    def next_offsets(self, count: int) -> list[int]:
        """Returns the offsets of up to `count` commits to reappend next."""
        return list(islice(self._offsets, count))

    def events_done(self, offset: int) -> int:
        """Returns how many events from the commit at `offset` have already been reappended."""
        return self._events_done if self._offsets and self._offsets[0] == offset else 0

    def record_applied(self, key: Key, write: Write) -> None:
        """Cancels the pending reappend for `key` if the local `write` repeats or supersedes the queued write."""
        masked_write = self.masked_writes.get(key)
        if masked_write is None:
            return
        supersedes = write.origin == masked_write.write.origin and covers(write.context, masked_write.write.dot)
        if supersedes or write.hlc == masked_write.write.hlc:
            del self.masked_writes[key]
