"""Decides how much of a stream can be applied, and detects applied events that have become invalid.

Some records, such as revocations, invalidate events retroactively. If such a record is found after the affected events
were applied, the state must be rebuilt (`needs_rebuild`). The log is then replayed with the invalidations loaded in
advance (`preloaded`). The result is final once the preloaded invalidations match those found in the log (see
docs/design/sync-protocol.md).
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from federation.events import aspects
from federation.events.aspects import KEY_RETIREMENT
from federation.events.causality import covers
from federation.events.codec import Write
from federation.events.identifiers import Aspect, StreamId
from federation.events.merge import Siblings
from federation.rules.authority import AuthorityTable
from federation.rules.keys import KeyRing
from federation.rules.restrictions import (
    CHAIN_CONFLICT,
    INVALIDATING_ASPECTS,
    STREAM_REVOKED,
    KnownInvalidations,
    RangeDecision,
    StreamLimit,
    StreamRestrictions,
)
from federation.rules.streams import ReceivedBatch, StreamState
from federation.rules.truncation import MaskedWrite, Truncation, Truncations

#: Permanent rejection reasons. The remaining events of such a stream are not kept in memory.
FINAL_REASONS = frozenset({STREAM_REVOKED, CHAIN_CONFLICT})


class BatchSegment(NamedTuple):
    """Describes how to handle a batch's events up to sequence number `last`."""

    last: int = 0
    #: The reason why the events cannot be applied now, or empty if they can.
    reason: str = ""
    #: True if the events are skipped.
    skipped: bool = False
    #: True if an upstream controller has certified the events, so their signing key need not be checked.
    is_certified: bool = False


