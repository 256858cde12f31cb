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

A removed event leaves a placeholder with its digest, so sequence numbers do not change, and the rest of its run stays
verifiable. A run without any remaining event needs no digests. It is collapsed, and joined to its collapsed neighbours
in the same writer epoch (see `federation.events.chain`).

The approach resembles Kafka's log compaction, which also keeps the latest value per key and preserves offsets. The
handling of causal contexts and seals is specific to Souverix.
"""

from __future__ import annotations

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

#: Maximum number of events in a joined run. It keeps the run far below the size that peers accept.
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
        for run in reversed(commit.runs):
            stream = stream_from_message(run.stream)
            if self._is_prunable(stream) and get_epoch(run.seal.chain_hash):
                self._scan_run(stream, run, commit.time_ms)

    def _scan_run(self, stream: StreamId, run: event_pb2.Run, time_ms: int) -> None:
        """Scans a run in reverse. Reads only the necessary fields, because a log can have millions of events."""
        try:
            events = event_pb2.RunEvents.FromString(run.SerializeToString()).events
        except DecodeError:
            # Keep the whole run, because an invalid event makes it impossible to determine what is superseded.
            return
        domain, writer, contexts = stream.domain, stream.origin, self._contexts
        for sequence, event in zip(range(run.seal.sequence, 0, -1), reversed(events), strict=False):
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

    A run that becomes empty is joined to the stream's next run if that run is also empty, so a commit may end up
    with no runs. Retained events stay in their original commits.
    """
    pruned_commits: list[tuple[event_pb2.Commit, list[event_pb2.Run | None]]] = []
    #: The location (run list and index) of each stream's latest run, if that run is now empty.
    empty_runs: dict[StreamId, tuple[list[event_pb2.Run | None], int]] = {}
    for commit in commits:
        runs: list[event_pb2.Run | None] = []
        for run in commit.runs:
            stream = stream_from_message(run.stream)
            pruned_run = _remove_events(run, superseded_sequences.get(stream, ()))
            empty_location = empty_runs.pop(stream, None)
            if empty_location is not None:
                earlier_runs, index = empty_location
                joined_run = _join_runs(earlier_runs[index], pruned_run)
                if joined_run is not None:
                    earlier_runs[index], pruned_run = None, joined_run
            if is_collapsed(pruned_run):
                empty_runs[stream] = runs, len(runs)
            runs.append(pruned_run)
        pruned_commits.append((commit, runs))
    return [_with_runs(commit, runs) for commit, runs in pruned_commits]


def _remove_events(run: event_pb2.Run, superseded_sequences: Collection[int]) -> event_pb2.Run:
    """Returns the run with its superseded events replaced by placeholders."""
    first, events = run.first_sequence, run.events
    remaining_events = [
        build_placeholder(event) if sequence in superseded_sequences else event
        for sequence, event in enumerate(events, first)
    ]
    if not superseded_sequences or remaining_events == events:
        return run
    removed_stamp = run.removed_stamp
    if events[-1] != remaining_events[-1]:
        removed_stamp = event_pb2.Event.FromString(events[-1]).stamp
    if all(map(is_pruned, remaining_events)):
        remaining_events = [PRUNED_EVENT] * len(events)
    return event_pb2.Run(
        stream=run.stream, first_sequence=first, events=remaining_events, seal=run.seal, removed_stamp=removed_stamp
    )


def _join_runs(empty_run: event_pb2.Run | None, run: event_pb2.Run) -> event_pb2.Run | None:
    """Joins an empty run to the following run, or returns None if they must stay separate."""
    if (
        empty_run is None
        or not is_collapsed(run)
        or not can_join(empty_run.seal, run.seal)
        or len(empty_run.events) + len(run.events) > MAX_JOINED_EVENTS
    ):
        return None
    return event_pb2.Run(
        stream=run.stream,
        first_sequence=empty_run.first_sequence,
        events=[*empty_run.events, *run.events],
        seal=run.seal,
        removed_stamp=run.removed_stamp,
    )


def _with_runs(commit: event_pb2.Commit, runs: Iterable[event_pb2.Run | None]) -> event_pb2.Commit:
    """Returns a copy of the commit with `runs`. The commit ID is dropped, as it is needed only while appending."""
    result = event_pb2.Commit(
        offset=commit.offset,
        time_ms=commit.time_ms,
        replica=commit.replica,
        fencing_token=commit.fencing_token,
        runs=(run for run in runs if run is not None),
        quarantined=commit.quarantined,
        clock=commit.clock,
    )
    if commit.HasField("repair"):
        result.repair.CopyFrom(commit.repair)
    return result
