"""Finds the earlier events of a key: from an event to those that its writer had seen.

Each event names the events of its key that its writer had seen. So reading a node's history needs no search: each step
back is one read from the log.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from federation.events.codec import Write
from federation.events.identifiers import Dot, Key, Origin, StreamId
from federation.events.merge import Siblings, merge
from souverix.internal.v1 import event_pb2


class EventRef(NamedTuple):
    """One event: the key it writes, and its number."""

    key: Key
    dot: Dot

    @property
    def stream(self) -> StreamId:
        """The stream that holds the event."""
        return StreamId(self.key.domain, self.dot.origin, self.key.aspect.lane)


def refs_of(key: Key, siblings: Siblings) -> list[EventRef]:
    """Returns the newest events of a key, from which its history is followed back."""
    return [EventRef(key, write.dot) for write in siblings]


def seen_by(ref: EventRef, event: event_pb2.Event) -> list[EventRef]:
    """Returns the events of the same key that an event's writer had last seen, at most one of each origin. For an event
    that was carried over from another domain, returns the original event.
    """
    if event.HasField("moved_from"):
        moved = event.moved_from
        key = ref.key._replace(domain=moved.domain)
        return [EventRef(key, _dot(moved.dot))] if moved.HasField("dot") else []
    return replaced_by(ref, event)


def replaced_by(ref: EventRef, event: event_pb2.Event) -> list[EventRef]:
    """Like `seen_by`, but stays in the domain: a carried event replaces those of an earlier stay there."""
    predecessors = [EventRef(ref.key, _dot(dot)) for dot in event.context]
    if event.own_seen:
        predecessors.append(EventRef(ref.key, Dot(ref.dot.origin, event.own_seen)))
    return predecessors


def joined(writes: Iterable[Write]) -> Siblings:
    """Returns the concurrent values that remain after merging some writes of one key."""
    siblings: Siblings = ()
    for write in writes:
        siblings = merge(siblings, write)
    return siblings


def _dot(message: event_pb2.Dot) -> Dot:
    return Dot(Origin(message.controller, message.incarnation), message.sequence)
