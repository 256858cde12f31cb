"""Tells of events that a log dropped in a repair, and that have not come back.

A truncation also drops events of other controllers (see `federation.rules.truncation`). Their writer appends them
again, if it still holds them. After a second restore of its log it may not. Then they are lost, although they were
durable here.

A controller cannot know which case it is in. So it records what it dropped, and corrects the record as the events
come back.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from typing import NamedTuple

from federation.events.aspects import KEY_SUCCESSION
from federation.events.codec import Write, aspect_named
from federation.events.identifiers import Aspect
from souverix.internal.v1 import facts_pb2, snapshot_pb2

#: Largest number of dropped events that are remembered per domain, the newest ones. They take about 4 MB.
MAX_REMEMBERED = 10_000

#: Largest number of events that one record names, so that it fits into an audit entry that people read.
MAX_NAMED = 20


class EventName(NamedTuple):
    """What stays the same when an event is appended again under another number."""

    controller: str
    stamp: int
    subject: str
    aspect: Aspect
    principal: str


def _name_of(write: Write) -> EventName:
    return EventName(
        write.origin.controller, write.stamp, write.subject, write.aspect, write.principal
    )


class DroppedEvents:
    """The events of other controllers that a log dropped, and that have not come back."""

    def __init__(self) -> None:
        #: domain -> its events, in the order in which they were dropped. A domain stays when all its events are back.
        self.missing: dict[str, dict[EventName, None]] = {}
        #: Number of changes, so that a checkpoint sees whether there are new ones.
        self.changes = 0

    def add(self, domain: str, writes: Iterable[Write | None]) -> None:
        """Remembers events that a truncation drops."""
        missing = self.missing.setdefault(domain, {})
        for write in filter(None, writes):
            if write.aspect == KEY_SUCCESSION:
                continue  # Its writer restates it if necessary, as a new event.
            missing[_name_of(write)] = None
            if len(missing) > MAX_REMEMBERED:
                del missing[next(iter(missing))]
        self.changes += 1

    def record_applied(self, domain: str, writes: Iterable[Write | None]) -> None:
        """Forgets the dropped events that are among these new ones."""
        missing = self.missing.get(domain)
        if missing:
            for name in missing.keys() & map(_name_of, filter(None, writes)):
                del missing[name]
                self.changes += 1

    def record(self, domain: str) -> facts_pb2.DroppedEvents:
        """Returns the record of a domain. It names up to `MAX_NAMED` events: declared values first, then new ones."""
        missing = self.missing[domain]
        listed = heapq.nlargest(
            MAX_NAMED, missing, key=lambda each: (each.aspect.contested, each.stamp)
        )
        return _record(domain, len(missing), listed)

    def stored(self) -> bytes:
        """Returns all missing events, for a checkpoint."""
        domains = [_record(domain, len(names), names) for domain, names in self.missing.items()]
        return snapshot_pb2.AllDroppedEvents(domains=domains).SerializeToString()

    def restore(self, stored: snapshot_pb2.AllDroppedEvents) -> None:
        """Reverses `stored`."""
        for record in stored.domains:
            self.missing[record.domain] = dict.fromkeys(
                EventName(
                    each.controller,
                    each.stamp,
                    each.subject,
                    aspect_named(each.aspect),
                    each.principal,
                )
                for each in record.events
            )


def _record(domain: str, count: int, listed: Iterable[EventName]) -> facts_pb2.DroppedEvents:
    events = [facts_pb2.DroppedEvent(**name._asdict()) for name in listed]
    return facts_pb2.DroppedEvents(domain=domain, count=count, events=events)
