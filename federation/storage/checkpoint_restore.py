"""Restores the state from a checkpoint written by `federation.storage.checkpoint`.

The subject table is not included, because the store restores it separately.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from google.protobuf.message import DecodeError

from federation.errors import CorruptStore, InvalidWrite
from federation.events.aspects import BATCH_DECISION, CONFLICT, KEY_RETIREMENT, STREAM_REVOKED
from federation.events.codec import aspect_by_name, stream_from_message
from federation.events.identifiers import Dot, Key, Lane, StreamId
from federation.rules.packed_columns import unpack_columns
from federation.rules.restrictions import KnownInvalidations
from federation.rules.stream_index import StreamIndex
from federation.rules.streams import ReceivedBatch, StreamState
from federation.rules.truncation import Truncation
from federation.state.applied import AuditItem
from federation.state.backlog_holds import holds_from_message
from federation.state.conflicts import UnrecordedConflict
from federation.state.digests import Section
from federation.state.requests import RequestOutcome
from federation.state.state import FederationState
from federation.storage.checkpoint import BOUNDS_PER_PART, PageLoader, bind_page_loader
from federation.storage.stored_writes import unpack_writes
from souverix.internal.v1 import snapshot_pb2
from souverix.v1 import authority_pb2


def restore(state: FederationState, parts: Mapping[str, bytes], load_page: PageLoader) -> dict[StreamId, int]:
    """Loads a checkpoint into a new state, and returns the stream numbers used in part names.

    `parts` may omit the stream index pages, which the state reads later through `load_page`.

    Raises:
        CorruptStore: If a part is missing or unreadable.
    """
    try:
        return _Restorer(state, parts, load_page).run()
    except (DecodeError, InvalidWrite, KeyError, ValueError, IndexError) as error:
        raise CorruptStore(f"failed to read checkpoint: {error}") from error


class _Restorer:
    def __init__(self, state: FederationState, parts: Mapping[str, bytes], load_page: PageLoader) -> None:
        self._state = state
        self._parts = parts
        self._load_page = load_page
        self._names_by_kind: dict[str, list[str]] = {}
        for name in sorted(parts):
            self._names_by_kind.setdefault(name.partition("/")[0], []).append(name)

    def run(self) -> dict[StreamId, int]:
        state = self._state
        position = snapshot_pb2.Position.FromString(self._parts["position"])
        state.next_offset, state.clock = position.next_offset, position.clock
        state.backlog_holds = holds_from_message(position.backlog_holds)
        self._restore_authorities()
        stream_numbers = self._restore_streams()
        for part in self._read_parts("control", snapshot_pb2.ControlOffsetsPart):
            state.control_offsets.extend(part.offsets)
        self._restore_digests()
        self._restore_timestamp_caps()
        self._restore_conflicts()
        self._restore_confirmations()
        for lost in self._read_parts("lost", snapshot_pb2.LostChanges):
            state.lost_changes.update((entry.domain, entry.subject) for entry in lost.subjects)
        for dropped_events in self._read_parts("dropped", snapshot_pb2.AllDroppedEvents):
            state.dropped.restore(dropped_events)
        for voided_events in self._read_parts("voided", snapshot_pb2.VoidedEvents):
            state.voided.restore(voided_events)
        self._restore_orphaned_writes()
        self._restore_requests()
        self._restore_audits()
        return stream_numbers

    def _read_parts(self, kind: str, message_type: Any) -> Iterable[Any]:
        """Parses and yields the parts of one kind, sorted by name."""
        for name in self._names_by_kind.get(kind, ()):
            yield message_type.FromString(self._parts[name])

    def _restore_authorities(self) -> None:
        state = self._state
        for part in self._read_parts("authority", snapshot_pb2.Authorities):
            for record in part.records:
                copy = authority_pb2.AuthorityRecord()
                copy.CopyFrom(record)
                state.authority.put(copy)
            for domain in part.retirements:
                state.authority.retire(domain)
            state.term_start_timestamps.update(part.tenure_start)
            state.authority.highest_terms.update(part.highest_terms)
            state.keys.roots.genesis_hash = part.genesis_hash
            for root in part.root_chain.rotations:
                state.keys.roots.add(root)
            for grant in part.grants:
                state.keys.add_grant(grant)
            state.validity.preload(_invalidations_from_message(part.foreknown))
            state.validity.restore(_invalidations_from_message(part.bounds), needs_rebuild=part.outdated)

    def _restore_streams(self) -> dict[StreamId, int]:
        state = self._state
        stream_numbers = {}
        for name in self._names_by_kind.get("stream", ()):
            part = snapshot_pb2.StoredPosition.FromString(self._parts[name])
            stream = stream_from_message(part.stream)
            stream_numbers[stream] = int(name.partition("/")[2])
            state.stream_directory.add(stream)
            state.streams[stream] = StreamState(
                part.received,
                part.chain_hash,
                part.applied,
                index=self._restore_index(stream_numbers[stream], part),
                waiting_reason=part.waiting_reason,
                quarantine_reason=part.quarantine_reason,
                keys=[(key_use.first_sequence, key_use.key_id) for key_use in part.keys],
                skipped=[(span.first_sequence, span.last_sequence) for span in part.skipped],
                partial_batch_timestamp=part.partial_batch_timestamp,
                has_chain_gap=part.has_chain_gap,
            )
            if part.blocked:
                state.blocked.add(stream)
            if part.quarantine_reason:
                state.quarantined.add(stream)
        for batch in self._read_parts("waiting", snapshot_pb2.WaitingBatch):
            self._restore_waiting_batch(batch)
        for part in self._read_parts("evidence", snapshot_pb2.AllEvidence):
            for evidence in part.streams:
                batches = {batch.chain_hash: batch for batch in evidence.batches}
                state.evidence[stream_from_message(evidence.stream)] = batches
        return stream_numbers

    def _restore_index(self, stream_number: int, position: snapshot_pb2.StoredPosition) -> StreamIndex:
        tail = unpack_columns(self._parts[f"index/{stream_number:08}"])
        bounds = (
            unpack_columns(self._parts[f"bounds/{stream_number:08}/{first:012}"])
            for first in range(0, position.index_page_count, BOUNDS_PER_PART)
        )
        index = StreamIndex.restore(tail, bounds, bind_page_loader(self._load_page, stream_number))
        last_sequence = index.last_sequence(len(index) - 1) if index else 0
        if (index.closed_page_count, last_sequence) != (position.index_page_count, position.received):
            raise CorruptStore(f"the index of stream {stream_number} in the checkpoint does not match its position")
        return index

    def _restore_waiting_batch(self, batch: snapshot_pb2.WaitingBatch) -> None:
        stream = stream_from_message(batch.stream)
        first_sequence = batch.signature.sequence - len(batch.events) + 1
        writes = [
            self._state.decoder.decode(stream, sequence, encoded_event)
            for sequence, encoded_event in enumerate(batch.events, first_sequence)
        ]
        waiting = self._state.streams[stream].waiting
        waiting.append(ReceivedBatch(batch.signature, writes, batch.verified, batch.follows, tuple(batch.events)))

    def _restore_digests(self) -> None:
        sections = self._state.digests.sections
        for name in self._names_by_kind.get("sums", ()):
            _, lane, domain = name.split("/", 2)
            stored = snapshot_pb2.StoredSums.FromString(self._parts[name])
            sums = sections[Section(domain, Lane(int(lane)))]
            sums.ranking_records = stored.ranking_records
            for aspect, total in sorted(stored.values.items()):
                sums.values[aspect_by_name(aspect)] = total
        for part in self._read_parts("concurrent", snapshot_pb2.ConcurrentKeys):
            for key in map(_key_from_message, part.keys):
                sections[Section(key.domain, key.aspect.lane)].winners[key] = 0

    def _restore_timestamp_caps(self) -> None:
        timestamp_caps = self._state.timestamp_caps
        for all_caps in self._read_parts("timestamp_caps", snapshot_pb2.AllTimestampCaps):
            for part in all_caps.streams:
                stream = stream_from_message(part.stream)
                if part.ranges:
                    timestamp_caps.ranges[stream] = [
                        (cap.first_sequence, cap.last_sequence, cap.received_hlc) for cap in part.ranges
                    ]
                if part.uncapped:
                    timestamp_caps.uncapped[stream] = list(part.uncapped)

    def _restore_conflicts(self) -> None:
        conflicts, decoder = self._state.conflicts, self._state.decoder
        for part in self._read_parts("recorded", snapshot_pb2.RecordedConflict):
            [write] = unpack_writes(part.record, decoder)
            conflicts.add_record(
                part.key.conflict_id,
                _key_from_message(part.key),
                write,
                self._decode_dots(write.body_as(CONFLICT).siblings),
            )
        for part in self._read_parts("due", snapshot_pb2.DueConflict):
            siblings = unpack_writes(part.siblings, decoder)
            conflicts.restore_unrecorded(
                UnrecordedConflict(
                    _key_from_message(part.key),
                    part.key.conflict_id,
                    self._decode_dots(part.dots),
                    {write.dot: write for write in siblings},
                    set(self._decode_dots(part.gone)),
                    part.merged,
                )
            )
        for part in self._read_parts("open", snapshot_pb2.OpenConflicts):
            for key in part.keys:
                conflicts.open_keys[_key_from_message(key)] = key.conflict_id

    def _restore_orphaned_writes(self) -> None:
        orphans = self._state.orphaned_writes
        for part in self._read_parts("orphan", snapshot_pb2.OrphanedWrite):
            [write] = unpack_writes(part.write, self._state.decoder)
            key = Key(part.domain, write.subject, write.aspect)
            orphans[key] = (*orphans.get(key, ()), write)
        for key, writes in orphans.items():
            orphans[key] = tuple(sorted(writes))

    def _restore_confirmations(self) -> None:
        confirmations = self._state.confirmations
        for all_confirmations in self._read_parts("confirmations", snapshot_pb2.Confirmations):
            for part in all_confirmations.streams:
                stream = stream_from_message(part.stream)
                if part.reached:
                    confirmations.confirmed_sequences[stream] = part.reached
                if part.waiting:
                    confirmations.unconfirmed[stream] = {
                        Key(stream.domain, write.subject, aspect_by_name(write.aspect)): write.sequence
                        for write in part.waiting
                    }

    def _restore_requests(self) -> None:
        requests = self._state.requests
        for part in self._read_parts("requests", snapshot_pb2.RequestsPart):
            if not requests.total_count:
                requests.evicted_count = part.first
            streams = [stream_from_message(stream) for stream in part.streams]
            for request in part.requests:
                stream = streams[request.stream]
                outcome = RequestOutcome(
                    request.subject, request.aspect, stream, request.sequence, request.offset, request.request_digest
                )
                requests.restore(request.digest, outcome)

    def _restore_audits(self) -> None:
        state = self._state
        for part in self._read_parts("audit", snapshot_pb2.AuditPart):
            if not state.audits:
                state.audits_seen = part.first
            streams = [stream_from_message(stream) for stream in part.streams]
            for entry in part.entries:
                state.audits.append(AuditItem(streams[entry.origin], entry.sequence, entry.event))
            state.audits_seen += len(part.entries)

    def _decode_dots(self, messages: Iterable[Any]) -> tuple[Dot, ...]:
        intern_origin = self._state.decoder.intern_origin
        return tuple(
            Dot(intern_origin(message.controller, message.incarnation), message.sequence) for message in messages
        )


def _invalidations_from_message(part: snapshot_pb2.Bounds) -> KnownInvalidations:
    invalidations = KnownInvalidations()
    for aspect, bodies in (
        (STREAM_REVOKED, part.revocations),
        (BATCH_DECISION, part.decisions),
        (KEY_RETIREMENT, part.key_retirements),
    ):
        for body in bodies:
            invalidations.add(aspect, body.SerializeToString(deterministic=True))
    invalidations.contradicted.update(stream_from_message(stream) for stream in part.contradicted)
    invalidations.truncations.update(
        Truncation(
            entry.offset,
            stream_from_message(entry.truncation.stream),
            entry.truncation.last_sequence,
            entry.truncation.dropped_sequence,
            entry.truncation.dropped_hash,
            entry.incarnation,
            entry.peer,
            entry.truncation.adopted_offset if entry.truncation.HasField("adopted_offset") else None,
            entry.truncation.last_signature.SerializeToString(),
        )
        for entry in part.truncations
    )
    return invalidations


def _key_from_message(key: snapshot_pb2.ConflictKey) -> Key:
    return Key(key.domain, key.subject, aspect_by_name(key.aspect))
