"""Tracks other controllers' events that were dropped by a fork repair and have not been recovered.

A truncation can drop events written by another controller (see `federation.rules.truncation`). The writer normally
reappends them. If its log was restored a second time, however, it may no longer have them, and the events are lost even
though they were once durable on this controller.

This controller cannot distinguish the two cases, so it publishes a record of the dropped events and updates the record
as they are recovered.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from typing import NamedTuple

from federation.events.aspects import KEY_SUCCESSION
from federation.events.codec import Write, aspect_by_name
from federation.events.identifiers import Aspect
from souverix.internal.v1 import facts_pb2, snapshot_pb2

#: Maximum number of dropped events tracked per domain (about 4 MB). The oldest are evicted first.
MAX_TRACKED_EVENTS = 10_000

#: Maximum number of events listed in one record, which keeps its audit entry readable.
MAX_LISTED_EVENTS = 20


class EventIdentity(NamedTuple):
    """The fields that still identify an event after it is reappended with a new sequence number."""

    controller: str
    stamp: int
    subject: str
    aspect: Aspect
    principal: str


def _get_event_identity(write: Write) -> EventIdentity:
    return EventIdentity(
        write.origin.controller, write.stamp, write.subject, write.aspect, write.principal
    )


class DroppedEvents:
    """Other controllers' events that were dropped from this log and have not been recovered."""

    def __init__(self) -> None:
        #: The missing events of each domain, in the order dropped. A domain's entry remains when it becomes empty.
        self.missing: dict[str, dict[EventIdentity, None]] = {}
        #: Incremented on every change, so that checkpoints can skip unchanged data.
        self.change_count = 0

    def add(self, domain: str, writes: Iterable[Write | None]) -> None:
        """Starts tracking events that a truncation has dropped."""
        missing = self.missing.setdefault(domain, {})
        for write in filter(None, writes):
            if write.aspect == KEY_SUCCESSION:
                # Key rotations are never reappended. The writer republishes them as new events if needed.
                continue
            missing[_get_event_identity(write)] = None
            if len(missing) > MAX_TRACKED_EVENTS:
                del missing[next(iter(missing))]
        self.change_count += 1

    def record_applied(self, domain: str, writes: Iterable[Write | None]) -> None:
        """Stops tracking any dropped events that have reappeared in `writes`."""
        missing = self.missing.get(domain)
        if missing:
            for identity in missing.keys() & map(_get_event_identity, filter(None, writes)):
                del missing[identity]
                self.change_count += 1

    def build_record(self, domain: str) -> facts_pb2.DroppedEvents:
        """Builds a domain's record, listing up to `MAX_LISTED_EVENTS`: desired-state writes first, then the newest."""
        missing = self.missing[domain]
        listed_events = heapq.nlargest(
            MAX_LISTED_EVENTS, missing, key=lambda event: (event.aspect.contested, event.stamp)
        )
        return _to_message(domain, len(missing), listed_events)

    def serialize(self) -> bytes:
        """Serializes all missing events for a checkpoint."""
        domains = [
            _to_message(domain, len(events), events) for domain, events in self.missing.items()
        ]
        return snapshot_pb2.AllDroppedEvents(domains=domains).SerializeToString()

    def restore(self, stored: snapshot_pb2.AllDroppedEvents) -> None:
        """Restores the missing events from a checkpoint."""
        for record in stored.domains:
            self.missing[record.domain] = dict.fromkeys(
                EventIdentity(
                    event.controller,
                    event.stamp,
                    event.subject,
                    aspect_by_name(event.aspect),
                    event.principal,
                )
                for event in record.events
            )


def _to_message(
    domain: str, count: int, identities: Iterable[EventIdentity]
) -> facts_pb2.DroppedEvents:
    events = [facts_pb2.DroppedEvent(**identity._asdict()) for identity in identities]
    return facts_pb2.DroppedEvents(domain=domain, count=count, events=events)
