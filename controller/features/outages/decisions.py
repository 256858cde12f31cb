"""Extracts the decisions (changes made by users or controllers) from the events of an outage.

Decisions normally come from audit entries. Audit entries are not replicated downstream, so the decisions of upstream
controllers are reconstructed from the values that they wrote.
"""

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping

from controller.features.audit.reading import AuditCursor, to_audit_entry
from controller.fleet.audit.changes import changes_between
from controller.fleet.audit.entries import UNAUDITED_ASPECTS, add_changes
from controller.fleet.audit.names import audit_resource_name
from controller.fleet.state_view import timestamp
from controller.readmodel.lineage import causal_predecessors, merge_writes
from controller.replica.replica import Replica
from controller.rpc.history import HistoricalEvent, HistoryReader
from federation.events.aspects import AUDIT, COMMAND_CANCEL, EXISTENCE, REVOCATION
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Lane, StreamId
from federation.fields.values import read_value
from souverix.trust.principals import is_member
from souverix.v1 import audit_pb2, outage_pb2

#: The resource collections that subdomains inherit. The empty string stands for the domain's own spec.
INHERITED_COLLECTIONS = frozenset({"", "policies", "jobs", "bindings", "artifacts", "revocations"})


class DecisionReader:
    """Reads the changes that affected the subtree of `domain` during an outage.

    `link_domain` is the domain at the child end of the failed link.
    """

    def __init__(self, replica: Replica, domain: str, link_domain: str, events: Mapping[StreamId, range]) -> None:
        self.reader = HistoryReader(replica)
        self._state = replica.state
        self._own_domain = replica.config.controller.domain
        self._domain, self._link_domain, self._events = domain, link_domain, events

    def candidates(self, after: AuditCursor | None) -> Iterator[AuditCursor]:
        """Yields the positions of events that may be auditable changes, newest first, without reading the log."""
        tree = self._state.authority
        upstream_controllers = {*tree.controllers_on_path(self._own_domain)} - {self._state.controller}
        streams = (
            stream
            for stream in self._events
            if stream.lane
            in ((Lane.CONTROL, Lane.STATE) if stream.origin.controller in upstream_controllers else (Lane.AUDIT,))
        )
        return heapq.merge(
            *(self._stream_candidates(stream_id, after) for stream_id in streams), key=lambda cursor: cursor.sort_key
        )

    def _stream_candidates(self, stream: StreamId, after: AuditCursor | None) -> Iterator[AuditCursor]:
        """Yields the positions of one stream's events that may be auditable changes, newest first."""
        stream_state, sequences = self._state.streams[stream], self._events[stream][::-1]
        index = stream_state.index

        def cursor(sequence: int) -> AuditCursor:
            return AuditCursor(index.batch_timestamp(index.find_batch(sequence)), stream, sequence)

        def declarations_after(sequence: int) -> int:
            counts = index.counts_after(sequence)
            return sum(counts.values()) - counts["message"]

        if after is not None:
            sequences = sequences[
                bisect_right(sequences, after.sort_key, key=lambda candidate: cursor(candidate).sort_key) :
            ]
        while sequences:
            if stream.lane is Lane.STATE:  # Skip event batches that contain only node reports.
                later_count = declarations_after(index.last_sequence(index.find_batch(sequences[0])))
                skip_count = bisect_left(
                    sequences, later_count + 1, key=lambda candidate: declarations_after(candidate - 1)
                )
                sequences = sequences[skip_count:]
            yield from map(cursor, sequences[:1])
            sequences = sequences[1:]

    async def read_at(self, cursor: AuditCursor) -> outage_pb2.OutageDecision | None:
        """Returns the change at a cursor, or None if the event is not a change that affects the subtree.

        Raises `ReadLimitExceeded` or `LogError`.
        """
        _, stream, sequence = cursor
        stream_state, tree = self._state.streams[stream], self._state.authority
        if sequence > stream_state.applied or stream_state.has_skipped(sequence):
            return None
        stored_event = await self.reader.read_event_by_position(stream, sequence)
        if stored_event is None:
            return None
        is_derived = stored_event.write.aspect != AUDIT
        entry = (
            await self._derive_entry(stored_event)
            if is_derived
            else to_audit_entry(stream, sequence, stored_event.event)
        )
        if entry is None or not (is_derived or _is_change(entry.record)):
            return None
        record = entry.record
        names = {change.resource or record.resource for change in record.changes} or {record.resource}
        if not (tree.is_within(stream.domain, self._domain) or any(map(self._affects_subtree, names))):
            return None
        writer_domain = tree.find_domain_served_by(stream.origin.controller) or stream.domain
        is_upstream = not tree.is_within(writer_domain, self._link_domain)
        return outage_pb2.OutageDecision(entry=entry, upstream=is_upstream, derived=is_derived)

    def _affects_subtree(self, resource: str) -> bool:
        """Returns whether a resource is in the subtree or is inherited by it."""
        tree = self._state.authority
        kind, owner, collection, *_ = *resource.split("/"), "", ""
        if kind != "domains":
            domains = self._state.table.find_domains(resource)
            return any(tree.is_within(domain, self._domain) for domain in domains)
        is_inherited = collection in INHERITED_COLLECTIONS and tree.is_within(self._domain, owner)
        return is_inherited or tree.is_within(owner, self._domain)

    async def _derive_entry(self, stored_event: HistoricalEvent) -> audit_pb2.AuditEntry | None:
        """Reconstructs an audit entry from an upstream controller's write. Returns None for internal writes."""
        key, body = stored_event.ref.key, stored_event.write.body()
        aspect, predecessors = key.aspect, causal_predecessors(stored_event.ref, stored_event.event)
        is_declared = aspect.contested or aspect.options.HasField("write")
        is_by_user = is_member(stored_event.write.principal) and aspect not in UNAUDITED_ASPECTS
        if not (is_declared or is_by_user or aspect in (COMMAND_CANCEL, REVOCATION)):
            return None
        # Skip the creation marker, because the value written alongside it is more informative.
        if aspect == EXISTENCE and body.exists:
            return None
        record = audit_pb2.AuditRecord(
            principal=stored_event.write.principal,
            verb="delete" if aspect == EXISTENCE else "set",
            resource=audit_resource_name(key.domain, key.subject),
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
            justification=getattr(body, "reason", ""),
        )
        # Do not read values from a node's former domain, where the caller may have no role.
        earlier_events = [await self.reader.read_event(ref) if ref.key == key else None for ref in predecessors]
        writes = [event.write for event in earlier_events if event is not None]
        is_old_value_known = len(writes) == len(earlier_events)
        old_value = (
            read_value(key, merge_writes(writes), self._state.rank).body() if writes and is_old_value_known else None
        )
        changes = changes_between(aspect, old_value, body)
        add_changes(
            record, changes if is_old_value_known else ((field, "(unknown)", value) for field, _, value in changes)
        )
        return audit_pb2.AuditEntry(
            domain=key.domain,
            controller=stored_event.write.origin.controller,
            time=timestamp(hlc_to_ms(stored_event.event.hlc)),
            record=record,
        )


def _is_change(record: audit_pb2.AuditRecord) -> bool:
    """Returns whether an audit record describes a change, as opposed to a read, rejection or observation."""
    return bool(record.changes) and record.origin != audit_pb2.AUDIT_ORIGIN_CONFLICT
