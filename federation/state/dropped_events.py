"""Tracks events that were dropped by a fork repair and have not been recovered.

A truncation can drop events written by another controller (see `federation.rules.truncation`). The writer normally
reappends them. If its log was restored a second time, however, it may no longer have them, and the events are lost even
though they were once durable on this controller. A writer does not reappend the events of a revoked stream either.

This controller cannot distinguish the two cases, so it publishes a record of the dropped events and updates the record
as they are recovered. `federation.state.voided_events` uses the same record for events that a revocation has voided.
"""

import heapq
from collections.abc import Iterable
from itertools import accumulate
from typing import NamedTuple

from federation.events.aspects import AUDIT, EXISTENCE, KEY_RETIREMENT, ROLE_BINDING
from federation.events.codec import Write, aspect_by_name
from federation.events.identifiers import Aspect
from souverix.internal.v1 import records_pb2, snapshot_pb2
from souverix.v1.options_pb2 import Role

#: Number of dropped events per domain (about 4 MB) that remain after an eviction, which starts at a quarter more.
MAX_TRACKED_EVENTS = 10_000

#: Size at which a record stops listing events, so that it fits in an event. This is about 1,000 writes.
MAX_LISTED_BYTES = 96 * 1024

#: Length up to which a record's list is filled with automatic events, such as node reports.
MAX_EXAMPLES = 20

#: Longer names are truncated. Only a compromised controller writes them.
MAX_NAME_LENGTH = 512

#: Limit on the members in a summary, which leaves space within `MAX_NAME_LENGTH` for the role and the omitted count.
MAX_MEMBERS_LENGTH = 450


class EventIdentity(NamedTuple):
    """The fields that still identify an event after it is reappended with a new sequence number."""

    controller: str
    hlc: int
    subject: str
    aspect: Aspect
    principal: str
    request_id: str
    summary: str


def is_client_write(event: EventIdentity | records_pb2.DroppedEvent) -> bool:
    """Returns whether an event is a change that a client may have to repeat, rather than an automatic record."""
    return event.aspect != AUDIT and (
        bool(event.request_id) or not event.principal.startswith(("controller:", "node:"))
    )


def _get_priority(event: EventIdentity) -> tuple[bool, bool, int]:
    return is_client_write(event), event.aspect.contested, event.hlc


def _get_event_identity(write: Write) -> EventIdentity:
    return EventIdentity(
        write.origin.controller,
        write.hlc,
        write.subject[:MAX_NAME_LENGTH],
        write.aspect,
        write.principal[:MAX_NAME_LENGTH],
        write.request_id[:MAX_NAME_LENGTH],
        _summarize_binding(write) if write.subject.startswith("bindings/") else "",
    )


def _summarize_binding(write: Write) -> str:
    """Describes the access that an event grants or removes. The event may be forged, and was never validated."""
    if write.aspect != ROLE_BINDING:
        return "deleted" if write.aspect == EXISTENCE and not write.body().exists else ""
    spec = write.body_as(ROLE_BINDING)
    role = Role.Name(spec.role) if spec.role in Role.values() else "unknown"
    lengths = accumulate(len(f"{member}, ") for member in spec.members[:MAX_MEMBERS_LENGTH])
    count = sum(length <= MAX_MEMBERS_LENGTH for length in lengths)
    omitted = f" and {len(spec.members) - count} more" if count < len(spec.members) else ""
    members = ", ".join(spec.members[:count])
    return f"{role.removeprefix('ROLE_').lower().replace('_', '-')} for {members}{omitted}"


class DroppedEvents:
    """Events that were dropped from this log and have not been recovered."""

    def __init__(self) -> None:
        #: The missing events of each domain. A domain's entry remains when it becomes empty.
        self.missing: dict[str, dict[EventIdentity, None]] = {}
        #: Incremented on every change, so that checkpoints can skip unchanged data.
        self.change_count = 0
        #: The serialized records of the domains that have not changed since `build_record`.
        self._records: dict[str, bytes] = {}

    def add(self, domain: str, writes: Iterable[Write | None]) -> None:
        """Starts tracking events that have lost their effect."""
        missing = self.missing.setdefault(domain, {})
        for write in filter(None, writes):
            if write.aspect == KEY_RETIREMENT:
                # Key retirements are never reappended. The writer republishes them as new events if needed.
                continue
            missing[_get_event_identity(write)] = None
        if len(missing) > MAX_TRACKED_EVENTS * 5 // 4:
            kept = heapq.nlargest(MAX_TRACKED_EVENTS, missing, key=_get_priority)
            self.missing[domain] = dict.fromkeys(kept)
        self._records.pop(domain, None)
        self.change_count += 1

    def record_applied(self, domain: str, writes: Iterable[Write | None]) -> None:
        """Stops tracking any dropped events that have reappeared in `writes`."""
        missing = self.missing.get(domain)
        if missing:
            for identity in missing.keys() & map(_get_event_identity, filter(None, writes)):
                del missing[identity]
                self._records.pop(domain, None)
                self.change_count += 1

    def build_record(self, domain: str) -> records_pb2.DroppedEvents:
        """Builds a domain's record. It lists the clients' writes, newest first, and then examples of other events."""
        if domain in self._records:
            return records_pb2.DroppedEvents.FromString(self._records[domain])
        missing, size_bytes = self.missing[domain], 0
        record = records_pb2.DroppedEvents(domain=domain, count=min(len(missing), MAX_TRACKED_EVENTS))
        for event in sorted(missing, key=_get_priority, reverse=True):
            has_examples = len(record.events) >= MAX_EXAMPLES and not is_client_write(event)
            if has_examples or size_bytes >= MAX_LISTED_BYTES:
                record.truncated = is_client_write(event)
                break
            size_bytes += record.events.add(**event._asdict()).ByteSize()
        self._records[domain] = record.SerializeToString()
        return record

    def serialize(self) -> bytes:
        """Serializes all missing events for a checkpoint."""
        domains = [_to_message(domain, len(events), events) for domain, events in self.missing.items()]
        return snapshot_pb2.AllDroppedEvents(domains=domains).SerializeToString()

    def restore(self, stored: snapshot_pb2.AllDroppedEvents) -> None:
        """Restores the missing events from a checkpoint."""
        for record in stored.domains:
            self.missing[record.domain] = dict.fromkeys(
                EventIdentity(
                    event.controller,
                    event.hlc,
                    event.subject,
                    aspect_by_name(event.aspect),
                    event.principal,
                    event.request_id,
                    event.summary,
                )
                for event in record.events
            )


def _to_message(domain: str, count: int, identities: Iterable[EventIdentity]) -> records_pb2.DroppedEvents:
    events = [records_pb2.DroppedEvent(**identity._asdict()) for identity in identities]
    return records_pb2.DroppedEvents(domain=domain, count=count, events=events)
