"""Repairs a log that was set back: continues streams with another version, and appends lost events again.

Only events that no other log held are appended again. This must happen before anything else is written under the new
incarnation. Then each event has again seen the events written before it, and no others.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from federation.events.aspects import KEY_SUCCESSION
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import StreamId
from federation.writes.proposal import EVENT_OVERHEAD_BYTES, Proposal
from souverix.internal.v1 import event_pb2


def adopt(proposal: Proposal, run: event_pb2.Run, peer: str) -> int:
    """Keeps a run of the peer's version, which counts once the stream is truncated. Returns its commit's offset."""
    proposal.repair.adopted.add(run=run, peer=peer)
    proposal.size += run.ByteSize() + EVENT_OVERHEAD_BYTES
    return proposal.state.next_offset


def truncate(
    proposal: Proposal,
    streams: Mapping[StreamId, int],
    peer: str,
    adopted_offset: int | None = None,
) -> None:
    """Truncates streams, each after the given event, to continue with the version of `peer`.

    This version, or its beginning, is in the commits from `adopted_offset` on, or still to come if None.
    """
    repair = proposal.repair
    repair.incarnation, repair.peer = proposal.identity.incarnation, peer
    for stream, last in sorted(streams.items()):
        head = proposal.head_of(stream)
        repair.truncations.add(
            stream=stream_to_message(stream),
            last_sequence=last,
            dropped_sequence=head.received,
            dropped_hash=head.chain_hash,
            adopted_offset=adopted_offset,
        )
    proposal.size += repair.ByteSize()


def reappend(proposal: Proposal, commits: Sequence[event_pb2.Commit]) -> None:
    """Drafts the due events of some commits again, as many as fit.

    `commits` must be the next ones that `State.reappending` names, in order, including events that no longer count.
    Raises `KeyNotInForce`.
    """
    for commit in commits:
        events_done = _reappend_one(proposal, commit)
        if events_done is not None:
            _note_done(proposal, commit.offset, events_done)
            return
        _note_done(proposal, commit.offset + 1, 0)


def _note_done(proposal: Proposal, offset: int, events: int) -> None:
    proposal.repair.reappended.CopyFrom(event_pb2.Reappended(offset=offset, events=events))


def reappend_masked(proposal: Proposal) -> None:
    """Drafts masked writes again, so that they become concurrent with the writes that replaced them by mistake.

    Raises `KeyNotInForce`.
    """
    for stream, write, common in list(proposal.state.reappending.masked.values()):
        if proposal.full:
            return
        proposal.reappend(stream, write, common, follows_its_own=False)


def _reappend_one(proposal: Proposal, commit: event_pb2.Commit) -> int | None:
    """Drafts the due events of one commit. Returns how many are done, or None if all are."""
    state = proposal.state
    by, done_before = state.reappending.by, state.reappending.events_done(commit.offset)
    truncations, number = state.validity.truncations, 0
    for run, dropped_by in truncations.runs(commit):
        stream = stream_from_message(run.stream)
        if dropped_by != by or stream.origin.controller != state.controller:
            continue
        common = truncations.last_in_common(stream, by)
        for sequence, raw in enumerate(run.events, run.first_sequence):
            number += 1
            if number <= done_before:
                continue
            if proposal.full:
                return number - 1
            write = state.decoder.decode(stream, sequence, raw)
            # A key succession refers to event numbers of the truncated streams. The leader restates it instead.
            if write is not None and write.aspect != KEY_SUCCESSION:
                proposal.reappend(stream, write, common, follows_its_own=True)
    return None
