"""The state of one stream: how far it is received and how far it is in effect."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from federation.errors import InvalidWrite
from federation.events.chain import REMOVED, extend
from federation.events.codec import EventDecoder, Write
from federation.events.identifiers import Aspect, Origin, StreamId
from federation.rules.stream_index import StreamIndex
from souverix.internal.v1 import event_pb2

#: Size of the cache of the controller's own stream names: its domains times their lanes.
OWN_STREAM_CACHE_SIZE = 4_096


class ReceivedRun(NamedTuple):
    """A received run that is not in effect yet: its seal, its events, and whether the seal was verified at receipt."""

    seal: event_pb2.Seal
    writes: Sequence[Write | None]
    verified: bool
    #: Only for a run that waits: the chain hash before its first event, and the bytes of its events.
    follows: bytes = b""
    events: Sequence[bytes] = ()

    @property
    def first_sequence(self) -> int:
        """Number of the first event."""
        return self.seal.sequence - len(self.writes) + 1

    def kinds(self) -> dict[str, int]:
        """Returns the number of events of each backlog kind. Removed and invalid events count as messages."""
        aspects = [write.aspect for write in self.writes if write]
        kinds = {"message": len(self.writes) - len(aspects)}
        for aspect in set(aspects):
            kind = aspect.backlog_kind
            kinds[kind] = kinds.get(kind, 0) + aspects.count(aspect)
        return kinds

    def with_events(self, events: Sequence[bytes], follows: bytes) -> ReceivedRun:
        """Returns the run with the data needed to check it again later, also in parts."""
        return self._replace(events=tuple(events), follows=follows)


@dataclass(slots=True)
class StreamState:
    """How far one stream is received and in effect."""

    received: int
    chain_hash: bytes
    applied: int = 0
    waiting: deque[ReceivedRun] = field(default_factory=deque)
    waiting_reason: str = ""
    quarantine_reason: str = ""
    index: StreamIndex = field(default_factory=StreamIndex)
    #: Keys that signed the events in effect, in order: (first event, key id). The key id is empty if a decision or a
    #: revocation confirms the events instead.
    keys: list[tuple[int, str]] = field(default_factory=list)
    #: Events skipped because of decisions: (first, last), in order.
    skipped: list[tuple[int, int]] = field(default_factory=list)

    @property
    def waiting_bytes(self) -> int:
        """Bytes of the waiting events."""
        return sum(sum(map(len, run.events)) for run in self.waiting)

    def note_key(self, key_id: str) -> None:
        """Records the key that signed the next events to take effect."""
        if not self.keys or self.keys[-1][1] != key_id:
            self.keys.append((self.applied + 1, key_id))

    def key_ranges(self) -> Iterator[tuple[int, int, str]]:
        """Returns the events in effect by signing key: (first, last, key id). Leaves out events without a key id."""
        ends = [first - 1 for first, _ in self.keys[1:]] + [self.applied]
        for (first, key_id), last in zip(self.keys, ends, strict=True):
            if key_id and first <= last:
                yield first, min(last, self.applied), key_id

    def skip_to(self, last: int) -> None:
        """Skips the events up to `last`, so that they have no effect."""
        self.skipped.append((self.applied + 1, last))
        self.applied = last

    def has_skipped(self, sequence: int) -> bool:
        """Tells whether an event was skipped."""
        return any(first <= sequence <= last for first, last in self.skipped)

    def chain_hash_at(self, sequence: int, claimed: bytes) -> bytes | None:
        """Returns the chain hash after a waiting event or the last event held, or None if it is not in memory.

        If the event was removed, nobody can compute the hash. Then the `claimed` one counts: the event was old, and its
        stream was undisputed.
        """
        if sequence == self.received:
            return self.chain_hash
        for run in self.waiting:
            if run.seal.sequence == sequence:
                return run.seal.chain_hash
            if run.first_sequence <= sequence < run.seal.sequence and run.follows:
                events = run.events[: sequence - run.first_sequence + 1]
                return claimed if REMOVED in events else extend(run.follows, events)
        return None

    def is_at(self, sequence: int, chain_hash: bytes) -> bool:
        """Tells whether the stream has this chain hash after an event, or does not reach the event."""
        return sequence > self.received or self.chain_hash_at(sequence, chain_hash) == chain_hash


@lru_cache(OWN_STREAM_CACHE_SIZE)
def own_stream(domain: str, origin: Origin, aspect: Aspect) -> StreamId:
    """Returns the stream in which an origin writes an aspect of a domain."""
    return StreamId(domain, origin, aspect.lane)


def decode_run(decoder: EventDecoder, stream: StreamId, run: event_pb2.Run) -> ReceivedRun:
    """Decodes a run from the log. An invalid event becomes None."""
    events = run.events[:]
    try:
        return ReceivedRun(run.seal, decoder.decode_run(stream, run, events), verified=False)
    except InvalidWrite:
        writes = [
            _decode_event(decoder, stream, n, event)
            for n, event in enumerate(events, run.first_sequence)
        ]
        return ReceivedRun(run.seal, writes, verified=False)


def _decode_event(
    decoder: EventDecoder, stream: StreamId, sequence: int, event: bytes
) -> Write | None:
    try:
        return decoder.decode(stream, sequence, event)
    except InvalidWrite:
        return None
