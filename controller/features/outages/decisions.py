"""Reads the decisions among the events of an outage.

They are audit entries. Those of the controllers above this one are not sent down, so their decisions are derived from
the values that they wrote.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping

from controller.features.audit.reading import Cursor, entry_of
from controller.fleet.audit.changes import changes_between
from controller.fleet.audit.entries import UNAUDITED_ASPECTS, add_changes
from controller.fleet.audit.names import audit_resource_name
from controller.fleet.facts import timestamp
from controller.readmodel.lineage import causal_predecessors, merge_writes
from controller.replica.replica import Replica
from controller.rpc.past import HistoricalEvent, HistoryReader
from federation.events.aspects import AUDIT, COMMAND_CANCEL, EXISTENCE, REVOCATION
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Lane, StreamId
from federation.events.merge import pick_winner
from souverix.trust.principals import is_member
from souverix.v1 import audit_pb2, outage_pb2

#: What a domain hands down to those below it. "" is the domain itself, with its rules.
INHERITED = frozenset({"", "policies", "jobs", "bindings", "artifacts", "revocations"})


class Decisions:
    """The decisions that concern the subtree of `domain`, for one answer. `link` is the domain below the link."""

    def __init__(
        self, replica: Replica, domain: str, link: str, events: Mapping[StreamId, range]
    ) -> None:
        self.reader = HistoryReader(replica)
        self._state = replica.state
        self._own_domain = replica.config.controller.domain
        self._domain, self._link, self._events = domain, link, events

    def candidates(self, after: Cursor | None) -> Iterator[Cursor]:
        """Yields the events after a cursor that may be decisions, newest first. Reads nothing from the log."""
        tree = self._state.authority
        above = {*tree.controllers_above(self._own_domain)} - {self._state.controller}
        streams = (
            stream
            for stream in self._events
            if stream.lane
            in ((Lane.CONTROL, Lane.STATE) if stream.origin.controller in above else (Lane.AUDIT,))
        )
        return heapq.merge(*(self._of(s, after) for s in streams), key=lambda each: each.rank)

    def _of(self, stream: StreamId, after: Cursor | None) -> Iterator[Cursor]:
        held, numbers = self._state.streams[stream], self._events[stream][::-1]
        index = held.index

        def cursor(number: int) -> Cursor:
            return Cursor(index.made_by(index.run_of(number)), stream, number)

        def declarations_after(number: int) -> int:
            counts = index.counts_after(number)
            return sum(counts.values()) - counts["message"]

        if after is not None:
            numbers = numbers[bisect_right(numbers, after.rank, key=lambda n: cursor(n).rank) :]
        while numbers:
            if stream.lane is Lane.STATE:  # Skip the runs that hold only reports of nodes.
                later = declarations_after(index.last_of(index.run_of(numbers[0])))
                skipped = bisect_left(numbers, later + 1, key=lambda n: declarations_after(n - 1))
                numbers = numbers[skipped:]
            yield from map(cursor, numbers[:1])
            numbers = numbers[1:]

    async def at(self, cursor: Cursor) -> outage_pb2.OutageDecision | None:
        """Returns the decision that an event is, if it is one. Raises `OutOfReach` or `LogError`."""
        _, stream, number = cursor
        held, tree = self._state.streams[stream], self._state.authority
        if number > held.applied or held.has_skipped(number):
            return None
        past = await self.reader.event_at(stream, number)
        if past is None:
            return None
        is_derived = past.write.aspect != AUDIT
        entry = await self._derived(past) if is_derived else entry_of(stream, number, past.event)
        if entry is None or not (is_derived or _has_written(entry.record)):
            return None
        record = entry.record
        names = {each.resource or record.resource for each in record.changes} or {record.resource}
        if not (tree.is_within(stream.domain, self._domain) or any(map(self._applies, names))):
            return None
        served = tree.domain_served_by(stream.origin.controller) or stream.domain
        is_above = not tree.is_within(served, self._link)
        return outage_pb2.OutageDecision(entry=entry, upstream=is_above, derived=is_derived)

    def _applies(self, resource: str) -> bool:
        """Tells whether a resource is in the subtree, or is handed down to it."""
        tree = self._state.authority
        kind, owner, collection, *_ = *resource.split("/"), "", ""
        if kind != "domains":
            homes = self._state.domains_of_subject.get(resource, ())
            return any(tree.is_within(home, self._domain) for home in homes)
        is_inherited = collection in INHERITED and tree.is_within(self._domain, owner)
        return is_inherited or tree.is_within(owner, self._domain)

    async def _derived(self, past: HistoricalEvent) -> audit_pb2.AuditEntry | None:
        key, body = past.ref.key, past.write.body()
        aspect, replaced = key.aspect, causal_predecessors(past.ref, past.event)
        is_declared = aspect.contested or aspect.options.HasField("write")
        is_by_person = is_member(past.write.principal) and aspect not in UNAUDITED_ASPECTS
        if not (is_declared or is_by_person or aspect in (COMMAND_CANCEL, REVOCATION)):
            return None
        if aspect == EXISTENCE and body.exists:  # The value that was written with it says more.
            return None
        record = audit_pb2.AuditRecord(
            principal=past.write.principal,
            verb="delete" if aspect == EXISTENCE else "set",
            resource=audit_resource_name(key.domain, key.subject),
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
            justification=getattr(body, "reason", ""),
        )
        # The reader may have no role in the domain from which a node came.
        earlier = [await self.reader.event(ref) if ref.key == key else None for ref in replaced]
        writes = [each.write for each in earlier if each is not None]
        is_known = len(writes) == len(earlier)
        old = (
            pick_winner(key, merge_writes(writes), self._state.rank).body()
            if writes and is_known
            else None
        )
        changes = changes_between(aspect, old, body)
        add_changes(record, changes if is_known else ((f, "(unknown)", v) for f, _, v in changes))
        return audit_pb2.AuditEntry(
            domain=key.domain,
            controller=past.write.origin.controller,
            time=timestamp(hlc_to_ms(past.event.stamp)),
            record=record,
        )


def _has_written(record: audit_pb2.AuditRecord) -> bool:
    """Tells decisions from reads, refusals and observations."""
    return bool(record.changes) and record.origin != audit_pb2.AUDIT_ORIGIN_CONFLICT
