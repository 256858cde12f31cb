"""Selects the events to export in a bundle, and checks an imported bundle against the local log.

A bundle contains the same events that a sync session would send, so syncing by file and over the network give the same
result. The driver does the file I/O.
"""

import enum
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from federation.events.chain import matches_signature
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.state.name_collisions import is_declined
from federation.state.state import FederationState
from federation.sync.fork_search import get_revoked_end
from federation.sync.link_scope import LinkScope
from federation.sync.outbox import Outbox, ReadLog
from federation.writes.batch_verification import BatchVerification, try_decode_batch
from federation.writes.receive import StreamHead, trim_batch, validate_batch
from souverix.internal.v1 import event_pb2, sync_pb2


class BundleSelection:
    """Selects a bundle's events: those in streams that match `is_selected` and that the peer does not have.

    The caller performs the requested log reads until `next_read` returns None. Batches are produced in log order.
    """

    def __init__(
        self,
        state: FederationState,
        is_selected: Callable[[StreamId], bool],
        peer_positions: Mapping[StreamId, int],
        needs_arrival_times: Callable[[StreamId], bool] = lambda _: False,
    ) -> None:
        #: The streams that stopped matching during the export, for example because of a new data policy.
        self.withheld: set[StreamId] = set()
        selected = set(filter(is_selected, state.streams))

        def is_still_selected(stream: StreamId) -> bool:
            if stream in selected and not is_selected(stream):
                selected.remove(stream)
                self.withheld.add(stream)
            return stream in selected

        self._outbox = Outbox(
            state, is_still_selected, 0, max_deferred_bytes=None, needs_arrival_times=needs_arrival_times
        )
        for stream, sequence in peer_positions.items():
            self._outbox.record_peer_position(stream, min(sequence, state.received(stream)))
        self._outbox.reposition()
        #: Later commits go into the next bundle. Otherwise, exporting a busy log would never finish.
        self._end_offset = state.next_offset

    def next_read(self) -> ReadLog | None:
        """Returns the next log read to perform, or None when the selection is complete."""
        read_request = self._outbox.next_read()
        if read_request is None or read_request.first_offset >= self._end_offset:
            return None
        return read_request

    def add_commits(self, read_request: ReadLog, commits: Sequence[event_pb2.Commit]) -> None:
        """Adds the commits that a log read returned."""
        self._outbox.add_commits(read_request, [commit for commit in commits if commit.offset < self._end_offset])

    def batches(self) -> Iterator[event_pb2.EventBatch]:
        """Removes and yields the batches that are ready to be written."""
        return self._outbox.ready_batches()


def stream_positions(state: FederationState, is_selected: Callable[[StreamId], bool]) -> list[sync_pb2.StreamPosition]:
    """Returns the positions of the streams selected by `is_selected`, in a stable order.

    A stream that contradicts its revocation is left out, so that the peer sends the valid version.
    """
    contradicted = state.validity.discovered.contradicted
    return [
        sync_pb2.StreamPosition(
            stream=stream_to_message(stream),
            sequence=stream_state.received,
            chain_hash=stream_state.chain_hash,
            revoked=get_revoked_end(state, stream) is not None,
        )
        for stream, stream_state in sorted(state.streams.items())
        if stream_state.received and is_selected(stream) and stream not in contradicted
    ]


class BatchStatus(enum.Enum):
    """How a batch in a bundle relates to the local log."""

    #: The batch continues the local stream with new events.
    NEW = "NEW"
    #: The log already has all the batch's events.
    APPLIED = "ALREADY_APPLIED"
    #: Earlier events are missing.
    GAP = "GAP"
    #: The log has different events under the same sequence numbers.
    ROLLBACK = "ROLLBACK"
    #: The signing key is known, but the signature is invalid.
    FORGED = "BATCH_SIGNATURE_INVALID"
    #: The batch's domain lost an ID collision. Only the collision is recorded (see `federation.sync.name_claims`).
    DECLINED = "DECLINED"
    #: The peer may not send this stream.
    OUT_OF_SCOPE = "OUT_OF_SCOPE"


class MissingRange(NamedTuple):
    """A range of missing events that must be imported first."""

    stream: StreamId
    first_sequence: int
    last_sequence: int


