"""Counts events that still need an audit entry: late writes from a superseded master-of-record, and quarantined event
batches.

These events arrive through sync, so no RPC audits them. A count goes up when the event's commit is applied and down
when its audit entry is applied. Because the counts are rebuilt from the log, a new leader knows which entries its
predecessor did not write.
"""

from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from federation.events.identifiers import StreamId
from federation.events.names import format_event_name
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from souverix.internal.v1 import snapshot_pb2
from souverix.v1 import audit_pb2

#: Audit action for late writes from a superseded master-of-record.
SUPERSEDED_WRITE = "superseded.write"

#: Audit action for quarantined event batches.
BATCH_QUARANTINED = "batch.quarantined"

#: Maximum number of separately counted groups. Further events share a catch-all group, so that a hostile peer cannot
#: fill memory or the log by inventing streams. A healthy federation has no groups.
MAX_GROUPS = 256


class UnauditedGroup(NamedTuple):
    """Identifies a group of similar events that share one audit entry."""

    action: str
    domain: str
    #: The controller that wrote the events.
    controller: str
    #: The reason code, in UPPER_SNAKE_CASE.
    reason: str


@dataclass(slots=True)
class UnauditedCount:
    """The number of events in a group, with the latest event as an example."""

    count: int
    example: str


class PendingAudit:
    """Counts of the events that have no audit entry yet, by group."""

    def __init__(self, state: FederationState) -> None:
        self.unaudited: dict[UnauditedGroup, UnauditedCount] = {}
        self._state = state

    def record_commit(self, applied: AppliedCommit) -> None:
        """Updates the counts after a commit.

        Late writes are only counted by the domain's master-of-record, which is responsible for auditing them.
        """
        for item in applied.audits if self.unaudited else ():
            if item.stream.origin.controller == self._state.controller:
                self._subtract(item.write.body())
        for key, write in applied.superseded:
            record = self._state.authority.records.get(key.domain)
            if record is not None and record.master_of_record == self._state.controller:
                controller = write.origin.controller
                group = UnauditedGroup(SUPERSEDED_WRITE, key.domain, controller, "TERM_SUPERSEDED")
                stream = StreamId(key.domain, write.origin, key.aspect.lane)
                event_name = format_event_name(stream, write.sequence)
                self._count(group, f"{key.subject} {key.aspect} {event_name}")
        for stream, reason in applied.quarantined:
            group = UnauditedGroup(BATCH_QUARANTINED, stream.domain, stream.origin.controller, reason)
            self._count(group, f"{stream.lane.name.lower()} lane")

    def records(self, limit: int) -> list[audit_pb2.AuditRecord]:
        """Builds one audit record per group, up to `limit` records."""
        return [
            audit_pb2.AuditRecord(
                principal=f"controller:{self._state.controller}",
                action=group.action,
                resource=f"domains/{group.domain}",
                source=f"controller:{group.controller}" if group.controller else "",
                outcome=audit_pb2.AUDIT_OUTCOME_OBSERVED,
                reason=group.reason,
                suppressed_count=tally.count,
                details={"domain": group.domain, "controller": group.controller, "last": tally.example},
            )
            for group, tally in islice(self.unaudited.items(), limit)
        ]

    def serialize(self) -> bytes:
        """Serialises the counts for a snapshot."""
        events = [
            snapshot_pb2.UnauditedEvent(**group._asdict(), count=tally.count, example=tally.example)
            for group, tally in self.unaudited.items()
        ]
        return snapshot_pb2.UnauditedEvents(records=events).SerializeToString()

    def restore(self, data: bytes) -> None:
        """Restores the counts from a snapshot."""
        for event in snapshot_pb2.UnauditedEvents.FromString(data).records:
            group = UnauditedGroup(event.action, event.domain, event.controller, event.reason)
            self.unaudited[group] = UnauditedCount(event.count, event.example)

    def _count(self, group: UnauditedGroup, example: str) -> None:
        if group not in self.unaudited and len(self.unaudited) >= MAX_GROUPS:
            group = UnauditedGroup(group.action, "", "", "MANY_STREAMS")
        tally = self.unaudited.setdefault(group, UnauditedCount(0, example))
        tally.count += 1
        tally.example = example

    def _subtract(self, record: audit_pb2.AuditRecord) -> None:
        """Subtracts the events that an audit record covers from the pending counts."""
        if record.action not in (SUPERSEDED_WRITE, BATCH_QUARANTINED):
            return
        details = record.details
        group = UnauditedGroup(record.action, details["domain"], details["controller"], record.reason)
        tally = self.unaudited.get(group)
        if tally is not None:
            tally.count -= record.suppressed_count
            if tally.count <= 0:
                del self.unaudited[group]
