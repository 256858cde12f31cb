"""Builds a commit from local writes and from batches received from peers.

A proposal stages changes in an overlay on the committed state, so reads see its earlier writes. The state itself
changes only in `FederationState.apply`, after the commit is in the log.

The driver opens a proposal and runs each queued request against it. It takes a savepoint (`mark`) before each request,
and reverts to it if the request is rejected. It then builds the commit, appends it to the log and applies it. If the
append fails, the proposal is discarded.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError

from federation.errors import InvalidWrite
from federation.events.aliases import find_alias, protect, supersedes
from federation.events.aspects import AUDIT, AUTHORITY, DECLARED, EXISTENCE, GENESIS
from federation.events.causality import CausalContext
from federation.events.chain import EPOCH_NONCE_BYTES, Signer, build_signed_batches
from federation.events.clock import HybridClock
from federation.events.codec import (
    Term,
    Write,
    as_write,
    encode_event,
    stream_from_message,
    with_audit_timestamp,
    with_context,
)
from federation.events.identifiers import Aspect, Dot, Identity, Key, Lane, StreamId, as_key
from federation.events.merge import Siblings, context_after, merge
from federation.fields.documents import STAMPED_ASPECTS, Path
from federation.fields.restamp import stamp_write
from federation.fields.values import conflicting_writes, find_merged_writes, is_concurrent, read_value
from federation.rules.key_proofs import sign_endorsement
from federation.rules.streams import ReceivedBatch, get_own_stream
from federation.state.backlog_holds import BacklogHolds, holds_to_message
from federation.state.deletions import deletion_context
from federation.state.recovery import RecoveryStatus
from federation.state.state import FederationState
from federation.state.timestamp_caps import build_cap, can_cap_stream, cap_key
from federation.writes.ancestor_keys import AncestorKeys
from federation.writes.batch_verification import BatchVerification
from federation.writes.domains import ConflictStrategyCache
from federation.writes.receive import ReceiveResult, StreamHead, check_received_batch
from federation.writes.signing_blocked import blocked_reason, signing_blocked_error
from souverix.internal.v1 import event_pb2, records_pb2

#: Maximum event size. An event, with its enclosing batch and commit, must fit in one etcd request.
MAX_EVENT_BYTES = 256 * 1024

#: Size at which a proposal stops accepting requests. The commit then stays below the log's 1 MiB limit, even if the
#: last request adds a batch of the maximum size.
FULL_BYTES = 448 * 1024

#: Number of received batches at which a proposal stops accepting requests. A commit is applied in one step, and even a
#: small batch has a fixed cost.
FULL_BATCHES = 256

#: Aspects that close a proposal to further requests, because later decisions depend on their being applied.
CLOSING_ASPECTS = frozenset(aspect for aspect in DECLARED if aspect.options.core.closes_commit)

#: Upper bounds on encoding overhead: tags and lengths per event, and stream ID, sequence numbers and signature per
#: batch.
EVENT_OVERHEAD_BYTES = 8
BATCH_OVERHEAD_BYTES = 384

#: Size of `Event.audit_hlc`, which is added when the commit is built.
AUDIT_TIMESTAMP_BYTES = 9

#: Approximate size above which a causal context must have been padded. A genuine one has a few entries.
MAX_CONTEXT_BYTES = 16 * 1024
DOT_OVERHEAD_BYTES = 20


class BuiltCommit(NamedTuple):
    """A finished commit: its serialized bytes, its message, and its decoded batches for `FederationState.apply`."""

    data: bytes
    commit: event_pb2.Commit
    prepared: dict[tuple[StreamId, int], ReceivedBatch]


class Savepoint(NamedTuple):
    """A point in a proposal to which `Proposal.revert` can roll back."""

    drafts: int
    received: int
    rejected: int
    size: int
    closed: bool
    repair: bytes = b""
    holds: BacklogHolds | None = None


class _Draft(NamedTuple):
    stream: StreamId
    write: Write
    key: Key
    #: The key's overlay values before this write, or None if the key was not in the overlay.
    before: Siblings | None
    #: True for the first write of a request that has an ID. That write is used to detect retries.
    is_first: bool
    #: The savepoint of the request whose audit entry, if any, covers this write. None for reports, which are not
    #: audited, and for reappended events, which already refer to their entry.
    request: Savepoint | None = None


class _StagedBatch(NamedTuple):
    stream: StreamId
    batch: event_pb2.EventBatch
    #: The stream's position in this proposal before the batch, or None for the stream's first batch.
    before: StreamHead | None


class Proposal:
    """Stages one commit on top of `state`.

    `wall_ms` is the local time, and `parent_ms` is the parent's time if it is connected. Timestamps use the earlier of
    the two, so that the parent does not have to cap every commit from a controller whose clock is ahead.

    `may_stamp` returns whether all recipients of a domain's events merge by field (see `federation.fields`).
    """

    def __init__(
        self,
        state: FederationState,
        identity: Identity,
        clock: HybridClock,
        signer: Signer,
        wall_ms: int,
        parent_ms: int | None = None,
        may_stamp: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self.state = state
        self.may_stamp = may_stamp
        self.identity = identity
        self.wall_ms = wall_ms
        self._clock_ms = wall_ms if parent_ms is None else min(wall_ms, parent_ms)
        #: An upper bound on the commit's size in bytes.
        self.size = 0
        self._origin = identity.origin
        self._clock = clock
        self._signer = signer
        self._overlay: dict[Key, Siblings] = {}
        self._drafts: list[_Draft] = []
        self._next_sequences: dict[StreamId, int] = {}
        self._received_batches: list[_StagedBatch] = []
        self._rejected_batches: list[event_pb2.QuarantinedBatch] = []
        self._prepared_batches: dict[tuple[StreamId, int], ReceivedBatch] = {}
        self._heads: dict[StreamId, StreamHead] = {}
        #: What this controller must not do because of a restore, according to the committed state.
        self.recovery = RecoveryStatus(state, identity)
        self._ancestor_keys = AncestorKeys(state, self.recovery)
        self._requests: dict[tuple[str, str], bytes] = {}
        self._closed = False
        #: The savepoint at the start of the current request, if the driver has set it.
        self.request_mark: Savepoint | None = None
        #: The fork repair actions to include in the commit (see `federation.writes.repair`).
        self.repair = event_pb2.LogRepair()
        #: The backlog holds that replace those of `state`, or None.
        self._holds: BacklogHolds | None = None
        #: The reason why this controller cannot currently write, or empty if it can.
        self.signing_blocked = blocked_reason(state, identity.origin, identity.domain, signer.key_id)
        #: Terms started by authority records in this commit, which apply to the commit's later writes.
        self._terms: dict[str, Term] = {}
        self._strategies = ConflictStrategyCache(state)

    # Reading through the overlay.

    @property
    def is_empty(self) -> bool:
        """Whether the proposal has nothing to commit."""
        return not self._drafts and self.is_local

    @property
    def is_local(self) -> bool:
        """Whether the proposal has nothing but local writes, so that `list_written_keys` covers all of its effects."""
        return not (self._received_batches or self._rejected_batches or self.repair.ByteSize()) and self._holds is None

    @property
    def holds(self) -> BacklogHolds:
        """The backlog holds, including this commit's changes (see `federation.writes.backlog_holds`)."""
        return self.state.backlog_holds if self._holds is None else self._holds

    def set_holds(self, holds: BacklogHolds) -> None:
        """Replaces the backlog holds."""
        if holds != self.holds:
            self._holds = holds
            self.size += holds_to_message(holds).ByteSize() + EVENT_OVERHEAD_BYTES

    @property
    def is_full(self) -> bool:
        """Whether further requests must wait for the next commit.

        This is the case if the commit is large, or if it contains a grant or a truncation, whose effects are not
        visible until the commit is applied.
        """
        is_large = self.size >= FULL_BYTES or len(self._received_batches) >= FULL_BATCHES
        return is_large or self._closed or bool(self.repair.truncations)

    def close(self) -> None:
        """Makes further requests wait for the next commit, so that they see this commit's effects."""
        self._closed = True

    def siblings[B](self, key: Key[B]) -> Siblings[B]:
        """Returns the concurrent values of a key, including this commit's local writes."""
        siblings = self._overlay.get(key)
        return siblings if siblings is not None else self.state.siblings(key)

    def winner[B](self, key: Key[B]) -> Write[B] | None:
        """Returns the current value of a key, including this commit's local writes, or None. See `read_value`."""
        siblings = self.siblings(key)
        return read_value(key, siblings, self.state.rank) if siblings else None

    def tick(self) -> int:
        """Returns a new HLC timestamp, which is later than that of every event in the log."""
        return self._clock.tick(self._clock_ms)

    def earlier_request(self, principal: str, request_id: str) -> bytes | None:
        """Returns the digest of a staged or committed request with the same principal and ID, or None."""
        request = (principal, request_id)
        return self._requests.get(request, self.state.requests.get_digest(request))

    def list_written_keys(self) -> list[Key]:
        """Returns the keys of this commit's local writes, including those of earlier requests."""
        return list(self._overlay)

    def drafts_since(self, savepoint: Savepoint) -> list[tuple[StreamId, Write]]:
        """Returns the local writes staged since the savepoint `savepoint`, in order."""
        return [(draft.stream, draft.write) for draft in self._drafts[savepoint.drafts :]]

    def replaced_since(self, savepoint: Savepoint) -> dict[Key, Siblings]:
        """Returns the previous values of the keys written since the savepoint `savepoint`, in write order."""
        previous_values: dict[Key, Siblings] = {}
        for draft in self._drafts[savepoint.drafts :]:
            previous_values.setdefault(draft.key, draft.before or self.state.siblings(draft.key))
        return previous_values

    # Local writes.

    def write[B](
        self,
        domain: str,
        subject: str,
        aspect: Aspect[B],
        body: B,
        *,
        principal: str,
        request_id: str = "",
        request_digest: bytes = b"",
        unconfirmed: bool = False,
        report: tuple[str, int, int] | None = None,
        moved_from: event_pb2.MovedFrom | None = None,
        hlc: int | None = None,
        context: CausalContext | None = None,
        last_write_wins: bool | None = None,
        provenance: event_pb2.Provenance | None = None,
        reason: str = "",
        subtree_target_counts: Sequence[int] = (),
        decides: Collection[Path] = (),
    ) -> Write[B]:
        """Stages an event and returns it. By default it supersedes the key's values, unless the aspect is grow-only.

        Args:
            domain: The domain to write to.
            subject: The resource, such as "nodes/edge-7".
            aspect: The part of the resource to write.
            body: The new value.
            principal: The identity on whose behalf the write is made.
            request_id: The client's idempotency key, if any.
            request_digest: A digest of the request, used to detect reuse of `request_id`.
            unconfirmed: Whether the write is made autonomously, in place of the master-of-record.
            report: For a node report, the event's `report_source`, `report_sequence` and `report_paid_until_ms`.
            moved_from: The original event, if this is a copy from another domain.
            hlc: The HLC timestamp. Defaults to the current time.
            context: The causal context. Defaults to all current values of the key. An event with another context is
                not stamped, because it is not based on the current value.
            last_write_wins: Overrides the domain's conflict strategy, for an event that represents an earlier one.
            provenance: The manual changes in `body`, if the resource is managed as a file. An authority record
                keeps its previous provenance by default, because joins and transfers do not change its settings.
            reason: The principal's reason, if viewers of the resource need it.
            subtree_target_counts: For a command, as in `Event`.
            decides: The paths under which contested fields count as changed even if their values stay the same.

        Raises:
            SigningKeyNotActive: If this controller cannot currently sign events.
            InvalidWrite: If the event exceeds `MAX_EVENT_BYTES` or is nested too deeply.
        """
        if self.signing_blocked:
            raise signing_blocked_error(self.signing_blocked)
        key = as_key((domain, subject, aspect))
        stream = get_own_stream(domain, self._origin, aspect)
        siblings: Siblings = self.siblings(key) if aspect != AUDIT else ()
        sequence = self._next_sequences.get(stream) or self.state.received(stream) + 1
        causal_context = self._build_context(key, siblings, sequence, context)
        stamps, has_overruled = None, False
        if aspect in STAMPED_ASPECTS and context is None and self.may_stamp(domain):
            # A new resource inherits neither stamps nor a conflict from a deleted one with the same ID.
            edited = () if siblings and self._is_deleted(domain, subject) else siblings
            stamps, has_overruled = stamp_write(key, edited, self.state.rank, body, decides)
        resolves: CausalContext = ()
        if is_concurrent(siblings) and not has_overruled:
            resolves = self._resolved_dots(key, siblings, causal_context)
            if stamps is not None and (merged_writes := find_merged_writes(key, siblings, self.state.rank)):
                resolves, stamps.follows_merge = tuple(sorted(write.dot for write in merged_writes)), True
        term = self._terms.get(domain) or self.state.authority.get_term(domain)
        if hlc is None:
            hlc = self.tick()
        if last_write_wins is None:
            last_write_wins = self._strategies.is_last_write_wins(domain, aspect)
        if aspect == AUTHORITY and provenance is None and (previous := self.winner(key)):
            provenance = previous.event().provenance if previous.event().HasField("provenance") else None
        is_deletion = isinstance(body, records_pb2.Existence) and not body.exists
        encoded_event = encode_event(
            self._origin,
            subject,
            aspect,
            body,
            hlc=hlc,
            context=causal_context,
            term=term,
            request_id=request_id,
            principal=principal,
            unconfirmed=unconfirmed,
            resolves=resolves,
            report=report,
            moved_from=moved_from,
            request_digest=request_digest,
            deletes=deletion_context(self.siblings, self.state.received, domain, subject) if is_deletion else None,
            last_write_wins=last_write_wins,
            is_master=self.state.authority.is_master_of_record(self._origin.controller, domain),
            provenance=provenance,
            reason=reason,
            subtree_target_counts=subtree_target_counts,
            stamps=stamps,
            has_overruled=has_overruled,
        )
        if len(encoded_event) > MAX_EVENT_BYTES:
            remedy = "split it, or store large content separately and refer to it by digest"
            raise InvalidWrite(
                f"the {aspect} of {subject} is too large ({len(encoded_event)} bytes, limit {MAX_EVENT_BYTES}); "
                + ("resolve its open conflict first, whose overruled values count too" if has_overruled else remedy)
            )
        try:
            event_pb2.Event.FromString(encoded_event)
        except DecodeError as error:
            # Protobuf enforces its depth limit only when parsing, and no replica could apply or replay this event.
            raise InvalidWrite(f"the {aspect} of {subject} is nested too deeply") from error
        write = as_write(
            (
                self._origin,
                sequence,
                hlc,
                subject,
                aspect,
                causal_context,
                term,
                request_id,
                principal,
                unconfirmed,
                resolves,
                encoded_event,
                request_digest,
                has_overruled,
            )
        )
        request = self.request_mark if report is None else None
        self._add_draft(
            _Draft(stream, write, key, self._overlay.get(key), self._is_first_write_of_request(write), request)
        )
        self._overlay[key] = merge(siblings, write) if siblings else (write,)
        if stream.lane is Lane.CONTROL:
            self._track_control_write(domain, aspect, body)
        return write

    def _is_deleted(self, domain: str, subject: str) -> bool:
        existence = self.state.winner(as_key((domain, subject, EXISTENCE)))
        return existence is not None and not existence.unchecked_body().exists

    def _build_context(
        self, key: Key, siblings: Siblings, sequence: int, context: CausalContext | None
    ) -> CausalContext:
        """Returns a new write's causal context, which no forged context among `siblings` can make ineffective."""
        if key.aspect.grow_only:
            return context or ()
        known = context_after(siblings)
        orphans = self.state.orphaned_writes.get(key, ())
        if context is None:
            if not orphans and (not known or (len(known) == 1 and known[0].sequence < sequence)):
                return known
            context = known
        known += tuple(dot for orphan in orphans for dot in orphan.context)
        size = sum(len("".join(dot.origin).encode()) + DOT_OVERHEAD_BYTES for dot in context)
        if size > MAX_CONTEXT_BYTES:
            # Inheriting invented origins could make every later write to the key too large.
            aliases = {alias.origin for alias in map(find_alias, siblings) if alias}
            context = tuple(
                dot
                for dot in context
                if dot.origin in aliases
                or dot.origin == self._origin
                or self.state.received(StreamId(key.domain, dot.origin, key.aspect.lane))
            )
        return protect(context, Dot(self._origin, sequence), siblings, known, self.wall_ms)

    def _is_first_write_of_request(self, write: Write) -> bool:
        """Returns whether this is the first write of a request that has an ID."""
        request = (write.principal, write.request_id)
        return bool(write.request_id) and request not in self._requests

    def _add_draft(self, draft: _Draft) -> None:
        """Appends a draft to its stream and updates the size estimate."""
        stream, write = draft.stream, draft.write
        if draft.is_first:
            self._requests[(write.principal, write.request_id)] = write.request_digest
        self.size += len(write.raw) + EVENT_OVERHEAD_BYTES
        if draft.request is not None:
            self.size += AUDIT_TIMESTAMP_BYTES
        if stream not in self._next_sequences:
            self.size += BATCH_OVERHEAD_BYTES
        self._next_sequences[stream] = write.sequence + 1
        self._drafts.append(draft)

    def _track_control_write(self, domain: str, aspect: Aspect, body: Any) -> None:
        """Closes the proposal if the aspect requires it, and tracks any authority term that the write starts."""
        self._closed = self._closed or aspect in CLOSING_ASPECTS
        if aspect == AUTHORITY:
            self._terms[domain] = (*self.state.authority.get_term(body.parent), body.term)
        elif aspect == GENESIS:
            self._terms[domain] = (body.authority.term,)

    def endorse(self, controller: str, domain: str, public_key: bytes) -> records_pb2.KeyEndorsement:
        """Returns this controller's signature over a new key for the `controller` that serves `domain`."""
        endorsement = records_pb2.KeyEndorsement(
            controller=controller,
            domain=domain,
            public_key=public_key,
            signer=self.identity.controller,
            signer_domain=self.identity.domain,
        )
        sign_endorsement(endorsement, self._signer)
        return endorsement

    def _resolved_dots(self, key: Key, siblings: Siblings, context: CausalContext) -> CausalContext:
        """Returns the IDs of the conflicting writes that a new write resolves.

        The result is empty unless `context` covers all of the key's concurrent values.
        """
        if not all(supersedes(context, sibling) for sibling in siblings):
            return ()
        return tuple(sorted(write.dot for write in conflicting_writes(key, siblings, self.state.rank)))

    # Fork repair.

    def stream_head(self, stream: StreamId) -> StreamHead:
        """Returns a stream's position, including the batches received in this proposal."""
        head = self._heads.get(stream)
        return head or StreamHead(self.state.received(stream), self.state.chain_hash(stream))

    def reappend(
        self, stream: StreamId, dropped_write: Write, common_sequence: int, *, supersedes_reappended: bool
    ) -> None:
        """Stages a copy of a local event that was dropped by a truncation, keeping its timestamp, term and request.

        Args:
            stream: The truncated stream.
            dropped_write: The write to append again.
            common_sequence: The last sequence number that the truncation kept. Later events are removed from the causal
                context.
            supersedes_reappended: Whether the copy supersedes the reappended events that the original superseded. This
                requires all events to be reappended before anything else is written.

        Raises:
            SigningKeyNotActive: If this controller cannot currently sign events.
        """
        if self.signing_blocked:
            raise signing_blocked_error(self.signing_blocked)
        key = as_key((stream.domain, dropped_write.subject, dropped_write.aspect))
        new_stream = get_own_stream(stream.domain, self._origin, dropped_write.aspect)
        siblings = self.siblings(key) if dropped_write.aspect != AUDIT else ()
        seen_sequences = {dot.origin: dot.sequence for dot in dropped_write.context}
        if seen_sequences.get(dropped_write.origin, 0) > common_sequence:
            seen_sequences[dropped_write.origin] = common_sequence
            reappended = sorted(sibling.sequence for sibling in siblings if sibling.origin == self._origin)
            concurrent_count = self.state.reappend_queue.count_concurrent(stream, dropped_write)
            if supersedes_reappended and len(reappended) > concurrent_count:
                seen_sequences[self._origin] = reappended[-1 - concurrent_count]
        context = tuple(
            sorted(Dot(origin, last_sequence) for origin, last_sequence in seen_sequences.items() if last_sequence)
        )
        sequence = self._next_sequences.get(new_stream) or self.state.received(new_stream) + 1
        context = self._build_context(key, siblings, sequence, context)
        is_closing = is_concurrent(siblings) and not dropped_write.has_overruled
        resolves = self._resolved_dots(key, siblings, context) if is_closing else ()
        encoded_event = with_context(dropped_write.raw, self._origin, context, resolves)
        write = dropped_write._replace(
            origin=self._origin, sequence=sequence, context=context, resolves=resolves, raw=encoded_event
        )
        self._add_draft(_Draft(new_stream, write, key, self._overlay.get(key), self._is_first_write_of_request(write)))
        self._overlay[key] = merge(siblings, write) if siblings else (write,)
        self._closed = self._closed or dropped_write.aspect in CLOSING_ASPECTS

    def mark(self) -> Savepoint:
        """Returns a savepoint, so that a rejected request's changes can be reverted."""
        return Savepoint(
            len(self._drafts),
            len(self._received_batches),
            len(self._rejected_batches),
            self.size,
            self._closed,
            self.repair.SerializeToString(),
            self._holds,
        )

    def revert(self, savepoint: Savepoint) -> None:
        """Discards everything written or received since the savepoint `savepoint`."""
        for stream, write, key, previous_values, is_first, _ in reversed(self._drafts[savepoint.drafts :]):
            self._next_sequences[stream] = write.sequence
            if write.aspect in (AUTHORITY, GENESIS):
                self._terms.pop(key.domain, None)
            if is_first:
                del self._requests[(write.principal, write.request_id)]
            if previous_values is None:
                del self._overlay[key]
            else:
                self._overlay[key] = previous_values
        for stream, batch, head in reversed(self._received_batches[savepoint.received :]):
            del self._prepared_batches[(stream, batch.first_sequence)]
            if head is None:
                del self._heads[stream]
            else:
                self._heads[stream] = head
        del self._drafts[savepoint.drafts :]
        del self._received_batches[savepoint.received :]
        del self._rejected_batches[savepoint.rejected :]
        self.size = savepoint.size
        self._closed = savepoint.closed
        self._holds = savepoint.holds
        self.repair = event_pb2.LogRepair.FromString(savepoint.repair)

    # Receiving events from peers.

    def receive(
        self,
        peer: str,
        batch: event_pb2.EventBatch,
        verification: BatchVerification | None = None,
        *,
        peer_is_parent: bool = False,
    ) -> ReceiveResult:
        """Checks a batch from `peer`, stages its new events if it is accepted, and returns the outcome.

        `verification` is an earlier verification of the batch, which is reused if it still applies. `peer_is_parent`
        is true if the batch arrived on the link to the parent.

        Raises:
            InvalidWrite: If the batch is malformed or too large.
        """
        stream = stream_from_message(batch.stream)
        previous_head, head = self._heads.get(stream), self.stream_head(stream)
        result, batch, reason, writes, verified = check_received_batch(
            peer, self._origin, stream, batch, head, self.state, verification, self.wall_ms
        )
        if result is ReceiveResult.QUARANTINED:
            self.store_evidence(peer, batch, reason)
        if result is not ReceiveResult.ACCEPTED:
            return result
        received_batch = ReceivedBatch(batch.signature, writes, verified)
        if not self._ancestor_keys.admit(peer, stream, received_batch, peer_is_parent=peer_is_parent):
            return ReceiveResult.KEY_AWAITED
        self._heads[stream] = StreamHead(batch.signature.sequence, batch.signature.chain_hash)
        self._received_batches.append(_StagedBatch(stream, batch, previous_head))
        self._prepared_batches[(stream, batch.first_sequence)] = received_batch
        self.size += batch.ByteSize() + EVENT_OVERHEAD_BYTES
        self._observe_timestamps(stream, batch, writes)
        return result

    def store_evidence(self, peer: str, batch: event_pb2.EventBatch, reason: str) -> None:
        """Keeps a rejected batch for operators to inspect, within the limits on evidence."""
        evidence = event_pb2.QuarantinedBatch(batch=batch, reason=reason, peer=peer)
        if self.state.evidence.should_store(batch) and evidence not in self._rejected_batches:
            self._rejected_batches.append(evidence)
            self.size += evidence.ByteSize() + EVENT_OVERHEAD_BYTES

    def _observe_timestamps(
        self, stream: StreamId, batch: event_pb2.EventBatch, writes: Sequence[Write | None]
    ) -> None:
        """Advances the clock to a batch's timestamps, or caps them if a downstream writer dated them in the future."""
        max_timestamp = max([write.hlc for write in writes if write is not None], default=0)
        if not self._clock.is_from_future(max_timestamp, self._clock_ms):
            self._clock.observe(max_timestamp, self._clock_ms)
            return
        writer_domain = self.state.keys.find_domain(stream.origin.controller)
        can_cap = can_cap_stream(self.state.authority, self.identity.domain, writer_domain, stream)
        if not can_cap or self.signing_blocked:
            return
        future_sequences = [
            write.sequence
            for write in writes
            if write is not None and self._clock.is_from_future(write.hlc, self._clock_ms)
        ]
        record = build_cap(stream, future_sequences, batch.signature.chain_hash, self._clock.tick(self._clock_ms))
        principal = f"controller:{self.identity.controller}"
        self.write(*cap_key(stream.domain, record), record, principal=principal)

    # Building the commit.

    def _iter_audited_writes(self) -> Iterator[tuple[StreamId, Write]]:
        """Yields the staged writes, each linked to the audit entry of its request.

        If a request has several audit entries, the entry in the write's own domain is preferred.
        """
        entries: dict[Savepoint | None, dict[str, int]] = {}
        for draft in self._drafts:
            if draft.stream.lane is Lane.AUDIT and draft.request is not None:
                entries.setdefault(draft.request, {})[draft.stream.domain] = draft.write.hlc
        for draft in self._drafts:
            stream, write = draft.stream, draft.write
            if stream.lane is not Lane.AUDIT and (timestamps := entries.get(draft.request)):
                write = with_audit_timestamp(write, timestamps.get(stream.domain) or max(timestamps.values()))
            yield stream, write

    def build(
        self, commit_id: bytes, replica: str, fencing_token: int, epoch_nonce: bytes = bytes(EPOCH_NONCE_BYTES)
    ) -> BuiltCommit:
        """Signs the staged writes and builds the commit for `state.next_offset`.

        `epoch_nonce` must change whenever the log may have been rolled back (see `federation.events.chain`).
        """
        by_stream: dict[StreamId, list[Write]] = {}
        for stream, write in self._iter_audited_writes():
            by_stream.setdefault(stream, []).append(write)
        prepared_batches = dict(self._prepared_batches)
        own_batches = []
        for stream, writes in sorted(by_stream.items(), key=lambda item: item[0].lane):
            for batch, batch_writes in build_signed_batches(
                self._signer, stream, self.state.chain_hash(stream), writes, epoch_nonce
            ):
                own_batches.append(batch)
                prepared_batches[(stream, batch.first_sequence)] = ReceivedBatch(
                    batch.signature, batch_writes, verified=True
                )
        commit = event_pb2.Commit(
            commit_id=commit_id,
            offset=self.state.next_offset,
            time_ms=self.wall_ms,
            replica=replica,
            fencing_token=fencing_token,
            batches=[*(received.batch for received in self._received_batches), *own_batches],
            quarantined=self._rejected_batches,
            clock=self._clock.read(self._clock_ms),
            repair=self.repair if self.repair.ByteSize() else None,
            backlog_holds=None if self._holds is None else holds_to_message(self._holds),
        )
        return BuiltCommit(commit.SerializeToString(), commit, prepared_batches)
