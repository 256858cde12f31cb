"""Removes old events whose values were replaced long ago, so that a log need not grow for ever.

A removed event leaves an empty entry in its run, so event numbers stay as they are. Every value that was current at any
time since the cutoff stays, and so do all events of the lanes control and audit. So a replay of the shortened log gives
the same state, and a peer that was away for longer than the history gets the present values and what followed.

The hash of a removed event cannot be computed any more. A run without some of its events is therefore proved only by
its seal, which its writer made, and by the controller that removed them (see `federation.writes.receipt`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping

from google.protobuf.message import DecodeError

from federation.errors import InvalidWrite
from federation.events.chain import REMOVED, SHORTENED_LANES
from federation.events.codec import aspect_in, stream_from_message
from federation.events.identifiers import Aspect, Origin, StreamId
from federation.state.state import State
from souverix.internal.v1 import event_pb2

#: Largest number of events in a joined run, so that it stays far below the largest run that a peer accepts.
MAX_JOINED_EVENTS = 50_000

#: Tells whether an event is older than its history is kept. Gets its aspect, and when it was committed, in milliseconds
#: since the epoch.
IsOld = Callable[[StreamId, event_pb2.Event, Aspect, int], bool]


def may_shorten(state: State, own_domain: str, stream: StreamId) -> bool:
    """Tells whether old events of a stream can be removed from a log.

    All its events must have taken effect, and nothing known so far may limit or replace them. Streams of the domains
    above stay complete: the controllers there would not accept what is left of them (see `federation.writes.receipt`).
    """
    stream_state, validity = state.streams.get(stream), state.validity
    return (
        stream_state is not None
        and stream.lane in SHORTENED_LANES
        and state.authority.is_within(stream.domain, own_domain)
        and stream_state.applied == stream_state.received
        and not stream_state.skipped
        and stream not in validity.truncations
        and not validity.bounds.concern(stream)
    )


class Superseded:
    """Finds the events of consecutive commits that later events among them have replaced.

    Give it the commits from the last to the first one. An event can go if the one that replaced it is old, too: then no
    value is lost that was current at some time since the cutoff.
    """

    def __init__(self, may_shorten: Callable[[StreamId], bool], is_old: IsOld) -> None:
        self._may_shorten = may_shorten
        self._is_old = is_old
        #: For each domain, subject, aspect and origin, the last event that an old event later in the log had seen.
        self._seen: dict[tuple[str, str, Aspect, Origin], int] = {}
        #: The numbers of the events that can go, by stream.
        self.events: dict[StreamId, set[int]] = {}

    def scan(self, commit: event_pb2.Commit) -> None:
        """Handles the next commit towards the beginning of the log."""
        for run in reversed(commit.runs):
            stream = stream_from_message(run.stream)
            if self._may_shorten(stream):
                self._scan_run(stream, run, commit.time_ms)

    def _scan_run(self, stream: StreamId, run: event_pb2.Run, time_ms: int) -> None:
        """Reads only what is needed of each event, because there are millions."""
        try:
            events = event_pb2.RunEvents.FromString(run.SerializeToString()).events
        except DecodeError:
            return  # Without the invalid event, nobody can tell what the others replaced.
        domain, writer, seen = stream.domain, stream.origin, self._seen
        for sequence, event in zip(range(run.seal.sequence, 0, -1), reversed(events), strict=False):
            try:
                aspect = aspect_in(stream, event)
            except InvalidWrite:
                continue
            if aspect is None or not self._is_old(stream, event, aspect, time_ms):
                continue
            subject = event.subject
            register = (domain, subject, aspect, writer)
            last = seen.get(register, 0)
            if sequence <= last and not (event.resolves or event.unconfirmed):
                # A resolution says more than its value, and an unconfirmed event waits for its master.
                self.events.setdefault(stream, set()).add(sequence)
            if event.own_seen > last:
                seen[register] = event.own_seen
            for dot in event.context:
                register = (domain, subject, aspect, Origin(dot.controller, dot.incarnation))
                if dot.sequence > seen.get(register, 0):
                    seen[register] = dot.sequence


def shorten(
    commits: Iterable[event_pb2.Commit], superseded: Mapping[StreamId, Collection[int]]
) -> list[event_pb2.Commit]:
    """Returns consecutive commits without the superseded events, by stream and number.

    A run of which nothing is left is joined to the next one of its stream that lacks events, too. So a commit may have
    no runs at all. Every event that stays is still in its commit.
    """
    left: list[tuple[event_pb2.Commit, list[event_pb2.Run | None]]] = []
    #: For each stream, where its last run stands, if nothing is left of it.
    empty: dict[StreamId, tuple[list[event_pb2.Run | None], int]] = {}
    for commit in commits:
        runs: list[event_pb2.Run | None] = []
        for run in commit.runs:
            stream = stream_from_message(run.stream)
            remaining = _without(run, superseded.get(stream, ()))
            before = empty.pop(stream, None)
            if before is not None:
                earlier, at = before
                joined = _joined(earlier[at], remaining)
                if joined is not None:
                    earlier[at], remaining = None, joined
            if not any(remaining.events):
                empty[stream] = runs, len(runs)
            runs.append(remaining)
        left.append((commit, runs))
    return [_with_runs(commit, runs) for commit, runs in left]


def _without(run: event_pb2.Run, superseded: Collection[int]) -> event_pb2.Run:
    """Returns a run without some of its events."""
    first, events = run.first_sequence, run.events
    remaining = [
        REMOVED if number in superseded else event for number, event in enumerate(events, first)
    ]
    if not superseded or remaining == events:
        return run
    removed_stamp = run.removed_stamp
    if events[-1] and not remaining[-1]:
        removed_stamp = event_pb2.Event.FromString(events[-1]).stamp
    return event_pb2.Run(
        stream=run.stream,
        first_sequence=first,
        events=remaining,
        seal=run.seal,
        removed_stamp=removed_stamp,
    )


def _joined(empty: event_pb2.Run | None, run: event_pb2.Run) -> event_pb2.Run | None:
    """Returns an empty run and the next one as one run, or None if they must stay apart.

    A run that has all its events stays as it is, because its hash chain still proves them.
    """
    if (
        empty is None
        or REMOVED not in run.events
        or empty.seal.key_id != run.seal.key_id
        or len(empty.events) + len(run.events) > MAX_JOINED_EVENTS
    ):
        return None
    return event_pb2.Run(
        stream=run.stream,
        first_sequence=empty.first_sequence,
        events=[*empty.events, *run.events],
        seal=run.seal,
        removed_stamp=run.removed_stamp,
    )


def _with_runs(commit: event_pb2.Commit, runs: Iterable[event_pb2.Run | None]) -> event_pb2.Commit:
    """Returns a commit with other runs. It needs no id, because nobody waits for its outcome any more."""
    left = event_pb2.Commit(
        offset=commit.offset,
        time_ms=commit.time_ms,
        replica=commit.replica,
        fencing_token=commit.fencing_token,
        runs=(run for run in runs if run is not None),
        quarantined=commit.quarantined,
        clock=commit.clock,
    )
    if commit.HasField("repair"):
        left.repair.CopyFrom(commit.repair)
    return left
