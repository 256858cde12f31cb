"""Tracks the rejected runs that are kept in the log as evidence, and limits their number."""

from __future__ import annotations

from collections.abc import Iterable

from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.rules.keys import KEY_SUPERSEDED
from federation.rules.restrictions import RangeDecision
from souverix.internal.v1 import event_pb2, snapshot_pb2

#: Maximum number of rejected runs kept per stream. This is enough for diagnosis, and prevents a peer from filling the
#: log by sending bad runs on every connection.
MAX_EVIDENCE_PER_STREAM = 16

#: Maximum number of streams with rejected runs. Without it, a peer could invent any number of stream IDs.
MAX_EVIDENCE_STREAMS = 1_024


class RejectedRuns(dict[StreamId, dict[bytes, snapshot_pb2.RefusedRun]]):
    """The rejected runs in the log, by stream and chain hash."""

    def should_store(self, run: event_pb2.Run) -> bool:
        """Returns whether a rejected run should be stored: it is not a duplicate, and no limit has been reached."""
        stream = stream_from_message(run.stream)
        return not self.is_full(stream) and run.signature.chain_hash not in self.get(stream, ())

    def is_full(self, stream: StreamId) -> bool:
        """Returns whether a limit prevents storing more of a stream's rejected runs."""
        if stream not in self:
            return len(self) >= MAX_EVIDENCE_STREAMS
        return len(self[stream]) >= MAX_EVIDENCE_PER_STREAM

    def count_undecided(self, stream: StreamId) -> int:
        """Returns the number of the stream's rejected runs that an operator has not discarded yet."""
        return sum(not run.discarded for run in self.get(stream, {}).values())

    def add(
        self,
        stream: StreamId,
        quarantined: event_pb2.QuarantinedRun,
        offset: int,
        time_ms: int,
        decisions: Iterable[RangeDecision],
    ) -> None:
        """Adds a rejected run from the commit at `offset`. `decisions` are the existing decisions for its stream."""
        run, chain_hash = quarantined.run, quarantined.run.signature.chain_hash
        self.setdefault(stream, {})[chain_hash] = snapshot_pb2.RefusedRun(
            chain_hash=chain_hash,
            reason=quarantined.reason,
            peer=quarantined.peer,
            offset=offset,
            time_ms=time_ms,
            first_sequence=run.first_sequence,
            last_sequence=run.signature.sequence,
            size_bytes=sum(map(len, run.events)),
            discarded=any(decision.discards and decision.chain_hash == chain_hash for decision in decisions),
        )

    def discard(self, stream: StreamId, chain_hash: bytes) -> None:
        """Marks a rejected run as discarded, so that it needs no further action. Ignores unknown runs."""
        run = self.get(stream, {}).get(chain_hash)
        if run is not None:
            run.discarded = True

    def dismiss_revalidated(self, stream: StreamId, last_sequence: int) -> bool:
        """Marks the runs of a retired key up to `last_sequence` as needing no action, because they are now stored.

        Returns whether there were any.
        """
        runs = [
            run
            for run in self[stream].values()
            if run.reason == KEY_SUPERSEDED and run.last_sequence <= last_sequence and not run.discarded
        ]
        for run in runs:
            run.discarded = True
        return bool(runs)
