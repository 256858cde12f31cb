"""Verifies the hash chain, signature and encoding of a peer's batch before it is proposed to the log.

Verification is most of the cost of receiving a batch, so the driver does it while the previous commit is being
appended. `Proposal.receive` reuses the result if the stream's chain hash is still the same, and otherwise verifies the
batch again. `federation.writes.receive` decides whether to accept the batch.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from federation.errors import InvalidWrite
from federation.events.chain import matches_signature
from federation.events.codec import EventDecoder, Write, stream_from_message
from federation.events.identifiers import StreamId
from federation.rules.keys import KeyRing
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2


@dataclass(frozen=True, slots=True)
class BatchVerification:
    """The result of verifying one batch."""

    batch: event_pb2.EventBatch
    #: The preceding chain hash against which the events were verified.
    previous_hash: bytes
    is_chain_valid: bool
    #: False if the signature is invalid, or if its key was unknown at the time of verification.
    is_signature_valid: bool
    #: The decoded events, or None if any of them is invalid.
    writes: list[Write | None] | None


def verify_batch(
    stream: StreamId, batch: event_pb2.EventBatch, previous_hash: bytes, keys: KeyRing, decoder: EventDecoder
) -> BatchVerification:
    """Verifies and decodes a batch whose events must continue the hash chain from `previous_hash`."""
    if not matches_signature(previous_hash, batch):
        return BatchVerification(batch, previous_hash, is_chain_valid=False, is_signature_valid=False, writes=None)
    return BatchVerification(
        batch,
        previous_hash,
        is_chain_valid=True,
        is_signature_valid=keys.is_signature_valid(stream, batch.signature),
        writes=try_decode_batch(stream, batch, batch.events[:], decoder),
    )


def try_decode_batch(
    stream: StreamId, batch: event_pb2.EventBatch, events: Sequence[bytes], decoder: EventDecoder
) -> list[Write | None] | None:
    """Decodes a batch's events, or returns None if any of them is invalid.

    Args:
        stream: The batch's stream.
        batch: The batch to decode.
        events: `batch.events` as a list, passed separately to avoid copying it again.
        decoder: The state's shared decoder.
    """
    try:
        return decoder.decode_batch(stream, batch, events)
    except InvalidWrite:
        return None


class BatchVerifier:
    """Verifies the batches of one peer, in the order in which they arrive."""

    def __init__(self, state: FederationState) -> None:
        self._state = state
        #: For each stream, the chain hash of the last batch that arrived.
        self._heads: dict[StreamId, bytes] = {}

    def verify_batch(self, batch: event_pb2.EventBatch) -> BatchVerification:
        """Verifies a batch against the previously received batch, which need not be committed yet."""
        stream = stream_from_message(batch.stream)
        previous_hash = self._heads.get(stream) or self._state.chain_hash(stream)
        self._heads[stream] = batch.signature.chain_hash
        return verify_batch(stream, batch, previous_hash, self._state.keys, self._state.decoder)
