"""Serializes the state, except for the subject table, into incremental checkpoints made of named parts.

`federation.storage.checkpoint_restore` rebuilds a state from these parts. Data that grows with the log (stream indexes,
cached requests and audit entries) is split into fixed-size parts, so a checkpoint rewrites only the last part and adds
new ones.

Invariant: restoring the parts and subjects and then applying the later commits produces the same state as replaying the
whole log.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from federation.events.aspects import BATCH_DECISION, KEY_RETIREMENT, STREAM_REVOKED
from federation.events.codec import Write, dot_to_message, stream_to_message
from federation.events.identifiers import Key, Lane, StreamId
from federation.events.merge import Siblings
from federation.rules.packed_columns import Columns, pack_columns
from federation.rules.restrictions import KnownInvalidations
from federation.rules.stream_index import StreamIndex
from federation.rules.streams import StreamState
from federation.state.applied import AppliedCommit, AuditItem
from federation.state.backlog_holds import holds_to_message
from federation.state.confirmations import Confirmations
from federation.state.conflicts import UnrecordedConflict
from federation.state.digests import Section
from federation.state.requests import IdempotencyCache
from federation.state.state import FederationState
from federation.storage.stored_writes import pack_writes
from souverix.internal.v1 import event_pb2, snapshot_pb2
from souverix.v1 import signing_key_pb2

#: Entries per part. Each checkpoint rewrites the last part, which averages about 10 KB.
BOUNDS_PER_PART = 512
OFFSETS_PER_PART = 4_096
REQUESTS_PER_PART = 256
AUDITS_PER_PART = 64

#: Name prefix of the parts that contain closed stream index pages. They are read on demand, not during a restore.
INDEX_PAGE_PREFIX = "page/"

#: Reads the part with the given name from the store, and decodes it with `unpack_columns`.
PageLoader = Callable[[str], Columns]


class CheckpointDelta(NamedTuple):
    """The changes since the previous checkpoint."""

    #: Encoded parts, by name.
    put: dict[str, bytes]
    #: Functions that encode the remaining parts, by name. They work on copies, so they can run on any thread.
    encode: dict[str, Callable[[], bytes]]
    #: Names of parts that no longer exist.
    dropped: list[str]


class CheckpointRecorder:
    """Tracks changes to the state, and produces incremental checkpoints."""

    def __init__(self, state: FederationState) -> None:
        self._state = state
        self._stream_numbers: dict[StreamId, int] = {}
        self._dirty_streams: set[StreamId] = set(state.streams)
        self._stored_page_counts: dict[StreamId, int] = {}
        self._streams_to_evict: set[StreamId] = set()
        self._winners_versions: dict[Section, int] = {}
        self._waiting: dict[StreamId, set[int]] = {}
        self._blocked: frozenset[StreamId] = frozenset()
        self._authority_changed = True
        self._evidence_changed = bool(state.evidence)
        self._timestamp_caps = b""
        self._stored_offset_count = 0
        self._stored_conflict_count = 0
        self._unrecorded_conflicts: dict[str, tuple[int, int]] = {}
        self._open_conflicts: dict[Key, str] = {}
        self._confirmations_version = 0
        self._lost_changes: set[tuple[str, str]] = set()
        self._dropped_events_version = 0
        self._voided_events_version = 0
        self._orphaned_writes_version = 0
        self._orphaned_writes: dict[Key, Siblings] = {}
        self._has_preempted_writes = False
        self._stored_request_count = 0
        self._requests_dropped = 0
        self._stored_audit_count = 0
        self._audits_dropped = 0

    def record_commit(self, applied: AppliedCommit) -> None:
        """Marks the data that an applied commit changed as dirty."""
        self._dirty_streams |= applied.streams
        self._dirty_streams |= self._blocked
        self._blocked = frozenset(self._state.blocked)
        self._authority_changed |= applied.authority_changed
        if applied.quarantined:
            self._evidence_changed = True
            self._dirty_streams.update(stream for stream, _ in applied.quarantined)

    def mark_stored(self, stream_numbers: dict[StreamId, int]) -> None:
        """Marks a restored state as checkpointed. `stream_numbers` gives each stream's number in the checkpoint."""
        state = self._state
        self._stream_numbers = stream_numbers
        self._dirty_streams.clear()
        self._stored_page_counts = {
            stream: stream_state.index.closed_page_count for stream, stream_state in state.streams.items()
        }
        self._waiting = {
            stream: {batch.signature.sequence for batch in stream_state.waiting}
            for stream, stream_state in state.streams.items()
            if stream_state.waiting
        }
        self._blocked = frozenset(state.blocked)
        self._has_preempted_writes = bool(state.preempted_writes)
        self._authority_changed = self._evidence_changed = False
        self._timestamp_caps = _encode_timestamp_caps(state)
        self._stored_offset_count = len(state.control_offsets)
        self._stored_conflict_count = state.conflicts.records_seen
        self._unrecorded_conflicts = {
            conflict_id: _get_value_counts(conflict) for conflict_id, conflict in state.conflicts.unrecorded.items()
        }
        self._open_conflicts = dict(state.conflicts.open_keys)
        self._confirmations_version = state.confirmations.change_count
        self._lost_changes = set(state.lost_changes)
        self._voided_events_version = state.voided.events.change_count
        self._dropped_events_version = state.dropped.change_count
        self._orphaned_writes_version = state.orphaned_writes.change_count
        self._orphaned_writes = dict(state.orphaned_writes)
        self._stored_request_count = state.requests.total_count
        self._requests_dropped = state.requests.evicted_count // REQUESTS_PER_PART
        self._stored_audit_count = state.audits_seen
        self._audits_dropped = (state.audits_seen - len(state.audits)) // AUDITS_PER_PART

    def collect_changes(self) -> CheckpointDelta:
        """Returns the parts that have changed since the previous call."""
        state = self._state
        delta = CheckpointDelta({}, {}, [])
        position = snapshot_pb2.Position(next_offset=state.next_offset, clock=state.clock)
        if state.backlog_holds:
            position.backlog_holds.CopyFrom(holds_to_message(state.backlog_holds))
        delta.put["position"] = position.SerializeToString()
        for stream in self._dirty_streams:
            stream_state = state.streams.get(stream)
            if stream_state is not None:
                self._put_stream(delta, stream, stream_state)
                if stream.lane is not Lane.AUDIT:
                    self._put_sums(delta, Section(stream.domain, stream.lane))
        self._dirty_streams.clear()
        if self._authority_changed or self._has_preempted_writes != bool(state.preempted_writes):
            self._has_preempted_writes = bool(state.preempted_writes)
            # A new decision may have discarded a rejected batch.
            self._evidence_changed = self._evidence_changed or bool(state.evidence)
            delta.put["authority"] = _encode_authorities(state)
        if self._evidence_changed:
            delta.put["evidence"] = _encode_evidence(state)
        self._authority_changed = self._evidence_changed = False
        timestamp_caps = _encode_timestamp_caps(state)
        if timestamp_caps != self._timestamp_caps:
            self._timestamp_caps = delta.put["timestamp_caps"] = timestamp_caps
        self._put_control_offsets(delta)
        self._put_conflicts(delta)
        if state.confirmations.change_count != self._confirmations_version:
            self._confirmations_version = state.confirmations.change_count
            delta.put["confirmations"] = _encode_confirmations(state.confirmations)
        if state.lost_changes != self._lost_changes:
            self._lost_changes = set(state.lost_changes)
            subjects = [
                snapshot_pb2.DeletedSubject(domain=domain, subject=subject)
                for domain, subject in sorted(self._lost_changes)
            ]
            delta.put["lost"] = snapshot_pb2.LostChanges(subjects=subjects).SerializeToString()
        if state.dropped.change_count != self._dropped_events_version:
            self._dropped_events_version = state.dropped.change_count
            delta.put["dropped"] = state.dropped.serialize()
        if state.voided.events.change_count != self._voided_events_version:
            self._voided_events_version = state.voided.events.change_count
            delta.put["voided"] = state.voided.serialize()
        self._put_orphaned_writes(delta)
        self._put_requests(delta)
        self._put_audits(delta)
        return delta

    def evict_index_pages(self, load_page: PageLoader) -> None:
        """Drops the collected stream index pages from memory. Call this only when all collected changes are stored."""
        for stream in self._streams_to_evict:
            self._state.streams[stream].index.evict(
                self._stored_page_counts[stream], bind_page_loader(load_page, self._stream_numbers[stream])
            )
        self._streams_to_evict.clear()

    def _put_stream(self, delta: CheckpointDelta, stream: StreamId, stream_state: StreamState) -> None:
        stream_number = self._stream_numbers.setdefault(stream, len(self._stream_numbers))
        delta.put[f"stream/{stream_number:08}"] = snapshot_pb2.StoredPosition(
            stream=stream_to_message(stream),
            received=stream_state.received,
            chain_hash=stream_state.chain_hash,
            applied=stream_state.applied,
            partial_batch_timestamp=stream_state.partial_batch_timestamp,
            index_page_count=stream_state.index.closed_page_count,
            waiting_reason=stream_state.waiting_reason,
            quarantine_reason=stream_state.quarantine_reason,
            has_chain_gap=stream_state.has_chain_gap,
            blocked=stream in self._state.blocked,
            keys=[
                snapshot_pb2.KeyUse(first_sequence=first_sequence, key_id=key_id)
                for first_sequence, key_id in stream_state.keys
            ],
            skipped=[
                snapshot_pb2.SkippedEvents(first_sequence=first, last_sequence=last)
                for first, last in stream_state.skipped
            ],
        ).SerializeToString()
        self._put_waiting(delta, stream, stream_state, stream_number)
        self._put_index(delta, stream, stream_state.index, stream_number)

    def _put_sums(self, delta: CheckpointDelta, section: Section) -> None:
        sums, name = self._state.digests.sections[section], f"{int(section.lane)}/{section.domain}"
        delta.put[f"sums/{name}"] = snapshot_pb2.StoredSums(
            values={str(aspect): total for aspect, total in sums.values.items()}, ranking_records=sums.ranking_records
        ).SerializeToString(deterministic=True)
        if sums.winners_version != self._winners_versions.get(section, 0):
            self._winners_versions[section] = sums.winners_version
            delta.encode[f"concurrent/{name}"] = partial(_encode_keys, list(sums.winners))

    def _put_index(self, delta: CheckpointDelta, stream: StreamId, index: StreamIndex, stream_number: int) -> None:
        delta.encode[f"index/{stream_number:08}"] = partial(pack_columns, index.copy_tail())
        stored_count, page_count = self._stored_page_counts.get(stream, 0), index.closed_page_count
        if stored_count == page_count:
            return
        for page in range(stored_count, page_count):
            delta.put[_format_page_name(stream_number, page)] = index.get_packed_page(page)
        for first in _part_starts(stored_count, page_count, BOUNDS_PER_PART):
            bounds = index.copy_bounds(first, first + BOUNDS_PER_PART)
            delta.encode[f"bounds/{stream_number:08}/{first:012}"] = partial(pack_columns, bounds)
        self._stored_page_counts[stream] = page_count
        self._streams_to_evict.add(stream)

    def _put_waiting(
        self, delta: CheckpointDelta, stream: StreamId, stream_state: StreamState, stream_number: int
    ) -> None:
        """Updates the checkpoint's copy of the stream's received but unapplied batches."""
        stored_sequences = self._waiting.pop(stream, set())
        if not stream_state.waiting and not stored_sequences:
            return
        waiting_batches = {batch.signature.sequence: batch for batch in stream_state.waiting}
        for sequence, batch in waiting_batches.items():
            if sequence not in stored_sequences:
                delta.put[f"waiting/{stream_number:08}/{sequence:012}"] = snapshot_pb2.WaitingBatch(
                    stream=stream_to_message(stream),
                    signature=batch.signature,
                    events=batch.events,
                    verified=batch.verified,
                    follows=batch.previous_hash,
                ).SerializeToString()
        delta.dropped.extend(
            f"waiting/{stream_number:08}/{stale_sequence:012}"
            for stale_sequence in stored_sequences - waiting_batches.keys()
        )
        if waiting_batches:
            self._waiting[stream] = set(waiting_batches)

    def _put_orphaned_writes(self, delta: CheckpointDelta) -> None:
        """Stores each orphaned write in its own part, because a thief chooses their number and size."""
        orphans, stored = self._state.orphaned_writes, self._orphaned_writes
        if orphans.change_count == self._orphaned_writes_version:
            return
        for key in orphans.keys() | stored.keys():
            if orphans.get(key) is stored.get(key):
                continue
            new, old = set(orphans.get(key, ())), set(stored.get(key, ()))
            for write in new - old:
                delta.put[_get_orphan_part_name(key, write)] = snapshot_pb2.OrphanedWrite(
                    domain=key.domain, write=pack_writes([write])
                ).SerializeToString()
            delta.dropped.extend(_get_orphan_part_name(key, write) for write in old - new)
        self._orphaned_writes, self._orphaned_writes_version = dict(orphans), orphans.change_count

    def _put_control_offsets(self, delta: CheckpointDelta) -> None:
        offsets = self._state.control_offsets
        for first_index in _part_starts(self._stored_offset_count, len(offsets), OFFSETS_PER_PART):
            delta.put[f"control/{first_index:012}"] = snapshot_pb2.ControlOffsetsPart(
                first=first_index, offsets=offsets[first_index : first_index + OFFSETS_PER_PART]
            ).SerializeToString()
        self._stored_offset_count = len(offsets)

    def _put_conflicts(self, delta: CheckpointDelta) -> None:
        conflicts = self._state.conflicts
        new_record_count = conflicts.records_seen - self._stored_conflict_count
        for conflict_id in islice(reversed(conflicts.recorded), new_record_count):
            key, write = conflicts.recorded[conflict_id]
            delta.put[f"recorded/{conflict_id}"] = snapshot_pb2.RecordedConflict(
                key=_get_conflict_key(conflict_id, key), record=pack_writes([write])
            ).SerializeToString()
        self._stored_conflict_count = conflicts.records_seen
        value_counts = {
            conflict_id: _get_value_counts(conflict) for conflict_id, conflict in conflicts.unrecorded.items()
        }
        if value_counts != self._unrecorded_conflicts:
            for conflict_id, counts in value_counts.items():
                if self._unrecorded_conflicts.get(conflict_id) != counts:
                    delta.put[f"due/{conflict_id}"] = _encode_unrecorded_conflict(conflicts.unrecorded[conflict_id])
            delta.dropped.extend(
                f"due/{entry_id}" for entry_id in self._unrecorded_conflicts.keys() - value_counts.keys()
            )
            self._unrecorded_conflicts = value_counts
        if conflicts.open_keys != self._open_conflicts:
            self._open_conflicts = dict(conflicts.open_keys)
            keys = [_get_conflict_key(entry_id, key) for key, entry_id in self._open_conflicts.items()]
            delta.put["open"] = snapshot_pb2.OpenConflicts(keys=keys).SerializeToString()

    def _put_requests(self, delta: CheckpointDelta) -> None:
        requests = self._state.requests
        if requests.total_count == self._stored_request_count:
            return
        start_index = max(self._stored_request_count // REQUESTS_PER_PART * REQUESTS_PER_PART, requests.evicted_count)
        entries = requests.newest_entries(requests.total_count - start_index)
        for first_index, end_index in _part_ranges(start_index, requests.total_count, REQUESTS_PER_PART):
            batch = entries[first_index - start_index : end_index - start_index]
            name = f"requests/{first_index // REQUESTS_PER_PART:012}"
            delta.encode[name] = partial(_encode_requests_part, requests, first_index, batch)
        self._stored_request_count = requests.total_count
        evicted_parts = requests.evicted_count // REQUESTS_PER_PART
        delta.dropped.extend(
            f"requests/{part_index:012}" for part_index in range(self._requests_dropped, evicted_parts)
        )
        self._requests_dropped = evicted_parts

    def _put_audits(self, delta: CheckpointDelta) -> None:
        total_count, audits = self._state.audits_seen, self._state.audits
        if total_count == self._stored_audit_count:
            return
        evicted_count = total_count - len(audits)
        start_index = max(self._stored_audit_count // AUDITS_PER_PART * AUDITS_PER_PART, evicted_count)
        entries = [*islice(reversed(audits), total_count - start_index)][::-1]
        for first_index, end_index in _part_ranges(start_index, total_count, AUDITS_PER_PART):
            batch = entries[first_index - start_index : end_index - start_index]
            name = f"audit/{first_index // AUDITS_PER_PART:012}"
            delta.encode[name] = partial(_encode_audit_part, first_index, batch)
        self._stored_audit_count = total_count
        evicted_parts = evicted_count // AUDITS_PER_PART
        delta.dropped.extend(f"audit/{part_index:012}" for part_index in range(self._audits_dropped, evicted_parts))
        self._audits_dropped = evicted_parts


def bind_page_loader(load_page: PageLoader, stream_number: int) -> Callable[[int], Columns]:
    """Returns a function that loads one stream's index pages by page number."""
    return lambda page: load_page(_format_page_name(stream_number, page))


def _format_page_name(stream_number: int, page: int) -> str:
    return f"{INDEX_PAGE_PREFIX}{stream_number:08}/{page:012}"


def _part_starts(written_count: int, end_index: int, part_size: int) -> range:
    """Returns the start indexes of the parts that contain the entries from `written_count` to `end_index`."""
    return (
        range(written_count // part_size * part_size, end_index, part_size) if end_index > written_count else range(0)
    )


def _part_ranges(start_index: int, end_index: int, part_size: int) -> Iterator[tuple[int, int]]:
    """Splits the range from `start_index` to `end_index` at multiples of `part_size`."""
    while start_index < end_index:
        part_end = min(end_index, (start_index // part_size + 1) * part_size)
        yield start_index, part_end
        start_index = part_end


def _intern_stream(stream_numbers: dict[StreamId, int], streams: Any, stream: StreamId) -> int:
    number = stream_numbers.get(stream)
    if number is None:
        number = stream_numbers[stream] = len(stream_numbers)
        streams.append(stream_to_message(stream))
    return number


def _encode_requests_part(
    requests: IdempotencyCache, first_index: int, entries: Sequence[tuple[bytes, bytes]]
) -> bytes:
    part = snapshot_pb2.RequestsPart(first=first_index)
    stream_numbers: dict[StreamId, int] = {}
    for digest, packed in entries:
        outcome = requests.unpack(packed)
        part.requests.add(
            digest=digest,
            subject=outcome.subject,
            aspect=outcome.aspect,
            stream=_intern_stream(stream_numbers, part.streams, outcome.stream),
            sequence=outcome.sequence,
            offset=outcome.offset,
            request_digest=outcome.request_digest,
        )
    return part.SerializeToString()


def _encode_audit_part(first_index: int, entries: Sequence[AuditItem]) -> bytes:
    part = snapshot_pb2.AuditPart(first=first_index)
    stream_numbers: dict[StreamId, int] = {}
    for stream, sequence, encoded_event in entries:
        number = _intern_stream(stream_numbers, part.streams, stream)
        part.entries.add(origin=number, sequence=sequence, event=encoded_event)
    return part.SerializeToString()


def _get_orphan_part_name(key: Key, write: Write) -> str:
    return "/".join(("orphan", key.domain, *write.origin, key.aspect.lane.name, str(write.sequence)))


def _encode_authorities(state: FederationState) -> bytes:
    return snapshot_pb2.Authorities(
        records=[*state.authority.records.values(), *state.authority.retired.values()],
        retirements=sorted(state.authority.retirements),
        tenure_start=state.term_start_timestamps,
        highest_terms=state.authority.highest_terms,
        grants=state.keys.grants(),
        bounds=_invalidations_to_message(state.validity.discovered),
        foreknown=_invalidations_to_message(state.validity.preloaded),
        # The reappend queue is not checkpointed, and can be recovered only by replaying the log.
        outdated=state.validity.needs_rebuild or bool(state.reappend_queue or state.preempted_writes),
        root_chain=signing_key_pb2.RootChain(rotations=state.keys.roots.rotations),
        genesis_hash=state.keys.roots.genesis_hash,
    ).SerializeToString()


def _invalidations_to_message(invalidations: KnownInvalidations) -> snapshot_pb2.Bounds:
    return snapshot_pb2.Bounds(
        revocations=invalidations.bodies(STREAM_REVOKED),
        decisions=invalidations.bodies(BATCH_DECISION),
        key_retirements=invalidations.bodies(KEY_RETIREMENT),
        contradicted=[stream_to_message(stream) for stream in sorted(invalidations.contradicted)],
        truncations=[
            snapshot_pb2.LoggedTruncation(
                offset=truncation.offset,
                truncation=event_pb2.Truncation(
                    stream=stream_to_message(truncation.stream),
                    last_sequence=truncation.last_sequence,
                    dropped_sequence=truncation.dropped_sequence,
                    dropped_hash=truncation.dropped_hash,
                    adopted_offset=truncation.adopted_offset,
                    last_signature=event_pb2.BatchSignature.FromString(truncation.last_signature),
                ),
                incarnation=truncation.incarnation,
                peer=truncation.peer,
            )
            for truncation in sorted(invalidations.truncations, key=lambda entry: (entry.offset, entry.stream))
        ],
    )


def _encode_evidence(state: FederationState) -> bytes:
    return snapshot_pb2.AllEvidence(
        streams=[
            snapshot_pb2.Evidence(stream=stream_to_message(stream), batches=batches.values())
            for stream, batches in state.evidence.items()
        ]
    ).SerializeToString()


def _encode_confirmations(confirmations: Confirmations) -> bytes:
    return snapshot_pb2.Confirmations(
        streams=[
            snapshot_pb2.ConfirmedStream(
                stream=stream_to_message(stream),
                reached=confirmations.confirmed_sequences.get(stream, 0),
                waiting=[
                    snapshot_pb2.UnconfirmedWrite(subject=key.subject, aspect=key.aspect, sequence=sequence)
                    for key, sequence in confirmations.unconfirmed.get(stream, {}).items()
                ],
            )
            for stream in sorted(confirmations.confirmed_sequences.keys() | confirmations.unconfirmed.keys())
        ]
    ).SerializeToString()


def _encode_timestamp_caps(state: FederationState) -> bytes:
    ranges, uncapped = state.timestamp_caps.ranges, state.timestamp_caps.uncapped
    stored = snapshot_pb2.AllTimestampCaps()
    for stream in dict.fromkeys([*ranges, *uncapped]):
        part = stored.streams.add(stream=stream_to_message(stream))
        part.uncapped.extend(uncapped.get(stream, ()))
        for first, last, timestamp in ranges.get(stream, ()):
            part.ranges.add(first_sequence=first, last_sequence=last, received_hlc=timestamp)
    return stored.SerializeToString()


def _get_conflict_key(conflict_id: str, key: Key) -> snapshot_pb2.ConflictKey:
    return snapshot_pb2.ConflictKey(conflict_id=conflict_id, domain=key.domain, subject=key.subject, aspect=key.aspect)


def _encode_keys(keys: Sequence[Key]) -> bytes:
    messages = (_get_conflict_key("", key) for key in keys)
    return snapshot_pb2.ConcurrentKeys(keys=messages).SerializeToString()


def _get_value_counts(conflict: UnrecordedConflict) -> tuple[int, int]:
    """Returns a conflict's numbers of received and unavailable values, which are used to detect changes."""
    return len(conflict.siblings), len(conflict.unavailable)


def _encode_unrecorded_conflict(conflict: UnrecordedConflict) -> bytes:
    return snapshot_pb2.DueConflict(
        key=_get_conflict_key(conflict.conflict_id, conflict.key),
        dots=[dot_to_message(dot) for dot in conflict.dots],
        siblings=pack_writes(conflict.siblings.values()),
        gone=[dot_to_message(dot) for dot in sorted(conflict.unavailable)],
        merged=conflict.is_merge,
    ).SerializeToString()
