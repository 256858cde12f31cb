"""Prunes the event log by removing events that were superseded before the retention cutoff.

Invariant: pruning keeps every value that was current at any time since the cutoff, and every control and audit
event. Replaying a pruned log therefore produces the same current values, and a peer that was offline for longer than
the retention period still catches up.

For example, with four writes to one key and the cutoff on day 10:

    event  day  result
    1      2    removed: superseded by event 2 before the cutoff
    2      6    kept: it was the current value at the cutoff
    3      12   kept: written after the cutoff
    4      15   kept: the current value

A removed event leaves a placeholder with its digest, so sequence numbers do not change, and the rest of its batch stays
verifiable. A batch without any remaining event needs no digests. It is collapsed, and joined to its collapsed
neighbours in the same writer epoch (see `federation.events.chain`).

The approach resembles Kafka's log compaction, which also keeps the latest value per key and preserves offsets. The
handling of causal contexts and signatures is specific to Souverix.
"""

from collections.abc import Callable, Collection, Iterable, Mapping

from google.protobuf.message import DecodeError

from federation.errors import InvalidWrite
from federation.events.causality import CausalContext, has_seen, includes
from federation.events.chain import (
    PRUNABLE_LANES,
    PRUNED_EVENT,
    build_placeholder,
    can_join,
    get_epoch,
    is_collapsed,
    is_pruned,
)
from federation.events.codec import context_from_messages, get_event_aspect, stream_from_message
from federation.events.features import PLACEHOLDER_ASPECTS
from federation.events.identifiers import Aspect, Origin, StreamId, as_dot
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2

#: Maximum number of events in a joined batch. It keeps the batch far below the size that peers accept.
MAX_JOINED_EVENTS = 50_000

#: Returns whether an event is past its retention period, given its stream, message, aspect, and commit time in
#: milliseconds since the epoch.
IsExpired = Callable[[StreamId, event_pb2.Event, Aspect, int], bool]


def can_prune_stream(state: FederationState, own_domain: str, stream: StreamId) -> bool:
    """Returns whether a stream can be pruned.

    The stream must be fully applied, and unaffected by revocations, decisions and truncations. Streams of ancestor
    domains are never pruned, because this controller could not ask for their values again (see
    `federation.writes.pruned_values`).
    """
    stream_state, validity = state.streams.get(stream), state.validity
    return (
        stream_state is not None
        and stream.lane in PRUNABLE_LANES
        and state.authority.is_within(stream.domain, own_domain)
        and stream_state.applied == stream_state.received
        and not stream_state.skipped
        and stream not in validity.truncations
        and not validity.restrictions.affects(stream)
    )


class SupersededEventFinder:
    """Finds the events that pruning can remove from a range of commits.

    Scan the commits from newest to oldest. An event is removable only if the event that superseded it has also expired,
    which preserves every value that was current since the cutoff.

    Each stream keeps its last write to a key. A restore or a revocation can remove another stream's superseding write,
    which makes that value current again. A write also stays if its successor omits part of its context (see
    `federation.state.orphaned_writes`).
    """

    def __init__(self, is_prunable: Callable[[StreamId], bool], is_expired: IsExpired) -> None:
        self._is_prunable = is_prunable
        self._is_expired = is_expired
        #: For each (domain, subject, aspect, origin), the context of the expired event that supersedes earlier ones.
        self._contexts: dict[tuple[str, str, Aspect, Origin], CausalContext] = {}
        #: Sequence numbers of the removable events, by stream.
        self.events: dict[StreamId, set[int]] = {}

    def scan(self, commit: event_pb2.Commit) -> None:
        """Scans one commit. Commits must be passed in reverse log order."""
        for batch in reversed(commit.batches):
            stream = stream_from_message(batch.stream)
            if self._is_prunable(stream) and get_epoch(batch.signature.chain_hash):
                self._scan_batch(stream, batch, commit.time_ms)

    def _scan_batch(self, stream: StreamId, batch: event_pb2.EventBatch, time_ms: int) -> None:
        """Scans a batch in reverse. Reads only the necessary fields, because a log can have millions of events."""
        try:
            events = event_pb2.BatchEvents.FromString(batch.SerializeToString()).events
        except DecodeError:
            # Keep the whole batch, because an invalid event makes it impossible to determine what is superseded.
            return
        domain, writer, contexts = stream.domain, stream.origin, self._contexts
        for sequence, event in zip(range(batch.signature.sequence, 0, -1), reversed(events), strict=False):
            try:
                aspect = get_event_aspect(stream, event)
            except InvalidWrite:
                continue
            # Unknown event types share a placeholder, so one could seem to supersede another.
            if aspect is None or aspect in PLACEHOLDER_ASPECTS or not self._is_expired(stream, event, aspect, time_ms):
                continue
            key = (domain, event.subject, aspect, writer)
            successor = contexts.get(key, ())
            context: CausalContext = (as_dot((writer, event.own_seen)),) if event.own_seen else ()
            if event.context:
                context = tuple(sorted((*context, *context_from_messages(event.context))))
            if includes(successor, (as_dot((writer, sequence)), *context)):
                # Conflict resolutions and unconfirmed writes are kept, because they matter even when superseded.
                if not (event.resolves or event.unconfirmed or aspect.grow_only):
                    self.events.setdefault(stream, set()).add(sequence)
            elif event.own_seen and (
                has_seen(successor, writer, sequence) or not has_seen(successor, writer, event.own_seen)
            ):
                contexts[key] = context


