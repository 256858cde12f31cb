"""Tracks how much of each event stream has been received and applied."""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from federation.errors import InvalidWrite
from federation.events.chain import hash_batch_prefix, is_same_history
from federation.events.codec import EventDecoder, Write
from federation.events.identifiers import Aspect, Origin, StreamId
from federation.rules.stream_index import StreamIndex
from souverix.internal.v1 import event_pb2

#: Number of cached local stream IDs, sized for a controller's domains times their lanes.
OWN_STREAM_CACHE_SIZE = 4_096


class ReceivedBatch(NamedTuple):
    """A received batch that has not been applied yet. `verified` is true if its signature was checked on receipt."""

    signature: event_pb2.BatchSignature
    writes: Sequence[Write | None]
    verified: bool
    #: The chain hash before the first event, and the serialized events. Set only if the batch may need rechecking.
    previous_hash: bytes = b""
    events: Sequence[bytes] = ()

    @property
    def first_sequence(self) -> int:
        """The sequence number of the first event."""
        return self.signature.sequence - len(self.writes) + 1

    def count_by_kind(self) -> dict[str, int]:
        """Counts the events by backlog kind. Pruned and invalid events are counted as messages."""
        aspects = [write.aspect for write in self.writes if write]
        counts_by_kind = {"message": len(self.writes) - len(aspects)}
        for aspect in set(aspects):
            kind = aspect.backlog_kind
            counts_by_kind[kind] = counts_by_kind.get(kind, 0) + aspects.count(aspect)
        return counts_by_kind

    def with_events(self, events: Sequence[bytes], previous_hash: bytes) -> ReceivedBatch:
        """Returns a copy that carries the serialized events and preceding chain hash, so that it can be rechecked."""
        return self._replace(events=tuple(events), previous_hash=previous_hash)


@dataclass(slots=True)
class StreamState:
    """The received and applied positions of one stream, and the batches that are waiting to be applied."""

    received: int
    chain_hash: bytes
    applied: int = 0
    waiting: deque[ReceivedBatch] = field(default_factory=deque)
    waiting_reason: str = ""
    quarantine_reason: str = ""
    index: StreamIndex = field(default_factory=StreamIndex)
    #: The signing keys of the applied events, as (first sequence number, key ID) in order. The key ID is empty for
    #: events that were certified by an upstream decision or revocation instead.
    keys: list[tuple[int, str]] = field(default_factory=list)
    #: Ranges of events that an operator discarded, as (first, last) in order.
    skipped: list[tuple[int, int]] = field(default_factory=list)
    #: The highest HLC timestamp that was applied from a partially applied batch, or 0. The index has only one timestamp
    #: per batch.
    partial_batch_timestamp: int = 0
    #: True if a collapsed batch follows other events. The writer can give such a batch any hash, so `chain_hash` then
    #: proves nothing about the earlier events to a controller that distrusts the writer.
    has_chain_gap: bool = False

    @property
    def waiting_bytes(self) -> int:
        """The total size of the events that are waiting to be applied."""
        return sum(sum(map(len, batch.events)) for batch in self.waiting)

    def record_signing_key(self, key_id: str) -> None:
        """Records the signing key of the events that are about to be applied."""
        if not self.keys or self.keys[-1][1] != key_id:
            self.keys.append((self.applied + 1, key_id))

    def iter_applied_key_ends(self) -> Iterator[tuple[str, int]]:
        """Yields (key ID, last sequence number) for each range of applied events that has a key ID."""
        ends = [first_sequence - 1 for first_sequence, _ in self.keys[1:]] + [self.applied]
        for (first_sequence, key_id), last_sequence in zip(self.keys, ends, strict=False):
            if key_id and first_sequence <= last_sequence:
                yield key_id, min(last_sequence, self.applied)

    def find_key_ends(self) -> dict[str, int]:
        """Returns the last applied or waiting event that each key has signed, by key ID."""
        waiting_ends = {batch.signature.key_id: batch.signature.sequence for batch in self.waiting}
        return dict(self.iter_applied_key_ends()) | waiting_ends

    def skip_to(self, last_sequence: int) -> None:
        """Advances the applied position to `last_sequence` without applying the events in between."""
        self.skipped.append((self.applied + 1, last_sequence))
        self.applied = last_sequence

    def has_skipped(self, sequence: int) -> bool:
        """Returns whether the event was skipped instead of applied."""
        return any(first <= sequence <= last for first, last in self.skipped)

    def get_chain_hash(self, sequence: int, expected_hash: bytes) -> bytes | None:
        """Returns the chain hash after event `sequence`, or None if it cannot be determined from memory.

        Only the last received event and the unapplied events are in memory. Inside a collapsed batch, `expected_hash`
        is returned if it has the same writer epoch.
        """
        if sequence == self.received:
            return self.chain_hash
        for batch in self.waiting:
            if batch.signature.sequence == sequence:
                return batch.signature.chain_hash
            if batch.first_sequence <= sequence < batch.signature.sequence and batch.previous_hash:
                events = batch.events[: sequence - batch.first_sequence + 1]
                chain_hash = hash_batch_prefix(batch.previous_hash, events, batch.signature)
                return expected_hash if is_same_history(chain_hash, expected_hash) else chain_hash
        return None

    def is_consistent_with(self, sequence: int, chain_hash: bytes) -> bool:
        """Returns whether the chain hash after event `sequence` matches, or the event has not been received yet."""
        return sequence > self.received or self.get_chain_hash(sequence, chain_hash) == chain_hash


@lru_cache(OWN_STREAM_CACHE_SIZE)
def get_own_stream(domain: str, origin: Origin, aspect: Aspect) -> StreamId:
    """Returns the stream to which `origin` writes events for the given domain and aspect."""
    return StreamId(domain, origin, aspect.lane)


def decode_batch(decoder: EventDecoder, stream: StreamId, batch: event_pb2.EventBatch) -> ReceivedBatch:
    """Decodes a batch from the log. An invalid event becomes None."""
    events = batch.events[:]
    try:
        return ReceivedBatch(batch.signature, decoder.decode_batch(stream, batch, events), verified=False)
    except InvalidWrite:
        writes = [
            _decode_event(decoder, stream, sequence, event)
            for sequence, event in enumerate(events, batch.first_sequence)
        ]
        return ReceivedBatch(batch.signature, writes, verified=False)


def _decode_event(decoder: EventDecoder, stream: StreamId, sequence: int, event: bytes) -> Write | None:
    try:
        return decoder.decode(stream, sequence, event)
    except InvalidWrite:
        return None


def find_latest_timestamp(writes: Iterable[Write | None]) -> int:
    """Returns the highest HLC timestamp among a batch's decoded events, or 0.

    The last event need not have it, because a copy, such as a report with held gauges, keeps its original timestamp.
    """
    return max((write.hlc for write in writes if write is not None), default=0)
