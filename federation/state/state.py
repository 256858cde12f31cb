"""The replicated state of one controller, built by replaying its event log.

Only `FederationState.apply` changes the state, one commit at a time. The same log always produces the same state.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from copy import deepcopy

from federation.errors import CorruptLog
from federation.events.aspects import (
    AUDIT,
    AUTHORITY,
    BATCH_DECISION,
    CONFIRMATION,
    CONFLICT,
    DECLARED,
    EXISTENCE,
    GENESIS,
    KEY_GRANT,
    NAME_COLLISION,
    PLACEMENT,
    RETIREMENT,
    ROOT_KEY_ROTATION,
    STREAM_REVOKED,
    TIMESTAMP_CAP,
)
from federation.events.chain import Verifier, chain_start, is_collapsed, matches_signature
from federation.events.codec import EventDecoder, Write, stream_from_message
from federation.events.features import PLACEHOLDER_ASPECTS
from federation.events.identifiers import Dot, Key, Lane, Origin, StreamId, as_key
from federation.events.incarnations import (
    FIRST_INCARNATION,
    get_generation,
    get_restore_number,
    get_waiting_incarnation,
    move_to_generation,
    without_placeholder,
)
from federation.events.merge import Precedence, Siblings, Weight, merge, write_weight
from federation.fields.values import is_concurrent, read_value
from federation.rules.acceptance import BATCH_DECISION_ASPECTS, CONTEXT_UNKNOWN, adopt_genesis, check_granting_write
from federation.rules.authority import AuthorityTable
from federation.rules.evidence import RejectedBatches
from federation.rules.keys import KeyRing
from federation.rules.restrictions import INVALIDATING_ASPECTS, KnownInvalidations, StreamLimit, decision_stream
from federation.rules.streams import ReceivedBatch, StreamState, decode_batch, find_latest_timestamp
from federation.rules.truncation import ReappendQueue, parse_truncations
from federation.rules.validity import FINAL_REASONS, ValidityChecker
from federation.state.applied import TRANSITION_ASPECTS, AppliedCommit, RecentAudits, as_audit_item
from federation.state.applied import AuditItem as AuditItem
from federation.state.backlog_holds import BacklogHolds, holds_from_message
from federation.state.batch_applier import BatchApplier, MergeFunctions
from federation.state.citations import CitationChecker
from federation.state.confirmations import Confirmations
from federation.state.conflicts import ConflictLedger
from federation.state.deletions import find_lost_values, is_deleted
from federation.state.digests import RANKING_ASPECTS, Section, StateDigests
from federation.state.dropped_events import DroppedEvents
from federation.state.fast_path import merge_fast_path
from federation.state.orphaned_writes import OrphanedWrites
from federation.state.preempted_writes import PreemptedWrites, is_cited
from federation.state.requests import IdempotencyCache
from federation.state.stream_directory import StreamDirectory
from federation.state.table import Aspects, SubjectTable
from federation.state.timestamp_caps import TimestampCaps
from federation.state.voided_events import VoidedEvents
from souverix.internal.v1 import event_pb2
from souverix.v1 import controller_pb2, signing_key_pb2

#: Aspects whose records remain effective after they are superseded. For example, the lowest timestamp cap always
#: applies, and signatures from a previously granted key stay valid.
ACCUMULATING_ASPECTS = frozenset(aspect for aspect in DECLARED if aspect.options.core.accumulates)


class FederationState:
    """The state built from the event log of `controller`.

    A new record can invalidate events that were already applied. The state must then be rebuilt from the log, with
    `known_invalidations` preloaded (see `federation.rules.validity`).

    If the root key has been rotated, `root_chain` links `root_key` to the key that signed the genesis. Raises
    `InvalidRootChain` if that chain is invalid.
    """

    def __init__(
        self,
        controller: str,
        verifier: Verifier,
        root_key: bytes,
        known_invalidations: KnownInvalidations | None = None,
        root_chain: Sequence[signing_key_pb2.RootKeyRotation] = (),
    ) -> None:
        self.controller = controller
        self.streams: dict[StreamId, StreamState] = {}
        self.stream_directory = StreamDirectory()
        self.table = SubjectTable()
        #: Returns a key's concurrent values, or an empty tuple if the key was never written.
        self.siblings = self.table.siblings
        self.digests = StateDigests()
        self.authority = AuthorityTable()
        self.keys = KeyRing(verifier, root_key, root_chain)
        self.timestamp_caps = TimestampCaps()
        self.conflicts = ConflictLedger()
        self.confirmations = Confirmations()
        #: The (domain, subject) pairs that were updated concurrently with their deletion. See
        #: `federation.state.deletions`.
        self.lost_changes: set[tuple[str, str]] = set()
        self.requests = IdempotencyCache()
        #: The domains in which each subject has been written. For commands, use `table.find_domains`.
        self.domains_of_subject = self.table.domains_of_subject
        self.audits: deque[AuditItem] = RecentAudits()
        #: Total number of audit entries applied.
        self.audits_seen = 0
        self.decoder = EventDecoder()
        self.next_offset = 0
        #: The HLC timestamp of the last commit, from which the next leader continues. Peers can advance it by at most
        #: `clock.MAX_AHEAD_MS`.
        self.clock = 0
        #: The incomplete backlogs. The tuple is replaced whenever they change.
        self.backlog_holds: BacklogHolds = ()
        #: Sorted offsets of the commits that contain control events.
        self.control_offsets = array("Q")
        self.evidence = RejectedBatches()
        #: Local events that a fork repair dropped and that must be reappended.
        self.reappend_queue = ReappendQueue()
        self.preempted_writes = PreemptedWrites()
        self.orphaned_writes = OrphanedWrites()
        self.dropped = DroppedEvents()
        self.voided = VoidedEvents(self.table, self.streams)
        #: For each domain, the timestamp of the authority record that started the master-of-record's tenure.
        self.term_start_timestamps: dict[str, int] = {}
        #: True if a newly applied control record may have unblocked a stream.
        self._needs_recheck = False
        #: Detects events that have been invalidated retroactively.
        self.validity = ValidityChecker(controller, self.keys, self.authority, self.streams)
        self.citations = CitationChecker(
            self.streams, self.stream_directory, self.authority, self.validity.restrictions, self.keys
        )
        self._applier = BatchApplier(controller, self.keys, self.authority, self.validity, self.voided, self.citations)
        #: Streams to recheck whenever control records change.
        self.blocked = self._applier.blocked
        #: The streams that have a `quarantine_reason`.
        self.quarantined = self._applier.quarantined
        if known_invalidations is not None:
            self.validity.preload(known_invalidations)

    # Queries.

    def winner[B](self, key: Key[B]) -> Write[B] | None:
        """Returns the current value of a key, or None if the key was never written. See `read_value`."""
        siblings = self.siblings(key)
        if not siblings:
            return None
        first = siblings[0]
        return first if len(siblings) == 1 and not first.has_overruled else read_value(key, siblings, self.rank)

    def rank(self, key: Key, write: Write) -> Precedence:
        """Returns the precedence of a write among the concurrent values of its key."""
        if write.aspect == EXISTENCE and write.body_as(EXISTENCE).yields:
            return Precedence((), Weight.LOSES_TO_DELETE, self.effective_hlc(key, write))
        if write.aspect == AUTHORITY:
            # Between concurrent authority records, the one that declares the later term must win, because other
            # controllers may already have seen that term.
            term = (*write.term, write.body_as(AUTHORITY).term)
            if not write.body().controller and any(sibling.body().controller for sibling in self.siblings(key)):
                # A writer that missed a join must not take the controller away from its domain.
                term = ()
        else:
            term = self.authority.rank_term(key.domain, write)
        weight = write_weight(unconfirmed=write.unconfirmed, last_write_wins=write.last_write_wins)
        return Precedence(term, weight, self.effective_hlc(key, write))

    def effective_hlc(self, key: Key, write: Write) -> int:
        """Returns the write's timestamp, limited by the timestamp caps that cover it."""
        return self.timestamp_caps.effective_hlc(key.domain, write.aspect.lane, write)

    def received(self, stream: StreamId) -> int:
        """Returns the sequence number of the stream's last received event, or 0."""
        stream_state = self.streams.get(stream)
        return stream_state.received if stream_state else 0

    def chain_hash(self, stream: StreamId) -> bytes:
        """Returns the stream's chain hash after its last received event."""
        stream_state = self.streams.get(stream)
        return stream_state.chain_hash if stream_state else chain_start(stream)

    def get_positions(self, stream: StreamId, offset: int) -> tuple[tuple[StreamId, int], ...]:
        """Returns (stream, last sequence number) pairs for the events in the commit at `offset`.

        Only non-audit streams with the same domain and origin as `stream` are included.
        """
        positions = []
        for lane in (Lane.CONTROL, Lane.STATE, Lane.TELEMETRY):
            lane_stream = StreamId(stream.domain, stream.origin, lane)
            stream_state = self.streams.get(lane_stream)
            last_sequence = stream_state.index.last_sequence_in_commit(offset) if stream_state is not None else None
            if last_sequence is not None:
                positions.append((lane_stream, last_sequence))
        return tuple(positions)

    def limit(self, stream: StreamId) -> StreamLimit | None:
        """Returns the position of the stream's last valid event, or None if the stream is unrestricted."""
        return self.validity.limit(stream)

    def get_minimum_incarnation(self) -> str:
        """Returns the lowest incarnation of this controller that has not ended.

        An incarnation ends when an upstream controller revokes its streams, or when a fork repair truncates them.
        """
        revoked = self.validity.restrictions.revoked_incarnation(self.controller)
        repaired = (without_placeholder(truncation.incarnation) for truncation in self.validity.discovered.truncations)
        return max(FIRST_INCARNATION, revoked and get_waiting_incarnation(revoked), *repaired)

    def get_own_incarnation(self, at_least: str = "") -> str:
        """Returns the lowest incarnation, from `at_least` on, under which the log allows this controller to write."""
        streams = self.stream_directory.list_written_by(self.controller)
        used = {stream.origin.incarnation for stream in streams}
        at_least = without_placeholder(at_least)
        incarnation = max(at_least, self.get_minimum_incarnation(), *used)
        # Until a stream has it, the restore number is the only evidence of a restore, and must outlast a revocation.
        if get_restore_number(at_least) > max(map(get_restore_number, (incarnation, *used))):
            incarnation = move_to_generation(at_least, get_generation(incarnation))
        return self.apply_key_grants(incarnation)

    def apply_key_grants(self, incarnation: str) -> str:
        """Moves a revoked controller's incarnation to its new key generation, once that has been granted.

        A controller that already has a generation keeps it, because a restored parent may have granted another
        generation to another host.
        """
        revoked = self.validity.restrictions.revoked_incarnation(self.controller)
        generations = self.keys.list_generations(self.controller, after=revoked)
        if revoked and generations and incarnation < generations[0]:
            return move_to_generation(incarnation, generations[-1])
        return incarnation

    def has_lost_generation(self, origin: Origin) -> bool:
        """Returns whether `origin` is this controller in a key generation that a restore has removed from the log."""
        generation = get_generation(origin.incarnation)
        return (
            generation != FIRST_INCARNATION
            and origin.controller == self.controller
            and generation not in self.keys.list_generations(self.controller)
            and all(
                get_generation(stream.origin.incarnation) != generation
                for stream in self.stream_directory.list_written_by(self.controller)
            )
        )

    def can_await_grant(self, origin: Origin) -> bool:
        """Returns whether `origin` is this controller, and sync may return a key grant that a restore has removed."""
        has_parent = bool(self.authority.list_upstream_controllers(self.controller))
        return origin.controller == self.controller and (has_parent or self.has_lost_generation(origin))

    def own_streams(self) -> dict[StreamId, StreamState]:
        """Returns the streams written by this controller, except audit streams, whose events are not merged."""
        return {
            stream: stream_state
            for stream, stream_state in self.streams.items()
            if stream.origin.controller == self.controller and stream.lane is not Lane.AUDIT
        }

    def control_offsets_within(self, first_offset: int, last_offset: int) -> frozenset[int]:
        """Returns the offsets from `first_offset` to `last_offset`, inclusive, whose commits contain control events."""
        offsets = self.control_offsets
        return frozenset(offsets[bisect_left(offsets, first_offset) : bisect_right(offsets, last_offset)])

    def iter_subjects(self, domain: str, kind: str) -> Iterator[str]:
        """Returns the names of all resources of one kind ("nodes", "policies", …) ever written in a domain."""
        if kind == "commands":
            return self.table.commands.iter_commands(domain)
        return iter(self.table.subjects.get((domain, kind), ()))

    def iter_subjects_in_all_domains(self, kind: str) -> Iterator[tuple[str, str]]:
        """Yields (domain, subject) for every subject of one kind other than commands, across all domains."""
        for domain in list(self.table.domains_of_kind.get(kind, ())):
            for subject in self.iter_subjects(domain, kind):
                yield domain, subject

    def replace_with(self, other: FederationState) -> None:
        """Replaces this state in place with another state of the same controller. Do not use `other` afterwards."""
        vars(self).update(vars(other))

    # Replaying the log.

    def apply(
        self,
        offset: int,
        commit: event_pb2.Commit,
        prepared_batches: dict[tuple[StreamId, int], ReceivedBatch] | None = None,
    ) -> AppliedCommit:
        """Applies the commit at `offset` and returns the resulting changes.

        `prepared_batches` can supply batches that are already decoded, keyed by (stream, first sequence number).

        Raises:
            CorruptLog: If commit offsets or sequence numbers are not consecutive.
        """
        if offset != self.next_offset:
            raise CorruptLog(f"event log is corrupt: expected commit {self.next_offset}, got commit {offset}")
        applied_commit = AppliedCommit(offset)
        if commit.clock < self.clock:
            self.timestamp_caps.handle_clock_regression(self.own_streams(), commit)
        self.clock = commit.clock
        voided_grant_count = len(self.voided.grants)
        truncations, truncated_late = self.validity.truncations, self.validity.truncated_late
        for batch, dropped_by in truncations.batches(commit):
            stream = stream_from_message(batch.stream)
            if stream in truncated_late:
                continue
            if dropped_by is not None:
                writes = decode_batch(self.decoder, stream, batch).writes
                if stream.origin.controller == self.controller:
                    self.reappend_queue.record_dropped(offset, dropped_by, stream, writes)
                self.dropped.add(stream.domain, writes)
                if self.limit(stream) is not None:
                    # A revoked writer does not append its dropped events again.
                    self.voided.add_grants(writes)
                self.voided.check_dropped(stream, writes, truncations.last_in_common(stream, dropped_by))
                continue
            received_batch = prepared_batches.get((stream, batch.first_sequence)) if prepared_batches else None
            if received_batch is None:
                received_batch = decode_batch(self.decoder, stream, batch)
            self._append_batch(stream, batch, received_batch, commit, applied_commit)
        for rejected_batch in commit.quarantined:
            stream = stream_from_message(rejected_batch.batch.stream)
            decisions = self.validity.restrictions.decisions(stream)
            self.evidence.add(stream, rejected_batch, offset, commit.time_ms, decisions)
            applied_commit.quarantined.append((stream, rejected_batch.reason))
            if rejected_batch.reason in FINAL_REASONS:
                writes = self._decode_if_authentic(stream, rejected_batch)
                if self.authority.get_path(stream.domain):
                    self.voided.add(stream, writes)
                else:
                    # A revoked controller could invent any number of domains, so only dependent events are reported.
                    self.voided.add_grants(writes)
        if (self.voided.grants or self.authority.retired) and (
            applied_commit.authority_changed
            or len(self.voided.grants) > voided_grant_count
            or not self.blocked.isdisjoint(applied_commit.streams)
        ):
            blocked_streams = {stream: self.streams[stream] for stream in self.blocked}
            self.voided.add_dependents(blocked_streams, self.authority)
        if commit.HasField("repair"):
            self._apply_repair(commit, applied_commit)
        if self.backlog_holds or commit.HasField("backlog_holds"):
            self._apply_backlog_holds(commit, applied_commit)
        self.table.commands.update_indexes()
        applied_commit.keys = list(dict.fromkeys(applied_commit.keys))
        self.next_offset = offset + 1
        return applied_commit

    def _apply_backlog_holds(self, commit: event_pb2.Commit, applied_commit: AppliedCommit) -> None:
        is_replaced = commit.HasField("backlog_holds")
        holds = holds_from_message(commit.backlog_holds) if is_replaced else self.backlog_holds
        holds = tuple(hold for hold in holds if not hold.is_complete(self.received))
        if holds != self.backlog_holds:
            self.backlog_holds, applied_commit.holds_changed = holds, True

    def _decode_if_authentic(self, stream: StreamId, rejected: event_pb2.QuarantinedBatch) -> Sequence[Write | None]:
        """Returns a rejected batch's events, or nothing if someone other than their writer could have made them up.

        A batch that does not continue the local stream cannot be checked against its signature, so the writer must send
        it.
        """
        batch = rejected.batch
        is_authentic = self.keys.is_signature_valid(stream, batch.signature) and (
            rejected.peer == stream.origin.controller or matches_signature(self.chain_hash(stream), batch)
        )
        return decode_batch(self.decoder, stream, batch).writes if is_authentic else ()

    def _apply_repair(self, commit: event_pb2.Commit, applied_commit: AppliedCommit) -> None:
        repair = commit.repair
        self.validity.truncations.record_adopted(commit)
        if repair.truncations:
            self.validity.truncate(parse_truncations(commit))
            self.reappend_queue.start(commit.offset)
            self.voided.finish_dropped(stream_from_message(truncation.stream) for truncation in repair.truncations)
            applied_commit.authority_changed = True
        if repair.HasField("reappended"):
            self.reappend_queue.record_progress(repair.reappended.offset, repair.reappended.events)
            applied_commit.authority_changed |= not self.reappend_queue
        if applied_commit.authority_changed:
            applied_commit.authority_domains.update(self.authority.records)

    def _append_batch(
        self,
        stream: StreamId,
        batch: event_pb2.EventBatch,
        received_batch: ReceivedBatch,
        commit: event_pb2.Commit,
        applied_commit: AppliedCommit,
    ) -> None:
        """Adds a batch of events to its stream, applies it if possible, and retries any streams that it unblocks."""
        offset = applied_commit.offset
        stream_state = self.streams.get(stream)
        if stream_state is None:
            stream_state = self.streams[stream] = StreamState(0, chain_start(stream))
            self.stream_directory.add(stream)
        if batch.first_sequence != stream_state.received + 1:
            raise CorruptLog(
                f"event log is corrupt: expected event {stream_state.received + 1} of {stream}, got event "
                f"{batch.first_sequence}"
            )
        previous_hash = stream_state.chain_hash
        stream_state.received = batch.signature.sequence
        stream_state.chain_hash = batch.signature.chain_hash
        last_write = received_batch.writes[-1]
        hlc_timestamp = max(
            find_latest_timestamp(received_batch.writes), batch.removed_hlc if last_write is None else 0
        )
        if last_write is None and batch.first_sequence > 1 and is_collapsed(batch):
            stream_state.has_chain_gap = True
        stream_state.index.add(
            stream_state.received, offset, commit.time_ms, received_batch.count_by_kind(), hlc_timestamp
        )
        if self.validity.restrictions.affects(stream):
            received_batch = received_batch.with_events(batch.events, previous_hash)
        stream_state.waiting.append(received_batch)
        if stream.origin.controller == self.controller:
            self.timestamp_caps.track_future_copies(stream, batch.signature.chain_hash, received_batch.writes, commit)
        else:
            self.timestamp_caps.track_future_events(
                stream, batch.signature.chain_hash, received_batch.writes, commit.time_ms, commit.clock
            )
        self.dropped.record_applied(stream.domain, received_batch.writes)
        if (
            stream in self.evidence
            and self.keys.is_replaced(stream, batch.signature.key_id, self.authority)
            and self.evidence.dismiss_revalidated(stream, batch.signature.sequence)
        ):
            applied_commit.record_authority_change(stream.domain)
        applied_commit.streams.add(stream)
        self.stream_directory.record_append(stream, offset)
        control_offsets = self.control_offsets
        if stream.lane is Lane.CONTROL and not (control_offsets and control_offsets[-1] == offset):
            control_offsets.append(offset)
        self._advance(stream, applied_commit)
        if stream_state.waiting and stream_state.waiting[-1] is received_batch:
            stream_state.waiting[-1] = received_batch.with_events(batch.events, previous_hash)
        for other in self.stream_directory.list_streams([stream.domain]) if self.blocked else ():
            if other.lane is stream.lane and self.streams[other].waiting_reason == CONTEXT_UNKNOWN:
                self._advance(other, applied_commit)
        while self._needs_recheck:
            self._needs_recheck = False
            for blocked_stream in sorted(self.blocked, key=lambda stream_id: (stream_id.lane, stream_id)):
                self._advance(blocked_stream, applied_commit)

    def _advance(self, stream: StreamId, applied_commit: AppliedCommit) -> None:
        """Applies a stream's waiting batches, as far as possible."""
        stream_state = self.streams[stream]
        is_new = not stream_state.applied
        merges = MergeFunctions(self._merge_fast_path, self._merge)
        self._applier.advance(stream, stream_state, applied_commit, merges)
        if is_new and stream_state.applied and stream.origin.incarnation != FIRST_INCARNATION:
            # Other streams may be waiting for lost events of the writer's previous incarnation.
            self._needs_recheck = True
            if stream.origin.controller == self.controller:
                self.preempted_writes.forget_before(stream.origin.incarnation)

    def _merge_fast_path(
        self, stream: StreamId, writes: Iterable[Write], applied_commit: AppliedCommit
    ) -> Iterator[Write]:
        return merge_fast_path(self, stream, writes, applied_commit)

    def _merge(self, stream: StreamId, write: Write, applied_commit: AppliedCommit) -> None:
        """Merges one write into the state, and updates conflict tracking and any affected control state."""
        domain, subject, aspect = stream.domain, write.subject, write.aspect
        if aspect == AUDIT:
            item = as_audit_item((stream, write.sequence, write.raw))
            self.audits.append(item)
            self.audits_seen += 1
            applied_commit.audits.append(item)
            return
        key = as_key((domain, subject, aspect))
        if aspect in RANKING_ASPECTS:
            self.digests.add_ranking_record(domain, write)
        if aspect in TRANSITION_ASPECTS:
            applied_commit.transitions.append((key, write))
        if write.unconfirmed:
            # Track superseded writes too. A controller that has not received the superseding write is still waiting for
            # the confirmation.
            self.confirmations.record_unconfirmed(stream, key, write)
        aspects = self.table.mutable_aspects(domain, subject)
        previous = aspects.get(aspect)
        if write.origin.controller == self.controller:
            self.preempted_writes.record_applied(key, write)
            self.reappend_queue.record_applied(key, write)
        if previous is None:
            aspects[aspect] = (write,)
        else:
            siblings = merge(previous, write)
            siblings = self.orphaned_writes.complete_merge(key, previous, write, siblings)
            self._find_wrongly_superseded(stream, key, (*previous, write), siblings)
            if siblings is previous:
                self._handle_superseded_write(stream, key, write, previous, applied_commit)
                return
            if siblings[-1] is not write:
                self.conflicts.record_superseded(key, write)
            aspects[aspect] = siblings
        if is_concurrent(previous or ()) or is_concurrent(aspects[aspect]):
            self.conflicts.record_concurrent(key, aspects[aspect], self.rank)
        self.digests.replace_values(key, previous or (), aspects[aspect])
        if write.resolves:
            self.conflicts.record_resolution(key, write, previous or (), self._is_applied)
        applied_commit.keys.append(key)
        if write.request_id:
            self.requests.add(stream, write, applied_commit.offset)
        if aspect.contested:
            if write.term < self.authority.get_term(domain):
                self._report_late_write(key, write, applied_commit)
            if aspect == EXISTENCE or is_deleted(aspects):
                self._update_lost_changes(key, aspects)
        if stream.lane is Lane.CONTROL:
            self._apply_control_record(stream, key, write, applied_commit)
        elif aspect == CONFLICT:
            self.conflicts.add_record_event(write)
        elif aspect == CONFIRMATION:
            applied_commit.keys += self.confirmations.record_confirmation(stream.domain, write.body())

    def _find_wrongly_superseded(self, stream: StreamId, key: Key, merged: Siblings, siblings: Siblings) -> None:
        """Queues or reports the writes that a merge has dropped, although no writer of the `siblings` had seen them."""
        if key.aspect in PLACEHOLDER_ASPECTS:
            return  # The writes can be of different event types, which do not supersede each other.
        if self.validity.truncations:
            for masked_write in self.validity.find_masked_writes(stream, merged, siblings):
                self.reappend_queue.masked_writes[key] = masked_write
            for write in merged:
                if self.validity.is_masked_permanently(key.domain, write, siblings, is_new=write is merged[-1]):
                    self.dropped.add(key.domain, (write,))
        is_replaced_locally = stream.origin.controller == self.controller and merged[-1] in siblings
        if is_replaced_locally or key.aspect in ACCUMULATING_ASPECTS:
            return
        dropped = [value for value in merged if value.origin.controller == self.controller and value not in siblings]
        if not dropped:
            return
        origin = max(value.origin for value in dropped)
        writes = tuple(value for value in dropped if value.origin == origin)
        is_genuine = is_cited(key, writes, siblings, self.streams)
        if not is_genuine and origin.incarnation == self.get_own_incarnation():
            self.preempted_writes[key] = (*self.preempted_writes.get(key, ()), *writes)

    def _handle_superseded_write(
        self, stream: StreamId, key: Key, write: Write, siblings: Siblings, applied_commit: AppliedCommit
    ) -> None:
        """Handles a write that is already superseded when it arrives.

        The value is discarded, but its request ID and any conflict that it resolved are still tracked.
        """
        self.conflicts.record_superseded(key, write)
        if write.resolves:
            self.conflicts.record_resolution(key, write, siblings, self._is_applied)
        if write.request_id:
            self.requests.add(stream, write, applied_commit.offset)
        # A superseded authority record still makes its term known, which affects the rank of other writes.
        if write.aspect in ACCUMULATING_ASPECTS or write.aspect == AUTHORITY:
            self._apply_control_record(stream, key, write, applied_commit)

    def _report_late_write(self, key: Key, write: Write, applied_commit: AppliedCommit) -> None:
        """Reports `write` if a former master-of-record made it after the successor's tenure started.

        Writes made before the transfer are legitimate, however late they arrive.
        """
        if write.unconfirmed or key.aspect == AUTHORITY:
            return
        term = self.authority.get_term(key.domain)
        is_outranked = self.authority.rank_term(key.domain, write) < term
        if is_outranked and write.hlc > self.term_start_timestamps.get(key.domain, 0):
            applied_commit.superseded.append((key, write))

    def _update_lost_changes(self, key: Key, aspects: Aspects) -> None:
        """Tracks whether the key's resource has updates that were concurrent with its deletion."""
        if find_lost_values(aspects):
            self.lost_changes.add((key.domain, key.subject))
        else:
            self.lost_changes.discard((key.domain, key.subject))

    def _is_applied(self, key: Key, dot: Dot) -> bool:
        lane = key.aspect.lane
        stream = self.streams.get(StreamId(key.domain, dot.origin, lane))
        return stream is not None and dot.sequence <= stream.applied

    def _apply_control_record(self, stream: StreamId, key: Key, write: Write, applied_commit: AppliedCommit) -> None:
        """Applies a control record's side effects on authority, signing keys and validity.

        Blocked streams are rechecked only after the current batch, because the record's own stream may be among them.
        """
        aspect = write.aspect
        if aspect == TIMESTAMP_CAP:
            capped_stream = self.timestamp_caps.put(stream.domain, write.body())
            self._recheck_winners(capped_stream, applied_commit)
            return
        if aspect == NAME_COLLISION:
            # The node ID may now resolve to a different node (see `federation.state.name_collisions`).
            placement = Key(key.domain, key.subject.partition("/")[2], PLACEMENT)
            if self.siblings(placement):
                applied_commit.keys.append(placement)
            return
        if aspect == AUTHORITY:
            self.authority.observe_term(write.body())
            self._update_authority(key, applied_commit)
        elif aspect == RETIREMENT:
            # A retired controller only loses its uplink. It still treats its own domain as active.
            own_domain = self.authority.find_domain_served_by(self.controller) or ""
            if not self.authority.is_within(own_domain, key.domain):
                self.authority.retire(key.domain)
        elif aspect == KEY_GRANT:
            self.keys.add_grant(write.body())
        elif aspect == GENESIS:
            adopt_genesis(write, stream, self.keys, self.authority)
        elif aspect == ROOT_KEY_ROTATION:
            self.keys.roots.add(write.body())
        elif aspect in INVALIDATING_ASPECTS:
            self._apply_invalidation(stream, write)
        else:
            return
        applied_commit.record_authority_change(key.domain)
        self._needs_recheck = True

    def _apply_invalidation(self, stream: StreamId, write: Write) -> None:
        """Applies a stream revocation, key retirement or operator decision, which may invalidate other events.

        An unauthorized decision is ignored, even if this controller wrote it.
        """
        aspect, body = write.aspect, write.body()
        # After a repair, this controller's decisions about a domain can precede the domain's declaration in the log.
        # They were checked when they were written, and must remain effective.
        precedes_domain = stream.origin.controller == self.controller and self.authority.get_path(stream.domain) is None
        needs_check = aspect in BATCH_DECISION_ASPECTS and not precedes_domain
        if needs_check and check_granting_write(stream, write, self.keys, self.authority):
            return
        if aspect == STREAM_REVOKED and body.deferred_by not in ("", stream.origin.controller):
            # A writer cannot make another controller sign the cut, which would outlast the writer's own revocation.
            body = deepcopy(body)
            body.deferred_by = stream.origin.controller
        self.validity.add_invalidation(aspect, body)
        if aspect == BATCH_DECISION and body.decision == controller_pb2.BATCH_DECISION_DISCARD:
            self.evidence.discard(decision_stream(body), body.chain_hash)

    def _update_authority(self, key: Key, applied_commit: AppliedCommit) -> None:
        winner = self.winner(key)
        if winner is None:
            return
        record = winner.body_as(AUTHORITY)
        previous = self.authority.get_record(record.domain)
        if previous is None or previous.since != record.since:
            self.term_start_timestamps[record.domain] = self.effective_hlc(key, winner)
        self.authority.put(record)
        for open_key in self.conflicts.open_keys:
            if self.authority.is_within(open_key.domain, record.domain):
                applied_commit.keys.append(open_key)
        # A term can also change the winner of concurrent values that do not count as a conflict.
        for domain in self.authority.list_subtree(record.domain):
            for lane in Lane:
                if sums := self.digests.sections.get(Section(domain, lane)):
                    applied_commit.keys += sorted(sums.winners)

    def _recheck_winners(self, capped_stream: StreamId, applied_commit: AppliedCommit) -> None:
        """Re-evaluates conflicts after a new timestamp cap, which can change winners, including authority records."""
        for key in self.conflicts.open_keys:
            if key.domain == capped_stream.domain and key.aspect.lane is capped_stream.lane:
                applied_commit.keys.append(key)
        authority_key = Key(capped_stream.domain, f"domains/{capped_stream.domain}", AUTHORITY)
        record = self.winner(authority_key)
        if record is not None and record.hlc == self.term_start_timestamps.get(capped_stream.domain):
            self.term_start_timestamps[capped_stream.domain] = self.effective_hlc(authority_key, record)
            applied_commit.record_authority_change(capped_stream.domain)
        if authority_key in self.conflicts.open_keys and capped_stream.lane is Lane.CONTROL:
            self._update_authority(authority_key, applied_commit)
            applied_commit.record_authority_change(capped_stream.domain)
            self._needs_recheck = True
