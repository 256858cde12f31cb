"""Verifies a peer's run before its turn in the log: hash chain, seal and decoding.

This is most of the work of a receipt.

A driver verifies runs while the log is busy with the previous commit. `Proposal.receive` uses the result if the stream
still has the same chain hash. Otherwise it verifies the run itself. The decision on the run is in
`federation.writes.receipt`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from federation.errors import InvalidWrite
from federation.events.chain import extend_chain, has_removed_events
from federation.events.codec import EventDecoder, Write, stream_from_message
from federation.events.identifiers import StreamId
from federation.rules.keys import KeyRing
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2


@dataclass(frozen=True, slots=True)
class RunVerification:
    """The result of verifying one run."""

    run: event_pb2.Run
    #: The chain hash that the events were expected to follow.
    follows: bytes
    is_chain_valid: bool
    #: True if a key known at that time signed the run. False if the seal is invalid or its key was unknown.
    is_seal_valid: bool
    #: The decoded events; None if one of them is invalid.
    writes: list[Write | None] | None
    #: False if old events were removed from the run. Then the hash chain proves nothing.
    is_whole: bool = True


def verify_run(
    stream: StreamId, run: event_pb2.Run, follows: bytes, keys: KeyRing, decoder: EventDecoder
) -> RunVerification:
    """Verifies a run of `stream` whose events must follow the chain hash `follows`."""
    events = run.events[:]
    is_whole = extend_chain(follows, events) == run.seal.chain_hash
    if not is_whole and not has_removed_events(run):
        return RunVerification(run, follows, is_chain_valid=False, is_seal_valid=False, writes=None)
    return RunVerification(
        run,
        follows,
        is_chain_valid=True,
        is_seal_valid=keys.is_seal_valid(stream, run.seal),
        writes=decoded(stream, run, events, decoder),
        is_whole=is_whole,
    )


def decoded(
    stream: StreamId, run: event_pb2.Run, events: Sequence[bytes], decoder: EventDecoder
) -> list[Write | None] | None:
    """Decodes the events of a run. Returns None if one of them is invalid."""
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
        """Verifies a run before the journal receives it. The runs before it may still be on their way to the log."""
        stream = stream_from_message(run.stream)
        follows = self._heads.get(stream) or self._state.chain_hash(stream)
        self._heads[stream] = run.seal.chain_hash
        return verify_run(stream, run, follows, self._state.keys, self._state.decoder)