def prune_commits(
    commits: Iterable[event_pb2.Commit], superseded_sequences: Mapping[StreamId, Collection[int]]
) -> list[event_pb2.Commit]:
    """Returns consecutive commits with the `superseded_sequences` events (sequence numbers by stream) removed.

    A batch that becomes empty is joined to the stream's next batch if that batch is also empty, so a commit may end up
    with no batches. Retained events stay in their original commits.
    """
    pruned_commits: list[tuple[event_pb2.Commit, list[event_pb2.EventBatch | None]]] = []
    #: The location (batch list and index) of each stream's latest batch, if that batch is now empty.
    empty_batches: dict[StreamId, tuple[list[event_pb2.EventBatch | None], int]] = {}
    for commit in commits:
        batches: list[event_pb2.EventBatch | None] = []
        for batch in commit.batches:
            stream = stream_from_message(batch.stream)
            pruned_batch = _remove_events(batch, superseded_sequences.get(stream, ()))
            empty_location = empty_batches.pop(stream, None)
            if empty_location is not None:
                earlier_batches, index = empty_location
                joined_batch = _join_batches(earlier_batches[index], pruned_batch)
                if joined_batch is not None:
                    earlier_batches[index], pruned_batch = None, joined_batch
            if is_collapsed(pruned_batch):
                empty_batches[stream] = batches, len(batches)
            batches.append(pruned_batch)
        pruned_commits.append((commit, batches))
    return [_with_batches(commit, batches) for commit, batches in pruned_commits]


def _remove_events(batch: event_pb2.EventBatch, superseded_sequences: Collection[int]) -> event_pb2.EventBatch:
    """Returns the batch with its superseded events replaced by placeholders."""
    first, events = batch.first_sequence, batch.events
    remaining_events = [
        build_placeholder(event) if sequence in superseded_sequences else event
        for sequence, event in enumerate(events, first)
    ]
    if not superseded_sequences or remaining_events == events:
        return batch
    removed_hlc = batch.removed_hlc
    if events[-1] != remaining_events[-1]:
        removed_hlc = event_pb2.Event.FromString(events[-1]).hlc
    if all(map(is_pruned, remaining_events)):
        remaining_events = [PRUNED_EVENT] * len(events)
    return event_pb2.EventBatch(
        stream=batch.stream,
        first_sequence=first,
        events=remaining_events,
        signature=batch.signature,
        removed_hlc=removed_hlc,
    )


def _join_batches(empty_batch: event_pb2.EventBatch | None, batch: event_pb2.EventBatch) -> event_pb2.EventBatch | None:
    """Joins an empty batch to the following batch, or returns None if they must stay separate."""
    if (
        empty_batch is None
        or not is_collapsed(batch)
        or not can_join(empty_batch.signature, batch.signature)
        or len(empty_batch.events) + len(batch.events) > MAX_JOINED_EVENTS
    ):
        return None
    return event_pb2.EventBatch(
        stream=batch.stream,
        first_sequence=empty_batch.first_sequence,
        events=[*empty_batch.events, *batch.events],
        signature=batch.signature,
        removed_hlc=batch.removed_hlc,
    )


def _with_batches(commit: event_pb2.Commit, batches: Iterable[event_pb2.EventBatch | None]) -> event_pb2.Commit:
    """Returns a copy of the commit with `batches`. The commit ID is dropped, as it is needed only while appending."""
    result = event_pb2.Commit(
        offset=commit.offset,
        time_ms=commit.time_ms,
        replica=commit.replica,
        fencing_token=commit.fencing_token,
        batches=(batch for batch in batches if batch is not None),
        quarantined=commit.quarantined,
        clock=commit.clock,
    )
    if commit.HasField("repair"):
        result.repair.CopyFrom(commit.repair)
    if commit.HasField("backlog_holds"):
        result.backlog_holds.CopyFrom(commit.backlog_holds)
    return result
