"""Runs that were refused at receipt and are kept in the log as evidence, within limits."""

from __future__ import annotations

from collections.abc import Iterable

from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.rules.bounds import Decision
from souverix.internal.v1 import event_pb2, snapshot_pb2

#: Refused runs kept per stream. This is enough to see what went wrong. A peer that repeats bad runs at each contact
#: cannot fill the log.
MAX_EVIDENCE_PER_STREAM = 16

#: Number of streams with refused runs, because a peer can invent any number of names.
MAX_EVIDENCE_STREAMS = 1_024


class Evidence(dict[StreamId, dict[bytes, snapshot_pb2.RefusedRun]]):
    """The refused runs in the log, by stream and chain hash."""

    def wants(self, refused: event_pb2.Run) -> bool:
        """Tells whether to keep a refused run. False if it is held already or a limit is reached."""
        runs = self.get(stream_from_message(refused.stream))
        if runs is None:
            return len(self) < MAX_EVIDENCE_STREAMS
        return len(runs) < MAX_EVIDENCE_PER_STREAM and refused.seal.chain_hash not in runs

    def undecided(self, stream: StreamId) -> int:
        """Returns how many refused runs of a stream have not been discarded by a decision."""
        return sum(not run.discarded for run in self.get(stream, {}).values())

    def keep(
        self,
        stream: StreamId,
        refused: event_pb2.QuarantinedRun,
        offset: int,
        time_ms: int,
        decisions: Iterable[Decision],
    ) -> None:
        """Adds a refused run from the commit at `offset`. `decisions` are the decisions on its stream."""
        run, chain_hash = refused.run, refused.run.seal.chain_hash
        self.setdefault(stream, {})[chain_hash] = snapshot_pb2.RefusedRun(
            chain_hash=chain_hash,
            reason=refused.reason,
            peer=refused.peer,
            offset=offset,
            time_ms=time_ms,
            first_sequence=run.first_sequence,
            last_sequence=run.seal.sequence,
            size_bytes=sum(map(len, run.events)),
            discarded=any(d.discards and d.chain_hash == chain_hash for d in decisions),
        )

    def discard(self, stream: StreamId, chain_hash: bytes) -> None:
        """Marks a run as discarded, if it is held: nothing more will be done about it."""
        run = self.get(stream, {}).get(chain_hash)
        if run is not None:
            run.discarded = True
