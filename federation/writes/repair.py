"""Writes the commits that repair a forked log: adopts the peer's version, truncates, and reappends events.

The dropped local events must be reappended before anything else is written in the new incarnation. Each event's causal
context then covers the same writes as it did originally. See `federation.sync.fork_search` for the whole algorithm and
an example.
"""

from collections.abc import Iterator, Mapping, Sequence

from federation.errors import PeerError
from federation.events.aspects import KEY_RETIREMENT
from federation.events.causality import covers
from federation.events.codec import Write, stream_from_message, stream_to_message
from federation.events.identifiers import Key, Origin, StreamId
from federation.events.incarnations import choose_restored_incarnation
from federation.events.merge import context_after
from federation.state.state import FederationState
from federation.writes.proposal import EVENT_OVERHEAD_BYTES, Proposal
from souverix.internal.v1 import event_pb2


def adopt(proposal: Proposal, batch: event_pb2.EventBatch, peer: str) -> int:
    """Stores an event batch from the peer's fork, and returns the offset of the commit.

    The batch takes effect when the local stream is truncated.
    """
    proposal.repair.adopted.add(batch=batch, peer=peer)
    proposal.size += batch.ByteSize() + EVENT_OVERHEAD_BYTES
    return proposal.state.next_offset


def truncate(
    proposal: Proposal,
    streams: Mapping[StreamId, event_pb2.BatchSignature],
    peer: str,
    adopted_offset: int | None = None,
) -> None:
    """Truncates local streams so that they can continue with the fork from `peer`.

    `streams` maps each stream to the signature of the last event to keep, which is empty to keep nothing.
    `adopted_offset` is the first commit that contains part of the peer's fork, or None if none is stored yet.
    Truncating one of this controller's own streams starts a new incarnation.

    Raises:
        PeerError: If a concurrent session or import has also adopted the fork. Replaying both copies would fail.
    """
    is_contiguous = proposal.state.validity.truncations.is_adoption_contiguous
    if adopted_offset is not None and not all(is_contiguous(stream, peer, adopted_offset) for stream in streams):
        raise PeerError(f"another repair of the fork from {peer} is in progress; try again")
    repair = proposal.repair
    repair.peer = peer
    for stream, last_signature in sorted(streams.items()):
        head = proposal.stream_head(stream)
        repair.truncations.add(
            stream=stream_to_message(stream),
            last_sequence=last_signature.sequence,
            last_signature=last_signature,
            dropped_sequence=head.received,
            dropped_hash=head.chain_hash,
            adopted_offset=adopted_offset,
        )
    controller, incarnation = proposal.identity.origin
    if any(stream.origin.controller == controller for stream in streams):
        # The hashes of the dropped events distinguish this repair from any repair that a rollback has erased.
        entropy = b"".join(truncation.dropped_hash for truncation in repair.truncations)
        repair.incarnation = choose_restored_incarnation(incarnation, proposal.wall_ms, entropy)
    proposal.size += repair.ByteSize()


def reappend(proposal: Proposal, commits: Sequence[event_pb2.Commit]) -> None:
    """Reappends the dropped local events from `commits`, until the proposal is full.

    `commits` must be the next commits in the state's reappend queue, in order and unfiltered. Raises
    `SigningKeyNotActive` if this controller cannot sign.
    """
    for commit in commits:
        events_done = _reappend_commit(proposal, commit)
        if events_done is not None:
            _record_progress(proposal, commit.offset, events_done)
            return
        _record_progress(proposal, commit.offset + 1, 0)


def _record_progress(proposal: Proposal, offset: int, events: int) -> None:
    proposal.repair.reappended.CopyFrom(event_pb2.Reappended(offset=offset, events=events))


def reappend_masked(proposal: Proposal) -> None:
    """Reappends local writes that were wrongly treated as superseded because their sequence numbers were reused.

    Raises `SigningKeyNotActive` if this controller cannot sign.
    """
    for stream, write, common_sequence in list(proposal.state.reappend_queue.masked_writes.values()):
        if proposal.is_full:
            return
        proposal.reappend(stream, write, common_sequence, supersedes_reappended=False)


def iter_preempted(state: FederationState, origin: Origin) -> Iterator[tuple[StreamId, Write]]:
    """Yields the writes that `origin` can repeat now (see `federation.state.preempted_writes`)."""
    for key, writes in state.preempted_writes.items():
        stream = StreamId(key.domain, origin, key.aspect.lane)
        if writes[0].origin == origin and state.streams[stream].applied == state.received(stream):
            yield from ((stream, write) for write in writes)


def reappend_preempted(proposal: Proposal) -> None:
    """Repeats the local writes that a forged causal context has superseded. Raises `SigningKeyNotActive`."""
    for stream, write in iter_preempted(proposal.state, proposal.identity.origin):
        if proposal.is_full:
            return
        values = proposal.siblings(Key(stream.domain, write.subject, write.aspect))
        # An earlier request in this commit may have replaced the write.
        if not any(value.origin == write.origin and covers(value.context, write.dot) for value in values):
            copy = write._replace(context=context_after((write,)))
            proposal.reappend(stream, copy, write.sequence, supersedes_reappended=False)


def _reappend_commit(proposal: Proposal, commit: event_pb2.Commit) -> int | None:
    """Reappends one commit's dropped events. Returns None when finished, or the count so far if out of space."""
    state = proposal.state
    truncation_offset, already_reappended = (
        state.reappend_queue.truncation_offset,
        state.reappend_queue.events_done(commit.offset),
    )
    truncations, event_count = state.validity.truncations, 0
    revoked_incarnation = state.validity.restrictions.revoked_incarnation(state.controller)
    for batch, dropped_by in truncations.batches(commit):
        stream = stream_from_message(batch.stream)
        if dropped_by != truncation_offset or stream.origin.controller != state.controller:
            continue
        if stream.origin.incarnation <= revoked_incarnation:
            continue  # The new key would make void events valid again.
        common_sequence = truncations.last_in_common(stream, truncation_offset)
        for sequence, encoded_event in enumerate(batch.events, batch.first_sequence):
            event_count += 1
            if event_count <= already_reappended:
                continue
            if proposal.is_full:
                return event_count - 1
            write = state.decoder.decode(stream, sequence, encoded_event)
            # A key retirement refers to sequence numbers in the truncated streams, so the leader writes a new one
            # instead.
            if write is not None and write.aspect != KEY_RETIREMENT:
                proposal.reappend(stream, write, common_sequence, supersedes_reappended=True)
    return None