class ValidityChecker:
    """Checks events against revocations, key retirements, operator decisions and truncations."""

    def __init__(
        self, controller: str, keys: KeyRing, authority: AuthorityTable, streams: Mapping[StreamId, StreamState]
    ) -> None:
        self.restrictions = StreamRestrictions(keys)
        #: The truncations that determine which events replay must drop.
        self.truncations = Truncations()
        #: Streams with a truncation that was not preloaded. Their later batches are ignored until the rebuild.
        self.truncated_late: set[StreamId] = set()
        #: Invalidations known before the replay reaches their events.
        self.preloaded = KnownInvalidations()
        #: Invalidations found in the log.
        self.discovered = KnownInvalidations()
        #: True if an applied event was later invalidated, so the state must be rebuilt.
        self.needs_rebuild = False
        self._controller = controller
        self._keys = keys
        self._authority = authority
        self._streams = streams

    # Known invalidations.

    def preload(self, invalidations: KnownInvalidations) -> None:
        """Loads invalidations ahead of a replay. Must be called before any commit is applied."""
        self.preloaded = invalidations
        self.discovered.contradicted.update(invalidations.contradicted)
        self._load_invalidations(invalidations)

    def restore(self, discovered: KnownInvalidations, *, needs_rebuild: bool) -> None:
        """Restores the discovered invalidations from a checkpoint."""
        self.discovered = discovered
        self.needs_rebuild = needs_rebuild
        self._load_invalidations(discovered)

    def add_invalidation(self, aspect: Aspect, body: Any) -> None:
        """Adds a record of one of the `INVALIDATING_ASPECTS`, and requests a rebuild if it affects applied events."""
        encoded_body = body.SerializeToString(deterministic=True)
        self.discovered.add(aspect, encoded_body)
        if encoded_body not in self.preloaded.records.get(aspect, ()):
            self._load_record(aspect, body)
            if aspect == aspects.STREAM_REVOKED and body.positions_only:
                # If the revocation arrived first, it has voided events that are valid after all.
                revoked_incarnation = self.restrictions.revoked_incarnation(body.controller)
                self.needs_rebuild |= revoked_incarnation >= body.incarnation
            elif not self.needs_rebuild:
                self.needs_rebuild = self._has_invalid_events(aspect, body.controller)
            if aspect == aspects.STREAM_REVOKED and body.controller != self._controller:
                # Only a replay finds the masked writes that their writer can no longer repeat.
                self.needs_rebuild |= any(stream.origin.controller == body.controller for stream in self.truncations)

    def truncate(self, truncations: Iterable[Truncation]) -> None:
        """Adds truncations, and requests a rebuild if they drop or adopt events in commits already replayed."""
        for truncation in truncations:
            self.discovered.truncations.add(truncation)
            if truncation in self.preloaded.truncations:
                continue
            stream_state = self._streams.get(truncation.stream)
            is_dropped = stream_state is not None and stream_state.received > truncation.last_sequence
            if is_dropped or truncation.adopted_offset is not None:
                self.needs_rebuild = True
                self.truncated_late.add(truncation.stream)

    def find_masked_writes(self, stream: StreamId, input_writes: Siblings, siblings: Siblings) -> Iterator[MaskedWrite]:
        """Yields the local writes that a merge wrongly treated as superseded after a truncation.

        After a truncation, one sequence number can refer to both a dropped event and its replacement. A write based on
        the dropped event then appears to supersede the replacement. `input_writes` are the inputs to the merge, and
        `siblings` are the writes that the merge kept.
        """
        for write in input_writes:
            if write in siblings or write.origin.controller != self._controller:
                continue
            local_stream = StreamId(stream.domain, write.origin, stream.lane)
            for superseding_write in siblings:
                if superseding_write.origin == write.origin:
                    continue
                seen_sequence = dict(superseding_write.context).get(write.origin, 0)
                other_siblings = [sibling for sibling in siblings if sibling is not superseding_write]
                for truncation in self.truncations.find_covering(local_stream, write.sequence, seen_sequence):
                    if self._may_have_seen(truncation, local_stream, write, superseding_write, other_siblings):
                        yield MaskedWrite(local_stream, write, truncation.last_sequence)

    def is_masked_permanently(self, domain: str, write: Write, siblings: Siblings, *, is_new: bool) -> bool:
        """Returns whether a local write may have superseded another controller's `write` by citing a dropped event.

        For example, a zone overwrites a thief's event 7, and later adopts the genuine event 7. Only the zone knows
        which of them it had seen, and a revoked or retired writer cannot repeat its write.

        `is_new` means that `write` is being merged. No local write has then seen it, including those that one of the
        `siblings` has replaced.
        """
        stream = StreamId(domain, write.origin, write.aspect.lane)
        if stream not in self.truncations or write.origin.controller == self._controller:
            return False
        is_retired = self._keys.find_domain(write.origin.controller) in self._authority.retired
        if write in siblings or (self.limit(stream) is None and not is_retired):
            return False

        def get_offset(event: Write) -> int:
            index = self._streams[stream._replace(origin=event.origin)].index
            return index.require_offset(event.sequence)

        def is_based_on_dropped(sibling: Write, truncation: Truncation) -> bool:
            if sibling.origin.controller == self._controller:
                return is_new or get_offset(sibling) <= max(truncation.offset, get_offset(write))
            return is_new and any(
                dot.origin.controller == self._controller and not covers(write.context, dot) for dot in sibling.context
            )

        return any(
            is_based_on_dropped(sibling, truncation)
            for sibling in siblings
            for truncation in self.truncations.find_covering(
                stream, write.sequence, dict(sibling.context).get(write.origin, 0)
            )
        )

    def _may_have_seen(
        self,
        truncation: Truncation,
        local_stream: StreamId,
        replacement: Write,
        superseding_write: Write,
        other_siblings: list[Write],
    ) -> bool:
        """Returns whether `superseding_write` may have been based on a dropped event rather than on `replacement`.

        Controllers forward an event before any write that depends on it. A write that arrived before the truncation or
        before the replacement must therefore be based on the dropped event. A write that arrived later is ambiguous
        only if the dropped fork also wrote this key. In that case the dropped write was reappended, and is in
        `other_siblings`.
        """
        superseding_stream = local_stream._replace(origin=superseding_write.origin)
        superseding_offset = self._streams[superseding_stream].index.require_offset(superseding_write.sequence)
        replacement_offset = self._streams[local_stream].index.require_offset(replacement.sequence)
        # A truncation takes effect after the batches in its own commit.
        arrived_earlier = superseding_offset <= truncation.offset or superseding_offset < replacement_offset
        # If the superseding write's stream was also truncated, the write may have arrived together with the
        # replacement.
        if superseding_stream not in self.truncations and arrived_earlier:
            return True
        return any(sibling.origin.controller == self._controller for sibling in other_siblings)

    @property
    def is_final(self) -> bool:
        """Whether a completed replay depends only on the log's contents, so that no further replay is needed."""
        return not self.needs_rebuild and self.discovered.covers(self.preloaded)

    def invalidations_to_preload(self) -> KnownInvalidations:
        """Returns the invalidations to preload for the next replay, if the state is not final.

        A contradicted stream is re-evaluated if the truncations or the revocations that cover it have changed.
        Other records must not count: the stream itself may contain them, and replays would then alternate forever.
        """
        discovered, preloaded, aspect = self.discovered, self.preloaded, aspects.STREAM_REVOKED
        changed = discovered.records.get(aspect, set()) ^ preloaded.records.get(aspect, set())
        revocations = [aspect.message.FromString(body) for body in changed]
        contradicted_streams = {
            stream
            for stream in discovered.contradicted
            if discovered.truncations == preloaded.truncations
            and not any(
                revoked.controller == stream.origin.controller and revoked.incarnation >= stream.origin.incarnation
                for revoked in revocations
            )
        }
        return KnownInvalidations(self.discovered.records, contradicted_streams, self.discovered.truncations)

    # Stream limits.

    def limit(self, stream: StreamId) -> StreamLimit | None:
        """Returns the position of the stream's last valid event, or None if the stream is unrestricted."""
        restrictions, is_within = self.restrictions, self._authority.is_within
        if not restrictions.affects(stream):
            return None
        is_in_tree = self._authority.get_path(stream.domain) is not None
        if is_in_tree:
            limit = restrictions.limit(stream, is_within)
            # Only an operator's decision can make events valid outside their writer's subtree.
            if limit is not None or restrictions.decisions(stream):
                return limit
        # The domain may not be in the tree yet, or its declaration may be void and its ID reused elsewhere. Assume that
        # it descends from the domains that its writer serves. Local events may have been written before the tree was
        # known, and every revocation applies to those.
        is_local = not is_in_tree and stream.origin.controller == self._controller
        writer_domains = self._keys.list_granted_domains(stream.origin.controller)
        return restrictions.limit(
            stream,
            lambda _, ancestor: (
                is_local or (bool(writer_domains) and all(is_within(domain, ancestor) for domain in writer_domains))
            ),
        )

    def next_segment(self, stream: StreamId, stream_state: StreamState, batch: ReceivedBatch) -> BatchSegment:
        """Decides whether to apply, skip or block the next events of `batch`, given revocations and operator
        decisions.
        """
        next_sequence, end_sequence = stream_state.applied + 1, batch.signature.sequence
        if not stream_state.applied and self._authority.get_path(stream.domain) is None:
            # The first event may be the genesis. The stream's limit is unknown until that has been applied.
            end_sequence = next_sequence
        limit, is_certified = self.limit(stream), False
        if limit is not None:
            reason = self._check_limit(stream, stream_state, batch, limit)
            if reason:
                return BatchSegment(reason=reason)
            end_sequence = min(end_sequence, limit.last)
            # If the chain hash at the limit matches the revocation, the upstream controller has certified all events up
            # to that point, whichever keys signed them.
            is_certified = stream_state.get_chain_hash(limit.last, limit.chain_hash) == limit.chain_hash
        decision = self._find_decision(stream, stream_state, next_sequence)
        if decision is not None and decision.discards:
            if stream_state.get_chain_hash(decision.last, decision.chain_hash) is None:
                return BatchSegment(reason="DECISION_AHEAD")
            return BatchSegment(min(end_sequence, decision.last), skipped=True)
        if decision is not None:
            return BatchSegment(min(end_sequence, decision.last), is_certified=True)
        boundaries = [
            candidate.first - 1 for candidate in self.restrictions.decisions(stream) if candidate.first > next_sequence
        ]
        return BatchSegment(min([end_sequence, *boundaries]), is_certified=is_certified)

    def _check_limit(
        self, stream: StreamId, stream_state: StreamState, batch: ReceivedBatch, limit: StreamLimit
    ) -> str:
        """Checks a batch against the stream's limit. Returns a rejection reason, or an empty string.

        The batch is rejected if the limit has been reached, or if the stream's chain hash contradicts the revocation.
        """
        if stream_state.applied >= limit.last:
            return limit.reason
        if limit.chain_hash and batch.signature.sequence >= limit.last:
            local_hash = stream_state.get_chain_hash(limit.last, limit.chain_hash)
            if local_hash is not None and local_hash != limit.chain_hash:
                self.restrictions.mark_contradicted(stream)
                self.discovered.contradicted.add(stream)
                self.needs_rebuild = self.needs_rebuild or stream_state.applied > 0
                return CHAIN_CONFLICT
        return ""

    def _find_decision(self, stream: StreamId, stream_state: StreamState, sequence: int) -> RangeDecision | None:
        """Returns the operator decision that applies to event `sequence`, or None.

        The decision's chain hash must match the stream. A discard decision is also returned if its hash cannot be
        checked yet.
        """
        for decision in self.restrictions.decisions(stream):
            if decision.first <= sequence <= decision.last:
                local_hash = stream_state.get_chain_hash(decision.last, decision.chain_hash)
                if local_hash == decision.chain_hash or (local_hash is None and decision.discards):
                    return decision
        return None

    # Invalidated events.

    def _load_invalidations(self, invalidations: KnownInvalidations) -> None:
        self.truncations.add(invalidations.truncations)
        for aspect in INVALIDATING_ASPECTS:
            for body in invalidations.bodies(aspect):
                self._load_record(aspect, body)
        for stream in invalidations.contradicted:
            self.restrictions.mark_contradicted(stream)

    def _load_record(self, aspect: Aspect, body: Any) -> None:
        if aspect == KEY_RETIREMENT:
            self._keys.retire(body)
        elif aspect == aspects.STREAM_REVOKED and body.positions_only:
            self.restrictions.add_positions(body)
        elif aspect == aspects.STREAM_REVOKED:
            self.restrictions.add_revocation(body)
            self._keys.add_revocation(body.controller, body.domain, body.incarnation)
        else:
            self.restrictions.add_decision(body)

    def _has_invalid_events(self, aspect: Aspect, controller: str) -> bool:
        """Returns whether a new record of `aspect` invalidates any applied event from `controller`."""
        is_invalid = self._has_invalid_signer if aspect == KEY_RETIREMENT else self._is_invalidated
        return any(
            is_invalid(stream, stream_state)
            for stream, stream_state in self._streams.items()
            if stream.origin.controller == controller and stream_state.applied
        )

    def _is_invalidated(self, stream: StreamId, stream_state: StreamState) -> bool:
        """Returns whether a revocation or a discard decision invalidates applied events in the stream."""
        limit = self.limit(stream)
        if limit is not None and (
            stream_state.applied > limit.last
            or (limit.chain_hash and not stream_state.is_consistent_with(limit.last, limit.chain_hash))
        ):
            return True
        if any(
            decision.discards
            and decision.first <= stream_state.applied
            and not stream_state.has_skipped(decision.first)
            # Only the last event's hash is in memory. Checking an earlier event requires a replay.
            and stream_state.get_chain_hash(decision.last, decision.chain_hash) in (None, decision.chain_hash)
            for decision in self.restrictions.decisions(stream)
        ):
            return True
        return self._has_invalid_signer(stream, stream_state)

    def _has_invalid_signer(self, stream: StreamId, stream_state: StreamState) -> bool:
        return stream.origin.controller != self._controller and any(
            self._keys.check_entitlement(stream, stream.domain, last_sequence, key_id, self._authority)
            for key_id, last_sequence in stream_state.iter_applied_key_ends()
        )
