"""Counts facts that still need an audit entry: late writes of superseded masters, and quarantined runs.

No caller caused these facts here, so no call audits them. The counts are rebuilt from the log, like the state. A fact
is counted when its commit is applied, and subtracted when its audit entry is applied. So a new master knows what its
predecessor did not audit.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from federation.state.state import Applied, FederationState
from souverix.internal.v1 import snapshot_pb2
from souverix.v1 import audit_pb2

#: Audit action for the late writes of a superseded master.
SUPERSEDED_WRITE = "superseded.write"

#: Audit action for quarantined runs.
RUN_QUARANTINED = "run.quarantined"

#: Number of kinds that are counted separately. All further ones are counted together. A healthy federation has none. A
#: hostile peer that invents streams must not fill the memory or the log.
MAX_FACTS = 256


class Fact(NamedTuple):
    """The key of a count. One audit entry covers all facts with the same key."""

    action: str
    domain: str
    #: The controller that made the write or the run.
    controller: str
    #: The reason, in UPPER_SNAKE.
    reason: str


@dataclass(slots=True)
class Tally:
    """The number of facts, and the last one as an example."""

    count: int
    example: str


class PendingAudit:
    """Facts without an audit entry, counted by kind."""

    def __init__(self, state: FederationState) -> None:
        self.unaudited: dict[Fact, Tally] = {}
        self._state = state

    def record_commit(self, applied: Applied) -> None:
        """Updates the counts from one commit. Late writes count only if this controller is the domain's
        master-of-record. Other masters audit their own.
        """
        for item in applied.audits:
            if item.stream.origin.controller == self._state.controller:
                self._subtract(item.write.body())
        for key, write in applied.superseded:
            record = self._state.authority.records.get(key.domain)
            if record is not None and record.master_of_record == self._state.controller:
                controller = write.origin.controller
                fact = Fact(SUPERSEDED_WRITE, key.domain, controller, "TERM_SUPERSEDED")
                self._count(fact, f"{key.subject} {key.aspect} {write.sequence}")
        for stream, reason in applied.quarantined:
            fact = Fact(RUN_QUARANTINED, stream.domain, stream.origin.controller, reason)
            self._count(fact, f"{stream.lane.name.lower()} lane")

    def records(self, limit: int) -> list[audit_pb2.AuditRecord]:
        """Returns at most `limit` audit records for the counted facts. Each record covers all facts of its kind."""
        return [
            audit_pb2.AuditRecord(
                principal=f"controller:{self._state.controller}",
                action=fact.action,
                resource=f"domains/{fact.domain}",
                source=f"controller:{fact.controller}" if fact.controller else "",
                outcome=audit_pb2.AUDIT_OUTCOME_OBSERVED,
                reason=fact.reason,
                suppressed_count=tally.count,
                details={
                    "domain": fact.domain,
                    "controller": fact.controller,
                    "last": tally.example,
                },
            )
            for fact, tally in islice(self.unaudited.items(), limit)
        ]

    def stored(self) -> bytes:
        """See `Fold.stored`."""
        facts = [
            snapshot_pb2.UnauditedEvent(**fact._asdict(), count=tally.count, example=tally.example)
            for fact, tally in self.unaudited.items()
        ]
        return snapshot_pb2.UnauditedEvents(facts=facts).SerializeToString()

    def restore(self, data: bytes) -> None:
        """See `Fold.restore`."""
        for each in snapshot_pb2.UnauditedEvents.FromString(data).facts:
            fact = Fact(each.action, each.domain, each.controller, each.reason)
            self.unaudited[fact] = Tally(each.count, each.example)

    def _count(self, fact: Fact, example: str) -> None:
        if fact not in self.unaudited and len(self.unaudited) >= MAX_FACTS:
            fact = Fact(fact.action, "", "", "MANY_STREAMS")
        tally = self.unaudited.setdefault(fact, Tally(0, example))
        tally.count += 1
        tally.example = example

    def _subtract(self, record: audit_pb2.AuditRecord) -> None:
        if record.action not in (SUPERSEDED_WRITE, RUN_QUARANTINED):
            return
        details = record.details
        fact = Fact(record.action, details["domain"], details["controller"], record.reason)
        tally = self.unaudited.get(fact)
        if tally is not None:
            tally.count -= record.suppressed_count
            if tally.count <= 0:
                del self.unaudited[fact]
