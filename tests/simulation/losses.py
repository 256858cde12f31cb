"""Invariant I16: a write that reached a surviving controller is in effect, superseded, or named in a report.

A restore reuses sequence numbers, so a write is identified by its request ID. A write without one, such as a node
report, is identified by its principal and timestamp, and a report may count it instead of naming it. A write is
superseded only if the writer of a current value had really seen it, whatever the causal contexts claim.

Each member of the fleet is accountable for every write that its log has ever stored. I1 extends the result to its
peers.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain

from federation.events.aliases import find_alias
from federation.events.causality import covers
from federation.events.codec import EventDecoder, Write, stream_from_message
from federation.events.identifiers import Key, Lane, StreamId
from souverix.internal.v1 import event_pb2, records_pb2
from tests.simulation.fleet import Controller, Fleet, leader_of
from tests.simulation.history import WriteId, identify
from tests.simulation.world import InvariantViolated, count_examination


def iter_writes(commits: Iterable[event_pb2.Commit], lane: Lane | None = None) -> Iterator[tuple[StreamId, Write]]:
    """Yields the events in the batches of some commits, optionally only those of one lane."""
    decoder = EventDecoder()
    for commit in commits:
        for batch in commit.batches:
            if lane is not None and batch.stream.lane != int(lane):
                continue
            stream = stream_from_message(batch.stream)
            for write in filter(None, decoder.decode_batch(stream, batch, batch.events[:])):
                yield stream, write


def check_losses(fleet: Fleet) -> None:
    """Raises `InvariantViolated` if a write was lost silently."""
    reports = list_reports(fleet)
    reported: set[WriteId] = set()
    for member in fleet.members:
        state, log = leader_of(member).state, member.log
        current = (identify(key.domain, write) for key, values in state.table.items() for write in values)
        repairs = [commit for commit in log.commits if commit.repair.adopted]
        commits = [*log.commits, *map(state.validity.truncations.filter_commit, repairs)]
        overwritten = _iter_overwritten_by_thief(fleet, commits)
        accounted = fleet.history.add_superseded(chain(current, overwritten))
        reported |= _require_reports(member, commits, accounted, reports)
        # A pruned write stays superseded if its successor is voided later.
        accounted |= fleet.history.add_superseded(reported)
        reported |= _require_reports(member, log.complete, accounted, reports)
    fleet.history.figures.dropped = len(reported)
    if fleet.history.repairs == 1:
        _check_needless_conflicts(fleet)


def _iter_overwritten_by_thief(fleet: Fleet, commits: list[event_pb2.Commit]) -> Iterator[WriteId]:
    """Yields the writes that a claim in `commits` cites in a way that no controller can tell from having read them.

    The thief has either guessed the sequence number, or cited an incarnation that has ended and may have lost events.
    A retirement ends it too, because the controller neither delivers its last events nor receives the citation.

    A guess that reached the writer before its write is no excuse. Neither is any claim if the write has an alias.
    """
    for key, claim in fleet.history.theft.claims:
        stored = _list_writes_to(key, commits)
        if not any(claim in write.context for write in stored):
            continue
        protected = {identify(key.domain, write) for write in stored if find_alias(write)}
        cited = fleet.by_name[claim.origin.controller]
        if fleet.is_retired(cited.domain) or leader_of(cited).identity.origin != claim.origin:
            written = fleet.history.by_key.get(key, ())
            writes = [write for write in written if covers((claim,), write.dot)]
        else:
            at_writer = _list_writes_to(key, cited.log.commits)
            involved = [write for write in at_writer if claim in (write.dot, *write.context)]
            writes = [write for write in involved[:1] if write.dot == claim]
        yield from {identify(key.domain, write) for write in writes} - protected


def _list_writes_to(key: Key, commits: Iterable[event_pb2.Commit]) -> list[Write]:
    return [
        write
        for stream, write in iter_writes(commits, key.aspect.lane)
        if Key(stream.domain, write.subject, write.aspect) == key
    ]


def _check_needless_conflicts(fleet: Fleet) -> None:
    """A value that was replaced after a repair does not return as a conflict, unless it is renumbered again.

    Another repair does that. So does a readmission, whose copy the lost replacing write cannot have seen.
    """
    history = fleet.history
    executions = Counter(name for name, _ in history.originals)
    for key, values in leader_of(fleet.root).state.table.items():
        # A repeated arrival replaces all copies of a key, and writes them again with the same identities.
        originals = (write for write in values if not write.event().HasField("moved_from"))
        names = (identify(key.domain, write) for write in originals if key.aspect.contested)
        # If two controllers have executed a request, a writer may have seen only one of the executions.
        current = {name for name in names if executions[name] == 1}
        for name in current & history.since_repair:
            # A repeated half of a move has the identity of the record that it replaces.
            if returned := current & history.replaced[name] - {name} - history.reinstated:
                raise InvariantViolated("I16", f"{name} conflicts with {returned}, which it had replaced")


def _require_reports(
    holder: Controller,
    commits: Iterable[event_pb2.Commit],
    accounted: set[WriteId],
    reports: list[records_pb2.DroppedEvents],
) -> set[WriteId]:
    """Returns the writes in `commits` that are not `accounted` for, all of which must be reported."""
    reported = set()
    for stream, write in iter_writes(commits):
        if stream.lane is Lane.AUDIT or write.aspect in ("dropped_events", "key_retirement"):
            continue  # I12 covers audit entries. A lost report or key retirement is written again.
        if write.raw in holder.fleet.history.unverifiable_forgeries:
            continue  # No controller wrote this event, and I11 requires an operator to discard it.
        name = identify(stream.domain, write)
        if name in accounted or holder.fleet.is_misdelivered(stream, holder):
            continue
        count_examination("I16")
        if not is_reported(reports, stream.domain, write):
            raise InvariantViolated(
                "I16", f"{holder.name} has lost {write.aspect} {name} ({stream} {write.sequence}), and nobody was told"
            )
        reported.add(name)
    return reported


def list_reports(fleet: Fleet) -> list[records_pb2.DroppedEvents]:
    """Returns the reports of dropped and voided events that the members show."""
    return [
        key.require(state)
        for state in (leader_of(member).state for member in fleet.members)
        for key, _ in state.table.items()
        if key.aspect == "dropped_events"
    ]


def is_reported(reports: Iterable[records_pb2.DroppedEvents], domain: str, write: Write) -> bool:
    """Returns whether a report names a write, or counts a write that has no request ID."""
    name = (write.subject, write.aspect, write.request_id or write.hlc)
    return any(
        (not write.request_id and report.count > len(report.events))
        or any(name == (e.subject, e.aspect, e.request_id or e.hlc) for e in report.events)
        for report in reports
        if report.domain == domain
    )