class BundleChecker:
    """Checks the batches in a bundle file against the local log before any of them is imported.

    The bundle reader (`souverix.formats.bundle.reader`) has already verified the hash chain between batches. This class
    verifies that the first new batch of each stream connects to the local log.
    """

    def __init__(self, scope: LinkScope) -> None:
        self.missing: dict[StreamId, MissingRange] = {}
        #: Number of events checked so far that are not in the local log.
        self.new_events = 0
        #: Number of events that cannot be imported, because earlier events of their stream are missing.
        self.events_after_gaps = 0
        #: Number of declined events, and whether any of them reveals an unrecorded ID collision.
        self.declined_events = 0
        self.has_new_collision = False
        self._state = scope.state
        self._scope = scope
        #: For each stream with new batches, the position after the last batch checked.
        self._heads: dict[StreamId, StreamHead] = {}
        #: For each stream with new batches, the position in the local log.
        self._local_heads: dict[StreamId, StreamHead] = {}
        #: Each public key as of its first use in the bundle, or None if it was unknown. Used to verify signatures.
        self._keys: dict[tuple[str, str], bytes | None] = {}

    def classify(self, batch: event_pb2.EventBatch) -> BatchStatus:
        """Classifies the bundle's next batch. Raises `InvalidWrite` if the batch is malformed."""
        stream = stream_from_message(batch.stream)
        validate_batch(stream, batch)
        if self._scope.is_forbidden(stream):
            return BatchStatus.OUT_OF_SCOPE
        if not self._scope.is_unambiguous(stream.domain):
            self.declined_events += len(batch.events)
            self.has_new_collision |= not is_declined(self._state, self._scope.child_domain, stream.domain)
            return BatchStatus.DECLINED
        bundle_head = self._heads.get(stream)
        received_sequence, chain_hash = bundle_head or (self._state.received(stream), self._state.chain_hash(stream))
        if batch.signature.sequence <= received_sequence:
            matches_log = batch.signature.sequence < received_sequence or batch.signature.chain_hash == chain_hash
            return BatchStatus.APPLIED if matches_log else BatchStatus.ROLLBACK
        if batch.first_sequence > received_sequence + 1:
            self.missing.setdefault(stream, MissingRange(stream, received_sequence + 1, batch.first_sequence - 1))
            self.events_after_gaps += len(batch.events)
            return BatchStatus.GAP
        if bundle_head is None:
            if not matches_signature(chain_hash, trim_batch(batch, received_sequence)):
                return BatchStatus.ROLLBACK
            self._local_heads[stream] = StreamHead(received_sequence, chain_hash)
        if not self._signature_may_be_valid(stream, batch.signature):
            return BatchStatus.FORGED
        self._heads[stream] = StreamHead(batch.signature.sequence, batch.signature.chain_hash)
        self.new_events += batch.signature.sequence - received_sequence
        return BatchStatus.NEW

    def _signature_may_be_valid(self, stream: StreamId, signature: event_pb2.BatchSignature) -> bool:
        """Returns False only if the signing key is known and the signature is invalid."""
        keys, name = self._state.keys, (stream.origin.controller, signature.key_id)
        if name not in self._keys:
            self._keys[name] = keys.public_key(*name)
        return self._keys[name] is None or keys.is_signature_valid(stream, signature)

    def second_pass(self) -> SecondPassVerifier:
        """Returns a verifier that reuses these results for the import pass. Call it only if all batches passed."""
        return SecondPassVerifier(self._state, dict(self._local_heads), self._keys)


@dataclass(slots=True)
class SecondPassVerifier:
    """Verifies a bundle's batches during the import pass, skipping the hashes and signatures already checked.

    The batches must be byte-for-byte identical to those that `BundleChecker` saw.
    """

    state: FederationState
    #: The position of each stream with new batches. It starts at the local log's position and advances with each batch.
    heads: dict[StreamId, StreamHead]
    #: The public keys that verified the signatures in the first pass.
    verified_keys: Mapping[tuple[str, str], bytes | None]

    def verify_batch(self, batch: event_pb2.EventBatch) -> BatchVerification | None:
        """Verifies the next event batch, reusing the first pass's results. Returns None if the batch overlaps the local
        log.
        """
        stream = stream_from_message(batch.stream)
        head = self.heads.get(stream)
        if head is None or batch.signature.sequence <= head.received:
            return None
        self.heads[stream] = StreamHead(batch.signature.sequence, batch.signature.chain_hash)
        received_sequence, previous_hash = head
        if batch.first_sequence != received_sequence + 1:
            return None
        keys, name = self.state.keys, (stream.origin.controller, batch.signature.key_id)
        public_key = keys.public_key(*name)
        was_verified = public_key is not None and self.verified_keys.get(name) == public_key
        return BatchVerification(
            batch,
            previous_hash,
            is_chain_valid=True,
            is_signature_valid=was_verified or keys.is_signature_valid(stream, batch.signature),
            writes=try_decode_batch(stream, batch, batch.events[:], self.state.decoder),
        )


def clamp_peer_positions(positions: Iterable[sync_pb2.StreamPosition], state: FederationState) -> dict[StreamId, int]:
    """Returns a peer's claimed positions, clamped to the local log.

    A position is omitted if it is at the end of the local stream but has a different chain hash.

    Raises:
        InvalidWrite: If a stream ID is malformed.
    """
    result = {}
    for position in positions:
        stream = stream_from_message(position.stream)
        received_sequence = state.received(stream)
        if position.sequence == received_sequence and position.chain_hash not in (b"", state.chain_hash(stream)):
            continue
        if min(position.sequence, received_sequence) > 0:
            result[stream] = min(position.sequence, received_sequence)
    return result
