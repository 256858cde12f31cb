"""Tracks which unconfirmed writes the master-of-record has received.

When the master-of-record cannot be reached, another controller may write in its place. The master-of-record later
confirms these writes with the highest event number that it has received from the writer's stream. So it needs one event
per stream after a reconnect, however many writes there were. A confirmation does not change the precedence of a write.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from federation.events.codec import Write
from federation.events.identifiers import LANES, Key, Lane, Origin, StreamId
from federation.rules.streams import own_stream
from souverix.internal.v1 import facts_pb2

if TYPE_CHECKING:
    from federation.state.state import State
    from federation.writes.proposal import Proposal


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

    def saw_unconfirmed(self, stream: StreamId, key: Key, write: Write) -> None:
        """Records an unconfirmed write that took effect."""
        if write.sequence > self.reached.get(stream, 0):
            self.waiting.setdefault(stream, {})[key] = write.sequence
            self.changes += 1

    def saw_confirmation(self, domain: str, fact: facts_pb2.Confirmation) -> list[Key]:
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


def confirm(proposal: Proposal) -> None:
    """Drafts the due confirmations, as many as fit."""
    me = proposal.identity.controller
    for key, confirmation in confirmations_due(proposal.state, me):
        proposal.write(*key, confirmation, principal=f"controller:{me}")
        if proposal.full:
            return


def confirmations_due(
    state: State, controller: str
) -> Iterator[tuple[Key, facts_pb2.Confirmation]]:
    """Returns the confirmations that a controller must write: in domains of which it is, and will stay, the
    master-of-record.
    """
    for stream, waiting in state.confirmations.waiting.items():
        if not state.authority.is_decided_by(controller, stream.domain):
            continue
        (writer, incarnation), lane = stream.origin, stream.lane
        subject = f"streams/{writer}.{incarnation}.{lane.name.lower()}"
        yield (
            Key(stream.domain, subject, "confirmation"),
            facts_pb2.Confirmation(
                controller=writer,
                incarnation=incarnation,
                lane=lane,
                sequence=max(waiting.values()),
            ),
        )
