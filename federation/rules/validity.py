"""Decides whether events that are in effect are still valid, and how far a stream may take effect.

Some facts invalidate events, whether these events arrive before or after the fact. If such a fact is found after its
events took effect, the state must be rebuilt (`needs_rebuild`). The log is then replayed with the invalidations
already known (`preloaded`). The result is final once the invalidations known beforehand equal those found in the log
(see docs/develop/protocol/events.md).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from federation.events import aspects
from federation.events.aspects import KEY_SUCCESSION
from federation.events.codec import Write
from federation.events.identifiers import Aspect, StreamId
from federation.events.merge import Siblings
from federation.rules.authority import AuthorityTable
from federation.rules.bounds import (
    BOUNDING_FACTS,
    CHAIN_CONTRADICTED,
    STREAM_SEALED,
    Bounds,
    Decision,
    KnownInvalidations,
    Limit,
)
from federation.rules.keys import KeyRing
from federation.rules.streams import ReceivedRun, StreamState
from federation.rules.truncation import MaskedWrite, Truncation, Truncations

#: Reasons that no later fact can remove. The following events of such a stream are not kept in memory.
FINAL_REASONS = frozenset({STREAM_SEALED, CHAIN_CONTRADICTED})


class Part(NamedTuple):
    """What happens to the events of a run up to event `last`."""

    last: int = 0
    #: Why they may not take effect now; empty if they may.
    reason: str = ""
    #: True if the events are skipped.
    skipped: bool = False
    #: True if a controller above confirms who wrote the events.
    vouched: bool = False


class Validity:
    """Checks whether the events in effect are valid, apart from keys and authority."""

    def __init__(
        self,
        controller: str,
        keys: KeyRing,
        authority: AuthorityTable,
        streams: Mapping[StreamId, StreamState],
    ) -> None:
        self.bounds = Bounds()
        #: Events of the log that no longer count, because their streams continue with other events.
        self.truncations = Truncations()
        #: Streams whose truncation was found late. Their next events do not follow the events held here.
        self.truncated_late: set[StreamId] = set()
        #: Invalidations known before the replay reaches their events.
        self.preloaded = KnownInvalidations()
        #: Invalidations found in the log.
        self.discovered = KnownInvalidations()
        #: True if something in effect was invalidated by a fact found later: a rebuild is required.
        self.needs_rebuild = False
        self._controller = controller
        self._keys = keys
        self._authority = authority
        self._streams = streams

    # Known invalidations.

    def preload(self, invalidations: KnownInvalidations) -> None:
        """Sets the invalidations known beforehand. Call it before anything is applied."""
        self.preloaded = invalidations
        self.discovered.contradicted.update(invalidations.contradicted)
        self._put_all(invalidations)

    def restore(self, discovered: KnownInvalidations, *, needs_rebuild: bool) -> None:
        """Restores the invalidations that were found before the state was stored."""
        self.discovered = discovered
        self.needs_rebuild = needs_rebuild
        self._put_all(discovered)

    def take(self, aspect: Aspect, body: Any) -> None:
        """Applies a fact of `BOUNDING_FACTS` that took effect."""
        raw = body.SerializeToString(deterministic=True)
        self.discovered.add(aspect, raw)
        if aspect == KEY_SUCCESSION:
            self._keys.succeed(body)
        if raw not in self.preloaded.facts.get(aspect, ()):
            self._put(aspect, body)
            self.needs_rebuild = self.needs_rebuild or self._has_invalid_events(body.controller)

    def truncate(self, truncations: Iterable[Truncation]) -> None:
        """Applies truncations: streams continue after an earlier event, or with events in earlier commits."""
        for truncation in truncations:
            self.discovered.truncations.add(truncation)
            if truncation in self.preloaded.truncations:
                continue
            stream_state = self._streams.get(truncation.stream)
            is_dropped = (
                stream_state is not None and stream_state.received > truncation.last_sequence
            )
            if is_dropped or truncation.adopted_offset is not None:
                self.needs_rebuild = True
                self.truncated_late.add(truncation.stream)

    def masked(
        self, stream: StreamId, merged: Siblings, siblings: Siblings
    ) -> Iterator[MaskedWrite]:
        """Returns own writes that a merge has dropped by mistake after a truncation.

        `merged` are the writes of a key before the merge, and `siblings` those that it kept. After a truncation, one
        event number can stand for two events: the dropped one and the present one. A write that has seen the dropped
        event then seems to have seen the present one.
        """
        for lost in merged:
            if lost in siblings or lost.origin.controller != self._controller:
                continue
            own = StreamId(stream.domain, lost.origin, stream.lane)
            for other in siblings:
                if other.origin == lost.origin:
                    continue
                seen = dict(other.context).get(lost.origin, 0)
                others = [s for s in siblings if s is not other]
                for dropped in self.truncations.replacing(own, lost.sequence, seen):
                    if self._may_have_seen(dropped, own, lost, other, others):
                        yield MaskedWrite(own, lost, dropped.last_sequence)

    def _may_have_seen(
        self, dropped: Truncation, own: StreamId, present: Write, other: Write, others: list[Write]
    ) -> bool:
        """Tells whether the writer of `other` may have seen the dropped event instead of the present one.

        Controllers pass on an event before the writes that have seen it. So what was received before the truncation, or
        before the present event, has seen the dropped one. What was received later may have seen either, if the dropped
        version wrote this key too. Then its write was appended again, and is concurrent with `other`.
        """
        other_stream = own._replace(origin=other.origin)
        received = self._streams[other_stream].index.offset_holding(other.sequence)
        replaced = self._streams[own].index.offset_holding(present.sequence)
        # A truncation comes last in its commit.
        came_before = received <= dropped.offset or received < replaced
        # A truncated stream may have come from the peer together with the present event.
        if other_stream not in self.truncations and came_before:
            return True
        return any(each.origin.controller == self._controller for each in others)

    @property
    def is_final(self) -> bool:
        """Tells whether the state is final at the end of the log: it depends only on what the log holds."""
        return not self.needs_rebuild and self.discovered.covers(self.preloaded)

    def to_preload(self) -> KnownInvalidations:
        """Returns the invalidations to know beforehand in the next replay, if the state is not final.

        If the facts or the truncations changed, contradictions are searched again.
        """
        same = (
            self.discovered.facts == self.preloaded.facts
            and self.discovered.truncations == self.preloaded.truncations
        )
        contradicted = self.discovered.contradicted if same else set()
        return KnownInvalidations(self.discovered.facts, contradicted, self.discovered.truncations)

    # Limits of streams.

    def limit(self, stream: StreamId) -> Limit | None:
        """Returns up to which event a stream counts, or None if it has no limit."""
        bounds, is_within = self.bounds, self._authority.is_within
        if not bounds.concern(stream) or self._authority.path_of(stream.domain) is not None:
            return bounds.limit(stream, is_within)
        # A domain without a place in the tree yet counts as below the domains that its writer serves. This controller's
        # own events are always limited, because they were written before the tree was known.
        own = stream.origin.controller == self._controller
        served = self._keys.domains_of(stream.origin.controller)
        return bounds.limit(
            stream,
            lambda _, above: own or (bool(served) and all(is_within(d, above) for d in served)),
        )

    def next_part(self, stream: StreamId, stream_state: StreamState, run: ReceivedRun) -> Part:
        """Decides what happens to the next part of the first waiting run of a stream with a limit or decisions."""
        at, end = stream_state.applied + 1, run.seal.sequence
        limit, vouched = self.limit(stream), False
        if limit is not None:
            reason = self._check_limit(stream, stream_state, run, limit)
            if reason:
                return Part(reason=reason)
            end = min(end, limit.last)
            # The chain hash at the limit equals the one of the controller above. So that controller confirms the events
            # up to there, with their keys.
            vouched = stream_state.chain_hash_at(limit.last, limit.chain_hash) == limit.chain_hash
        decision = self._decision_on(stream, stream_state, at)
        if decision is not None and decision.discards:
            if stream_state.chain_hash_at(decision.last, decision.chain_hash) is None:
                return Part(reason="DECISION_AHEAD")
            return Part(min(end, decision.last), skipped=True)
        if decision is not None:
            return Part(min(end, decision.last), vouched=True)
        starts = [d.first - 1 for d in self.bounds.decisions(stream) if d.first > at]
        return Part(min([end, *starts]), vouched=vouched)

    def _check_limit(
        self, stream: StreamId, stream_state: StreamState, run: ReceivedRun, limit: Limit
    ) -> str:
        """Returns why a stream may not go on: it has reached its limit, or is not the version to which the controller
        above refers. Returns an empty string if it may.
        """
        if stream_state.applied >= limit.last:
            return limit.reason
        if limit.chain_hash and run.seal.sequence >= limit.last:
            found = stream_state.chain_hash_at(limit.last, limit.chain_hash)
            if found is not None and found != limit.chain_hash:
                self.bounds.contradict(stream)
                self.discovered.contradicted.add(stream)
                self.needs_rebuild = self.needs_rebuild or stream_state.applied > 0
                return CHAIN_CONTRADICTED
        return ""

    def _decision_on(
        self, stream: StreamId, stream_state: StreamState, sequence: int
    ) -> Decision | None:
        """Returns the decision on an event if its chain hash matches.

        A discard is also returned while the hash is not known yet.
        """
        for decision in self.bounds.decisions(stream):
            if decision.first <= sequence <= decision.last:
                found = stream_state.chain_hash_at(decision.last, decision.chain_hash)
                if found == decision.chain_hash or (found is None and decision.discards):
                    return decision
        return None

    # Invalidated events.

    def _put_all(self, known: KnownInvalidations) -> None:
        self.truncations.add(known.truncations)
        for aspect in BOUNDING_FACTS:
            for body in known.bodies(aspect):
                self._put(aspect, body)
        for stream in known.contradicted:
            self.bounds.contradict(stream)

    def _put(self, aspect: Aspect, body: Any) -> None:
        if aspect == KEY_SUCCESSION:
            self._keys.end(body)
        elif aspect == aspects.STREAM_SEALED:
            self.bounds.seal(body)
            self._keys.seal(body.controller, body.domain, body.incarnation)
        else:
            self.bounds.decide(body)

    def _has_invalid_events(self, controller: str) -> bool:
        """Tells whether an event of a controller is in effect that would not take effect now."""
        return any(
            self._is_invalidated(stream, stream_state)
            for stream, stream_state in self._streams.items()
            if stream.origin.controller == controller and stream_state.applied
        )

    def _is_invalidated(self, stream: StreamId, stream_state: StreamState) -> bool:
        limit = self.limit(stream)
        if limit is not None and (
            stream_state.applied > limit.last
            or (limit.chain_hash and not stream_state.is_at(limit.last, limit.chain_hash))
        ):
            return True
        if any(
            d.discards
            and d.first <= stream_state.applied
            and not stream_state.has_skipped(d.first)
            # Memory holds the hash of the last event only. For earlier events, a replay finds it.
            and stream_state.chain_hash_at(d.last, d.chain_hash) in (None, d.chain_hash)
            for d in self.bounds.decisions(stream)
        ):
            return True
        return stream.origin.controller != self._controller and any(
            self._keys.check_entitlement(
                stream, stream.domain, first, last, key_id, self._authority
            )
            for first, last, key_id in stream_state.key_ranges()
        )
