"""Walks the causal history of a key.

Every event references the events for the same key that its writer had seen. Reading a node's history therefore needs no
search: each step is a single read from the event log.
"""

from collections.abc import Iterable
from typing import NamedTuple

from federation.events.aliases import ALIAS_PREFIX
from federation.events.codec import Write
from federation.events.identifiers import Dot, Key, Origin, StreamId
from federation.events.merge import Siblings, merge
from souverix.internal.v1 import event_pb2


class EventRef(NamedTuple):
    """A reference to an event: the key that it writes, and its dot (origin and sequence number)."""

    key: Key
    dot: Dot

    @property
    def stream(self) -> StreamId:
        """The event stream that contains the event."""
        return StreamId(self.key.domain, self.dot.origin, self.key.aspect.lane)


def head_refs(key: Key, siblings: Siblings) -> list[EventRef]:
    """Returns references to a key's current writes, the starting points for walking its history."""
    return [EventRef(key, write.dot) for write in siblings]


def causal_predecessors(ref: EventRef, event: event_pb2.Event) -> list[EventRef]:
    """Returns an event's causal predecessors for the same key, at most one per origin.

    If the event was copied from another domain during a move, its predecessor is the original event.
    """
    if event.HasField("moved_from"):
        moved = event.moved_from
        key = ref.key._replace(domain=moved.domain)
        return [EventRef(key, _dot_from_message(moved.dot))] if moved.HasField("dot") else []
    return predecessors_in_domain(ref, event)


def predecessors_in_domain(ref: EventRef, event: event_pb2.Event) -> list[EventRef]:
    """Like `causal_predecessors`, but stays in the event's domain instead of following a move."""
    predecessors = [
        EventRef(ref.key, _dot_from_message(dot))
        for dot in event.context
        if not dot.incarnation.startswith(ALIAS_PREFIX)
    ]
    if event.own_seen:
        predecessors.append(EventRef(ref.key, Dot(ref.dot.origin, event.own_seen)))
    return predecessors


def merge_writes(writes: Iterable[Write]) -> Siblings:
    """Merges writes to one key, and returns the concurrent values that remain."""
    siblings: Siblings = ()
    for write in writes:
        siblings = merge(siblings, write)
    return siblings


def _dot_from_message(message: event_pb2.Dot) -> Dot:
    return Dot(Origin(message.controller, message.incarnation), message.sequence)
