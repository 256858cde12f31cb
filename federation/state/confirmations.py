"""Tracks which unconfirmed writes the master-of-record has received.

When the master-of-record cannot be reached, another controller may write in its place. The master-of-record later
confirms these writes with the highest event number that it has received from the writer's stream. So it needs one event
per stream after a reconnect, however many writes there were. A confirmation does not change the precedence of a write.
"""

from __future__ import annotations

from federation.events.codec import Write
from federation.events.identifiers import LANES, Key, Lane, Origin, StreamId
from federation.rules.streams import own_stream
from souverix.internal.v1 import facts_pb2


class Confirmations:
    """Confirmed positions and unconfirmed writes."""

    def __init__(self) -> None:
        #: Last event of each stream that the master-of-record has confirmed.
        self.reached: dict[StreamId, int] = {}
        #: stream -> keys of its unconfirmed writes, each with the number of the last one.
        self.waiting: dict[StreamId, dict[Key, int]] = {}
        #: Number of changes to the two fields above.
        self.changes = 0

    def is_confirmed(self, domain: str, write: Write) -> bool:
        """Tells whether the master-of-record has confirmed a write that another controller made in its place."""
        stream = own_stream(domain, write.origin, write.aspect)
        return write.sequence <= self.reached.get(stream, 0)

    def record_unconfirmed(self, stream: StreamId, key: Key, write: Write) -> None:
        """Records an unconfirmed write that took effect."""
        if write.sequence > self.reached.get(stream, 0):
            self.waiting.setdefault(stream, {})[key] = write.sequence
            self.changes += 1

    def record_confirmation(self, domain: str, fact: facts_pb2.Confirmation) -> list[Key]:
        """Applies a confirmation written in a domain. Returns the keys that are now confirmed."""
        if fact.lane not in LANES:
            return []
        stream = StreamId(domain, Origin(fact.controller, fact.incarnation), Lane(fact.lane))
        self.reached[stream] = max(fact.sequence, self.reached.get(stream, 0))
        self.changes += 1
        waiting = self.waiting.pop(stream, {})
        left = {key: number for key, number in waiting.items() if number > fact.sequence}
        if left:
            self.waiting[stream] = left
        return [key for key in waiting if key not in left]
