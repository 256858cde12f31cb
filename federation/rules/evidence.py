"""Tracks the rejected batches that are kept in the log as evidence, and limits their number."""

from collections.abc import Iterable

from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.rules.keys import KEY_SUPERSEDED
from federation.rules.restrictions import RangeDecision
from souverix.internal.v1 import event_pb2, snapshot_pb2

#: Maximum number of rejected batches kept per stream. This is enough for diagnosis, and prevents a peer from filling
#: the log by sending bad batches on every connection.
MAX_EVIDENCE_PER_STREAM = 16

#: Maximum number of streams with rejected batches. Without it, a peer could invent any number of stream IDs.
MAX_EVIDENCE_STREAMS = 1_024


class RejectedBatches(dict[StreamId, dict[bytes, snapshot_pb2.RejectedBatch]]):
    """The rejected batches in the log, by stream and chain hash."""

    def should_store(self, batch: event_pb2.EventBatch) -> bool:
        """Returns whether a rejected batch should be stored: it is not a duplicate, and no limit has been reached."""
        stream = stream_from_message(batch.stream)
        return not self.is_full(stream) and batch.signature.chain_hash not in self.get(stream, ())

    def is_full(self, stream: StreamId) -> bool:
        """Returns whether a limit prevents storing more of a stream's rejected batches."""
        if stream not in self:
            return len(self) >= MAX_EVIDENCE_STREAMS
        return len(self[stream]) >= MAX_EVIDENCE_PER_STREAM

    def count_undecided(self, stream: StreamId) -> int:
        """Returns the number of the stream's rejected batches that an operator has not discarded yet."""
        return sum(not batch.discarded for batch in self.get(stream, {}).values())

    def add(
        self,
        stream: StreamId,
        quarantined: event_pb2.QuarantinedBatch,
        offset: int,
        time_ms: int,
        decisions: Iterable[RangeDecision],
    ) -> None:
        """Adds a rejected batch from the commit at `offset`. `decisions` are the existing decisions for its stream."""
        batch, chain_hash = quarantined.batch, quarantined.batch.signature.chain_hash
        self.setdefault(stream, {})[chain_hash] = snapshot_pb2.RejectedBatch(
            chain_hash=chain_hash,
            reason=quarantined.reason,
            peer=quarantined.peer,
            offset=offset,
            time_ms=time_ms,
            first_sequence=batch.first_sequence,
            last_sequence=batch.signature.sequence,
            size_bytes=sum(map(len, batch.events)),
            discarded=any(decision.discards and decision.chain_hash == chain_hash for decision in decisions),
        )

    def discard(self, stream: StreamId, chain_hash: bytes) -> None:
        """Marks a rejected batch as discarded, so that it needs no further action. Ignores unknown batches."""
        batch = self.get(stream, {}).get(chain_hash)
        if batch is not None:
            batch.discarded = True

    def dismiss_revalidated(self, stream: StreamId, last_sequence: int) -> bool:
        """Marks the batches of a retired key up to `last_sequence` as needing no action, because they are now stored.

        Returns whether there were any.
        """
        batches = [
            batch
            for batch in self[stream].values()
            if batch.reason == KEY_SUPERSEDED and batch.last_sequence <= last_sequence and not batch.discarded
        ]
        for batch in batches:
            batch.discarded = True
        return bool(batches)
