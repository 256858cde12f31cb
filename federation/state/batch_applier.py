"""Applies received batches in stream order, and tracks the streams that are blocked on missing control records."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from federation.events.aspects import AUTHORITY, KEY_RETIREMENT
from federation.events.codec import Write
from federation.events.identifiers import Lane, StreamId
from federation.rules.acceptance import CONTEXT_UNKNOWN, PENDING_REASONS, check_batch, check_event, is_domain_pending
from federation.rules.authority import AuthorityTable
from federation.rules.keys import KEY_NOT_VALID, KEY_SUPERSEDED, KeyRing
from federation.rules.streams import ReceivedBatch, StreamState, find_latest_timestamp
from federation.rules.validity import FINAL_REASONS, ValidityChecker
from federation.state.applied import AppliedCommit
from federation.state.citations import CitationChecker
from federation.state.voided_events import VoidedEvents

#: Number of waiting events that are searched for their domain's authority records. Every recheck repeats the search.
MAX_LOOKAHEAD_EVENTS = 4_096


class MergeFunctions(NamedTuple):
    """The fast and slow merge functions. Both report their changes in the `AppliedCommit`."""

    #: Merges the writes that qualify for the fast path, and yields the rest (see `federation.state.fast_path`).
    plain: Callable[[StreamId, Iterable[Write], AppliedCommit], Iterator[Write]]
    #: Merges a single write of any kind.
    single: Callable[[StreamId, Write, AppliedCommit], None]


@dataclass(slots=True)
class BatchApplier:
    """Checks and applies received batches.

    The streams of the local `controller` skip most acceptance checks, because their events were validated when they
    were written. Methods that can block return the reason, or an empty string on success.
    """

    controller: str
    keys: KeyRing
    authority: AuthorityTable
    validity: ValidityChecker
    voided: VoidedEvents
    citations: CitationChecker
    #: Streams to recheck whenever control records change.
    blocked: set[StreamId] = field(default_factory=set)
    #: The streams that have a `quarantine_reason`.
    quarantined: set[StreamId] = field(default_factory=set)

    def advance(
        self, stream: StreamId, state: StreamState, applied_commit: AppliedCommit, merges: MergeFunctions
    ) -> None:
        """Applies a stream's waiting batches in order, until none remain or one is blocked.

        Args:
            stream: The stream's ID.
            state: The stream's position and waiting batches, which are updated in place.
            applied_commit: Collects the changed keys and newly quarantined streams.
            merges: The functions that merge accepted events into the state.
        """
        waiting = state.waiting
        if not waiting:
            return
        previous_reason, state.quarantine_reason = state.quarantine_reason, ""
        if previous_reason:
            self.quarantined.discard(stream)
        while waiting:
            reason = self._apply_batch(stream, state, waiting[0], applied_commit, merges)
            if reason in PENDING_REASONS and self._adopt_later_declaration(stream, state):
                applied_commit.record_authority_change(stream.domain)
                continue
            if reason == "TERM_UNKNOWN" and self._observe_later_term(stream, state):
                continue
            if stream in self.voided.streams:
                applied_count = max(0, state.applied + 1 - waiting[0].first_sequence)
                self.voided.events.record_applied(stream.domain, waiting[0].writes[:applied_count])
            state.waiting_reason = reason
            if reason:
                break
            waiting.popleft()
        else:
            self.blocked.discard(stream)
            return
        applied_count = state.applied + 1 - waiting[0].first_sequence
        if applied_count > 0 and (latest := find_latest_timestamp(waiting[0].writes[:applied_count])):
            state.partial_batch_timestamp = latest
        self.blocked.add(stream)
        if reason not in PENDING_REASONS:
            state.quarantine_reason = reason
            self.quarantined.add(stream)
            if reason != previous_reason:
                applied_commit.quarantined.append((stream, reason))
            if reason in FINAL_REASONS:
                self.voided.add_unapplied(stream, state)
                waiting.clear()
                self.blocked.discard(stream)
            elif reason == KEY_SUPERSEDED and self.authority.get_path(stream.domain) is None:
                # No operator can accept these events, and an ID collision can keep them from their writer.
                self.voided.add_unapplied(stream, state)

    def _adopt_later_declaration(self, stream: StreamId, state: StreamState) -> bool:
        """Adds the stream's domain to the tree if one of its waiting events validly declares it.

        For example, the root writes a policy in a zone, a revocation voids the zone's declaration by its region, and
        the root declares the zone again. The policy and the declaration would otherwise wait for each other.
        """
        if stream.lane is not Lane.CONTROL or self.authority.get_record(stream.domain) is not None:
            return False
        declarations = [(batch, write) for batch, write in self._list_waiting_records(stream, state) if not write.term]
        if not declarations or self._check_declaration(stream, *declarations[-1]):
            return False
        self.authority.put(declarations[-1][1].body())
        return True

    def _observe_later_term(self, stream: StreamId, state: StreamState) -> bool:
        """Raises the domain's highest known term if one of the stream's waiting events validly starts a later term.

        For example, the root grants a zone a key, a revocation voids the region's earlier transfer of the zone, and the
        root repeats the transfer. The grant and the transfer would otherwise wait for each other.
        """
        highest_term = self.authority.highest_terms.get(stream.domain, 0)
        for batch, write in self._list_waiting_records(stream, state):
            if write.body().term > highest_term and not self._check_declaration(stream, batch, write):
                self.authority.observe_term(write.body())
                return True
        return False

    def _list_waiting_records(self, stream: StreamId, state: StreamState) -> list[tuple[ReceivedBatch, Write]]:
        """Returns a stream's next authority records, except those that are revoked or may have been discarded."""
        if any(decision.discards for decision in self.validity.restrictions.decisions(stream)):
            return []
        limit = self.validity.limit(stream)
        events = ((batch, write) for batch in state.waiting for write in batch.writes if write)
        return [
            (batch, write)
            for batch, write in islice(events, MAX_LOOKAHEAD_EVENTS)
            if write.aspect == AUTHORITY and (limit is None or write.sequence <= limit.last)
        ]

    def _check_declaration(self, stream: StreamId, batch: ReceivedBatch, write: Write) -> str:
        """Checks an authority record ahead of its turn. Returns a rejection reason, or an empty string."""
        if self._declares_other_branch(stream, write):
            return "DOMAIN_UNKNOWN"
        keys, tree, signature = self.keys, self.authority, batch.signature
        reason = check_batch(stream, signature, write, keys, tree, verified=batch.verified)
        return reason or check_event(stream, write, signature, keys, tree)

    def _declares_other_branch(self, stream: StreamId, write: Write) -> bool:
        """Returns whether an event would add a sibling of this controller's domain, or of an ancestor, to the tree.

        Only a stolen parent sends one. The domain's later events never arrive, so a fork could outlast the revocation.
        """
        tree = self.authority
        if write.aspect != AUTHORITY or tree.get_record(stream.domain) is not None:
            return False
        own_path = tree.get_path(self.keys.find_domain(self.controller) or "") or ()
        return write.body().parent in own_path[:-1]

    def _check_own_record(self, stream: StreamId, batch: ReceivedBatch, write: Write, *, is_certified: bool) -> str:
        """Returns why a local authority record must wait, or an empty string.

        If a revocation has voided its key or its term, it would create a domain that no other controller has.
        """
        if self.authority.get_record(stream.domain) or not any(self.keys.grants()):
            return ""
        if is_certified:
            reason = check_event(stream, write, batch.signature, self.keys, self.authority)
        else:
            reason = self._check_declaration(stream, batch, write)
        return reason if reason in PENDING_REASONS else ""

    def _apply_batch(
        self,
        stream: StreamId,
        state: StreamState,
        batch: ReceivedBatch,
        applied_commit: AppliedCommit,
        merges: MergeFunctions,
    ) -> str:
        """Applies as many of the batch's events as possible. Returns why the rest are blocked, or an empty string."""
        is_local = stream.origin.controller == self.controller
        last_sequence = batch.signature.sequence
        base_sequence = last_sequence - len(batch.writes)
        get_term = self.authority.get_term
        is_restricted = self.validity.restrictions.affects(stream)
        while (applied_count := state.applied - base_sequence) < len(batch.writes):
            end_sequence, is_certified = last_sequence, False
            if is_restricted:
                segment = self.validity.next_segment(stream, state, batch)
                if segment.reason:
                    return segment.reason
                if segment.skipped:
                    state.skip_to(segment.last)
                    continue
                end_sequence, is_certified = segment.last, segment.is_certified
            if is_certified:
                if not is_local and is_domain_pending(stream, batch.writes[applied_count], self.authority):
                    return "DOMAIN_UNKNOWN"
                state.record_signing_key("")
            elif is_local:
                state.record_signing_key(batch.signature.key_id)
            elif reason := self._check_signer(stream, state, batch, applied_count):
                return reason
            writes = batch.writes[applied_count : end_sequence - base_sequence]
            if not is_local and (premature := next(self.citations.iter_premature(stream, writes), 0)):
                end_sequence = premature - 1
                if end_sequence == state.applied:
                    return CONTEXT_UNKNOWN
                writes = writes[: end_sequence - state.applied]
            for write in merges.plain(stream, filter(None, writes), applied_commit):
                state.applied = write.sequence - 1
                if not is_local and (stream.lane is Lane.CONTROL or write.term > get_term(stream.domain)):
                    reason = check_event(stream, write, batch.signature, self.keys, self.authority)
                    # Certified events need no grant, which may be lost or void, so neither does their retirement.
                    is_waived = is_certified and (write.aspect, reason) == (KEY_RETIREMENT, KEY_NOT_VALID)
                    if reason and not is_waived:
                        return reason
                    if self._declares_other_branch(stream, write):
                        return "DOMAIN_UNKNOWN"
                elif write.aspect == AUTHORITY and (
                    reason := self._check_own_record(stream, batch, write, is_certified=is_certified)
                ):
                    return reason
                state.applied += 1
                merges.single(stream, write, applied_commit)
            state.applied = end_sequence
        return ""

    def _check_signer(self, stream: StreamId, state: StreamState, batch: ReceivedBatch, applied_count: int) -> str:
        """Checks that the batch's key may sign its unapplied events. Returns a rejection reason, or an empty string."""
        reason = check_batch(
            stream, batch.signature, batch.writes[applied_count], self.keys, self.authority, verified=batch.verified
        )
        if not reason:
            state.record_signing_key(batch.signature.key_id)
        return reason
