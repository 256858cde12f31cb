"""Records that limit which events are valid: stream revocations, and operator decisions on unapplied batches.

An upstream controller can revoke a downstream controller's streams (`StreamRevocation`), and can accept or discard
events that are stored but unapplied. `federation.rules.acceptance` checks who may write these records.

The records apply retroactively. If a replay applies events and later finds a record that invalidates them, the state
must be rebuilt. The next replay preloads the records, so that the result does not depend on arrival order.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from federation.events.aspects import DECLARED
from federation.events.identifiers import Aspect, Lane, Origin, StreamId
from federation.events.incarnations import get_generation, is_valid_generation
from federation.rules.keys import KeyRing, index_stream_ends
from federation.rules.truncation import Truncation
from souverix.internal.v1 import records_pb2
from souverix.v1 import controller_pb2

#: Reasons why a stream accepts no more events.
STREAM_REVOKED = "STREAM_REVOKED"
CHAIN_CONFLICT = "CHAIN_CONFLICT"

#: Aspects whose records can invalidate other events, including events that arrived earlier.
INVALIDATING_ASPECTS = tuple(aspect for aspect in DECLARED if aspect.options.core.bounds_events)

#: Returns whether the first domain is the second domain or one of its descendants.
IsWithin = Callable[[str, str], bool]


class StreamLimit(NamedTuple):
    """The last valid event of a stream."""

    last: int
    #: Chain hash after that event, or empty if unspecified.
    chain_hash: bytes
    reason: str = STREAM_REVOKED


class RangeDecision(NamedTuple):
    """A decision to accept or discard the events `first` to `last`. It applies only if the chain hash matches."""

    first: int
    last: int
    chain_hash: bytes
    discards: bool


class _Revocation(NamedTuple):
    domain: str
    incarnation: str
    known_generation: str
    positions: dict[StreamId, records_pb2.StreamEnd]
    #: The record, if it only locks the controller out (see `federation.writes.deferred_revocations`).
    deferred: records_pb2.StreamRevocation | None
    voids_writes: bool

    def covers(self, stream: StreamId, is_within: IsWithin) -> bool:
        return stream.origin.incarnation <= self.incarnation and is_within(stream.domain, self.domain)


@dataclass(slots=True)
class KnownInvalidations:
    """The records (serialized, by aspect), contradicted streams and truncations that invalidate events in a log."""

    records: dict[str, set[bytes]] = field(default_factory=dict)
    #: Streams whose local chain hash differs from the hash in the upstream controller's revocation.
    contradicted: set[StreamId] = field(default_factory=set)
    #: Truncations made by fork repair, after which a stream continues with different events.
    truncations: set[Truncation] = field(default_factory=set)

    def add(self, aspect: Aspect, body: bytes) -> None:
        """Adds the serialized body of an invalidating record."""
        self.records.setdefault(aspect, set()).add(body)

    def covers(self, other: KnownInvalidations) -> bool:
        """Returns whether these invalidations are a superset of `other`."""
        return (
            other.contradicted <= self.contradicted
            and other.truncations <= self.truncations
            and all(bodies <= self.records.get(aspect, set()) for aspect, bodies in other.records.items())
        )

    def bodies(self, aspect: Aspect) -> Iterator[Any]:
        """Yields the parsed records of one aspect, in a deterministic order."""
        for body in sorted(self.records.get(aspect, ())):
            yield aspect.message.FromString(body)


class StreamRestrictions:
    """The stream revocations and decisions that a replay applies."""

    def __init__(self, keys: KeyRing) -> None:
        #: The domain and ID of each controller that a restored or replaced author has revoked.
        self.revoked_after_restore: set[tuple[str, str]] = set()
        self._keys = keys
        self._revocations: dict[str, list[_Revocation]] = {}
        self._decisions: dict[StreamId, list[RangeDecision]] = {}
        self._contradicted: set[StreamId] = set()
        #: The stream ends that are listed separately from their revocation, by revoked incarnation and stream.
        self._separate_ends: dict[tuple[str, StreamId], records_pb2.StreamEnd] = {}

    def add_positions(self, record: records_pb2.StreamRevocation) -> None:
        """Adds one domain's stream ends to the revocation of a replaced root, which may arrive later."""
        for stream, end in index_stream_ends(record.controller, record.streams).items():
            if stream.domain == record.domain:
                key = record.incarnation, stream
                self._separate_ends[key] = min(
                    end, self._separate_ends.get(key, end), key=lambda each: (each.last_sequence, each.chain_hash)
                )

    def add_revocation(self, record: records_pb2.StreamRevocation) -> None:
        """Adds a revocation, which specifies the last valid event in each of a controller's streams."""
        entry = _Revocation(
            record.domain,
            record.incarnation,
            record.known_generation
            if is_valid_generation(record.known_generation) and record.known_generation < record.incarnation
            else get_generation(record.incarnation),
            index_stream_ends(record.controller, record.streams),
            record if record.deferred_by else None,
            record.voids_writes,
        )
        revocations = self._revocations.setdefault(record.controller, [])
        if entry not in revocations:
            revocations.append(entry)
        if record.author_incarnation:
            self.revoked_after_restore.add((record.domain, record.controller))

    def add_decision(self, record: records_pb2.UnappliedBatchDecision) -> StreamId:
        """Adds an accept or discard decision, and returns the stream that it applies to."""
        stream = decision_stream(record)
        entry = RangeDecision(
            record.first_sequence,
            record.last_sequence,
            record.chain_hash,
            record.decision == controller_pb2.BATCH_DECISION_DISCARD,
        )
        decisions = self._decisions.setdefault(stream, [])
        if entry not in decisions:
            decisions.append(entry)
        return stream

    def mark_contradicted(self, stream: StreamId) -> None:
        """Invalidates all local events of a stream, because its chain hash differs from the hash in its revocation."""
        self._contradicted.add(stream)

    def affects(self, stream: StreamId) -> bool:
        """Returns whether a revocation or an operator's accept or discard decision may apply to the stream.

        The local lane is exempt: a revocation's author cannot list those streams, so it would void all their events.
        """
        return stream.lane is not Lane.LOCAL and (
            stream.origin.controller in self._revocations or stream in self._decisions or stream in self._contradicted
        )

    def limit(self, stream: StreamId, is_within: IsWithin) -> StreamLimit | None:
        """Returns the position of the stream's last valid event, or None if the stream is unrestricted."""
        if stream in self._contradicted:
            return StreamLimit(0, b"", CHAIN_CONFLICT)
        return self.revoked_end(stream, is_within)

    def revoked_end(self, stream: StreamId, is_within: IsWithin) -> StreamLimit | None:
        """Returns the lowest position at which a revocation ends the stream, or None if the stream is not revoked.

        Unlike `limit`, this does not check that the local chain hash matches the revocation.
        """
        revocations = self._revocations.get(stream.origin.controller)
        if revocations is None:
            return None
        lowest_limit: StreamLimit | None = None
        for revocation in revocations:
            if revocation.deferred is not None or not revocation.covers(stream, is_within):
                continue
            end = revocation.positions.get(stream) or self._separate_ends.get((revocation.incarnation, stream))
            limit = StreamLimit(end.last_sequence, end.chain_hash) if end is not None else StreamLimit(0, b"")
            lowest_limit = limit if lowest_limit is None else min(lowest_limit, limit)
        return lowest_limit

    def list_deferred(self) -> list[records_pb2.StreamRevocation]:
        """Returns the deferred revocations whose streams no other revocation has ended yet."""
        return [
            revocation.deferred
            for revocations in self._revocations.values()
            for revocation in revocations
            if revocation.deferred is not None
            and not any(
                other.deferred is None
                and other.domain == revocation.domain
                and other.incarnation >= revocation.incarnation
                for other in revocations
            )
        ]

    def list_deferring_controllers(self, stream: StreamId, is_within: IsWithin) -> list[str]:
        """Returns the authors of the deferred revocations that cover a stream."""
        return [
            revocation.deferred.deferred_by
            for revocation in self._revocations.get(stream.origin.controller, ())
            if revocation.deferred is not None and revocation.covers(stream, is_within)
        ]

    def revoked_incarnation(self, controller: str) -> str:
        """Returns the highest revoked incarnation of a controller, or an empty string."""
        return max((revocation.incarnation for revocation in self._list_in_own_domain(controller)), default="")

    def voided_incarnation(self, controller: str) -> str:
        """Returns the highest incarnation of a controller that was revoked to undo its writes, or an empty string."""
        revocations = self._list_in_own_domain(controller)
        return max((revocation.incarnation for revocation in revocations if revocation.voids_writes), default="")

    def count_revoked_generations(self, controller: str) -> int:
        """Returns how often a controller was revoked. Several revocations of one key generation count once."""
        return len(self.list_targeted_generations(controller))

    def list_targeted_generations(self, controller: str) -> set[str]:
        """Returns the generations that a controller's revocations were aimed at, or their authors had forgotten."""
        return {
            generation
            for revocation in self._list_in_own_domain(controller)
            for generation in (
                revocation.known_generation,
                *self._keys.list_generations(controller, after=revocation.known_generation),
            )
            if generation <= revocation.incarnation
        }

    def count_revocations(self, controller: str, generation: str) -> int:
        """Returns the number of distinct revocations that cover a key generation."""
        return sum(generation <= revocation.incarnation for revocation in self._list_in_own_domain(controller))

    def _list_in_own_domain(self, controller: str) -> list[_Revocation]:
        """Returns a controller's revocations, except those that an unrelated controller wrote in its own subtree."""
        revocations = self._revocations.get(controller, ())
        return [revocation for revocation in revocations if self._keys.may_serve(controller, revocation.domain)]

    def list_revoked_generations(self) -> list[tuple[str, str]]:
        """Returns the domain and the last incarnation of each revoked key generation, sorted."""
        return sorted(
            {
                (revocation.domain, revocation.incarnation)
                for revocations in self._revocations.values()
                for revocation in revocations
            }
        )

    def decisions(self, stream: StreamId) -> list[RangeDecision]:
        """Returns the decisions for a stream. Discards are listed first because they take precedence."""
        stream_decisions = self._decisions.get(stream)
        return (
            sorted(stream_decisions, key=lambda decision: (not decision.discards, decision)) if stream_decisions else []
        )


def decision_stream(decision: records_pb2.UnappliedBatchDecision) -> StreamId:
    """Returns the stream to which a decision applies. Raises `ValueError` for an unknown lane."""
    return StreamId(decision.domain, Origin(decision.controller, decision.incarnation), Lane(decision.lane))
