"""Verifies the hash chain, signature and encoding of a peer's run before it is proposed to the log.

Verification is most of the cost of receiving a run, so the driver does it while the previous commit is being appended.
`Proposal.receive` reuses the result if the stream's chain hash is still the same, and otherwise verifies the run again.
`federation.writes.receive` decides whether to accept the run.
"""

from __future__ import annotations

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
class RunVerification:
    """The result of verifying one run."""

    run: event_pb2.Run
    #: The preceding chain hash against which the events were verified.
    previous_hash: bytes
    is_chain_valid: bool
    #: False if the signature is invalid, or if its key was unknown at the time of verification.
    is_signature_valid: bool
    #: The decoded events, or None if any of them is invalid.
    writes: list[Write | None] | None


def verify_run(
    stream: StreamId, run: event_pb2.Run, previous_hash: bytes, keys: KeyRing, decoder: EventDecoder
) -> RunVerification:
    """Verifies and decodes a run whose events must continue the hash chain from `previous_hash`."""
    if not matches_signature(previous_hash, run):
        return RunVerification(run, previous_hash, is_chain_valid=False, is_signature_valid=False, writes=None)
    return RunVerification(
        run,
        previous_hash,
        is_chain_valid=True,
        is_signature_valid=keys.is_signature_valid(stream, run.signature),
        writes=try_decode_run(stream, run, run.events[:], decoder),
    )


def try_decode_run(
    stream: StreamId, run: event_pb2.Run, events: Sequence[bytes], decoder: EventDecoder
) -> list[Write | None] | None:
    """Decodes a run's events, or returns None if any of them is invalid.

    Args:
        stream: The run's stream.
        run: The run to decode.
        events: `run.events` as a list, passed separately to avoid copying it again.
        decoder: The state's shared decoder.
    """
    try:
        return decoder.decode_run(stream, run, events)
    except InvalidWrite:
        return None


class RunVerifier:
    """Verifies the runs of one peer, in the order in which they arrive."""

    def __init__(self, state: FederationState) -> None:
        self._state = state
        #: For each stream, the chain hash of the last run that arrived.
        self._heads: dict[StreamId, bytes] = {}

    def verify_run(self, run: event_pb2.Run) -> RunVerification:
        """Verifies a run against the previously received run, which need not be committed yet."""
        stream = stream_from_message(run.stream)
        previous_hash = self._heads.get(stream) or self._state.chain_hash(stream)
        self._heads[stream] = run.signature.chain_hash
        return verify_run(stream, run, previous_hash, self._state.keys, self._state.decoder)
