"""Facts that limit the effect of events: stream revocations and decisions on held runs.

A controller above can revoke the streams of a controller below (`StreamSealed`), or decide on events that are held
without effect. `federation.rules.acceptance` checks who may state such a fact.

These facts apply to events whenever they arrive, also before the fact. If a replay applies events before it finds the
fact that invalidates them, the state must be rebuilt. The next replay preloads these facts, so that the result
does not depend on the order of arrival.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from federation.events.aspects import DECLARED
from federation.events.identifiers import Aspect, Lane, Origin, StreamId
from federation.rules.keys import ends_of
from federation.rules.truncation import Truncation
from souverix.internal.v1 import facts_pb2
from souverix.v1 import controller_pb2

#: Reasons why a stream continues no further.
STREAM_SEALED = "STREAM_SEALED"
CHAIN_CONTRADICTED = "CHAIN_CONTRADICTED"

#: Facts that limit the effect of other events. Each applies to all events, also to those that arrived before it.
BOUNDING_FACTS = tuple(aspect for aspect in DECLARED if aspect.options.core.bounds_events)

#: A revocation ends a whole block of this many incarnations, and the controller continues with the next block. So it
#: also covers incarnations that the controller has started after a restore and that its parent has not seen.
INCARNATIONS_PER_BLOCK = 1_000

#: Tells whether the first domain equals the second one or is below it.
IsWithin = Callable[[str, str], bool]


class Limit(NamedTuple):
    """Up to which event a stream counts."""

    last: int
    #: Chain hash after that event; empty if none is given.
    chain_hash: bytes
    reason: str = STREAM_SEALED


class Decision(NamedTuple):
    """A decision on the events `first` to `last` of a stream. It applies only if the chain hash matches."""

    first: int
    last: int
    chain_hash: bytes
    discards: bool


class _Sealed(NamedTuple):
    domain: str
    incarnation: int
    positions: dict[StreamId, facts_pb2.StreamEnd]


@dataclass(slots=True)
class KnownInvalidations:
    """Invalidating facts that are known before a replay reaches their events, as serialised bodies by aspect."""

    facts: dict[str, set[bytes]] = field(default_factory=dict)
    #: Streams whose version here differs from the one of the controller above.
    contradicted: set[StreamId] = field(default_factory=set)
    #: Truncated streams of this log, which continue with other events than it first held.
    truncations: set[Truncation] = field(default_factory=set)

    def add(self, aspect: Aspect, body: bytes) -> None:
        """Adds a fact."""
        self.facts.setdefault(aspect, set()).add(body)

    def covers(self, other: KnownInvalidations) -> bool:
        """Tells whether this includes everything in `other`."""
        return (
            other.contradicted <= self.contradicted
            and other.truncations <= self.truncations
            and all(
                bodies <= self.facts.get(aspect, set()) for aspect, bodies in other.facts.items()
            )
        )

    def bodies(self, aspect: Aspect) -> Iterator[Any]:
        """Returns the facts of an aspect, in an order that is the same everywhere."""
        for body in sorted(self.facts.get(aspect, ())):
            yield aspect.message.FromString(body)


class Bounds:
    """The stream revocations and decisions that a replay applies."""

    def __init__(self) -> None:
        self._sealed: dict[str, list[_Sealed]] = {}
        self._decisions: dict[StreamId, list[Decision]] = {}
        self._contradicted: set[StreamId] = set()

    def seal(self, fact: facts_pb2.StreamSealed) -> None:
        """Adds a revocation: up to where the streams of a controller count."""
        entry = _Sealed(fact.domain, fact.incarnation, ends_of(fact.controller, fact.streams))
        sealed = self._sealed.setdefault(fact.controller, [])
        if entry not in sealed:
            sealed.append(entry)

    def decide(self, fact: facts_pb2.UnappliedBatchDecision) -> StreamId:
        """Adds a decision on events and returns their stream."""
        stream = decided_stream(fact)
        entry = Decision(
            fact.first_sequence,
            fact.last_sequence,
            fact.chain_hash,
            fact.decision == controller_pb2.BATCH_DECISION_DISCARD,
        )
        decisions = self._decisions.setdefault(stream, [])
        if entry not in decisions:
            decisions.append(entry)
        return stream

    def contradict(self, stream: StreamId) -> None:
        """Marks a stream whose version here differs from the one above. None of its events count here."""
        self._contradicted.add(stream)

    def concern(self, stream: StreamId) -> bool:
        """Tells whether a revocation, decision or contradiction affects this stream."""
        return (
            stream.origin.controller in self._sealed
            or stream in self._decisions
            or stream in self._contradicted
        )

    def limit(self, stream: StreamId, is_within: IsWithin) -> Limit | None:
        """Returns up to which event a stream counts, or None if it has no limit."""
        if stream in self._contradicted:
            return Limit(0, b"", CHAIN_CONTRADICTED)
        return self.revoked_end(stream, is_within)

    def revoked_end(self, stream: StreamId, is_within: IsWithin) -> Limit | None:
        """Returns where revocations end a stream, whichever version is held here, or None if it is not revoked."""
        sealed = self._sealed.get(stream.origin.controller)
        if sealed is None:
            return None
        lowest: Limit | None = None
        for fact in sealed:
            if stream.origin.incarnation > fact.incarnation or not is_within(
                stream.domain, fact.domain
            ):
                continue
            end = fact.positions.get(stream)
            found = Limit(end.last_sequence, end.chain_hash) if end is not None else Limit(0, b"")
            lowest = found if lowest is None else min(lowest, found)
        return lowest

    def sealed_incarnation(self, controller: str) -> int:
        """Returns the highest revoked incarnation of a controller, or 0."""
        return max((fact.incarnation for fact in self._sealed.get(controller, ())), default=0)

    def decisions(self, stream: StreamId) -> list[Decision]:
        """Returns the decisions on events of a stream. Discards come first, because they take precedence."""
        found = self._decisions.get(stream)
        return sorted(found, key=lambda d: (not d.discards, d)) if found else []


def block_of(incarnation: int) -> int:
    """Returns the number of the block that contains an incarnation, starting at 1. Returns 0 for incarnation 0."""
    return math.ceil(incarnation / INCARNATIONS_PER_BLOCK)


def decided_stream(fact: facts_pb2.UnappliedBatchDecision) -> StreamId:
    """Returns the stream to which a decision applies. Raises `ValueError` for an unknown lane."""
    return StreamId(fact.domain, Origin(fact.controller, fact.incarnation), Lane(fact.lane))
