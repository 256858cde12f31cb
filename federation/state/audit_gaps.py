"""Finds writes that survived a restore without their audit entries.

A write and its audit entry are committed together, but they replicate in different streams, and children never receive
the audit streams of their ancestors. A restored controller can therefore recover a write and not its entry. The hash
chain does not reveal this, because the remaining audit stream is a valid prefix.

Each audited event carries the timestamp of its entry (`Event.audit_hlc`). A sequence number would not identify the
entry: a controller reuses sequence numbers after a disk rollback, and renumbers events when it repairs its log.
"""

import heapq
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from google.protobuf.message import DecodeError

from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Lane, Origin, StreamId
from federation.events.incarnations import FIRST_INCARNATION
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2
from souverix.v1 import audit_pb2

#: Maximum number of writes that a gap lists. The rest are only counted.
MAX_LISTED_WRITES = 1000

#: Maximum length of a listed subject or principal, so that a gap fits into one gRPC message.
MAX_NAME_CHARS = 256


class _AuditedWrite(NamedTuple):
    time_ms: int
    domain: str
    origin: Origin
    subject: str
    principal: str


class AuditGapFinder:
    """Matches audited writes with audit entries, which may be added in any order.

    Only past incarnations of the controllers in the subtree of `domain` are checked, because the audit entries of a
    current incarnation may still be in transit. `origins` determines each controller's current incarnation.
    """

    def __init__(self, state: FederationState, domain: str, origins: Iterable[Origin]) -> None:
        self._state = state
        tree = state.authority
        self._current_incarnations = {
            controller: incarnation
            for controller, incarnation in sorted(set(origins))
            if incarnation > FIRST_INCARNATION and tree.is_within(tree.find_domain_served_by(controller) or "", domain)
        }
        self._entry_timestamps: dict[str, set[int]] = defaultdict(set)
        #: Writes without an audit entry, by (controller, entry timestamp) and then by (domain, subject).
        self._unmatched_writes: dict[tuple[str, int], dict[tuple[str, str], _AuditedWrite]] = defaultdict(dict)

    def add(self, stream: StreamId, batch: event_pb2.EventBatch) -> None:
        """Records the audit entries or audited writes in a batch."""
        controller, incarnation = stream.origin
        current_incarnation = self._current_incarnations.get(controller)
        if current_incarnation is None:
            return
        if stream.lane is Lane.AUDIT:
            for _, event in _parse_events(batch):
                self._entry_timestamps[controller].add(event.hlc)
                self._unmatched_writes.pop((controller, event.hlc), None)
        elif incarnation < current_incarnation:
            for sequence, event in _parse_events(batch):
                if event.audit_hlc and event.audit_hlc not in self._entry_timestamps[controller]:
                    self._add_unmatched(stream, sequence, event)

    def gaps(self) -> dict[StreamId, audit_pb2.AuditGap]:
        """Returns the gaps, keyed by the audit stream for the writes' domain and origin."""
        by_stream: dict[StreamId, list[_AuditedWrite]] = defaultdict(list)
        for writes in self._unmatched_writes.values():
            for write in writes.values():
                by_stream[StreamId(write.domain, write.origin, Lane.AUDIT)].append(write)
        return {stream: _build_gap(stream, by_stream[stream]) for stream in sorted(by_stream)}

    def _add_unmatched(self, stream: StreamId, sequence: int, event: event_pb2.Event) -> None:
        stream_state = self._state.streams.get(stream)
        if stream_state is None or sequence > stream_state.applied or stream_state.has_skipped(sequence):
            return  # The write never took effect.
        if event.HasField("policy_revision") or event.HasField("secrets_added"):
            return  # The same write is listed under its resource.
        writes = self._unmatched_writes[stream.origin.controller, event.audit_hlc]
        writes[stream.domain, event.subject] = _AuditedWrite(
            hlc_to_ms(stream_state.index.clamp_timestamp(stream_state.index.find_batch(sequence), event.audit_hlc)),
            stream.domain,
            stream.origin,
            event.subject[:MAX_NAME_CHARS],
            event.principal[:MAX_NAME_CHARS],
        )


def _parse_events(batch: event_pb2.EventBatch) -> Iterator[tuple[int, event_pb2.Event]]:
    """Yields (sequence number, event) pairs. Skips corrupt events, which hash chain verification reports."""
    for sequence, encoded_event in enumerate(batch.events, batch.first_sequence):
        with suppress(DecodeError):
            yield sequence, event_pb2.Event.FromString(encoded_event)


def _build_gap(stream: StreamId, writes: list[_AuditedWrite]) -> audit_pb2.AuditGap:
    controller, incarnation = stream.origin
    gap = audit_pb2.AuditGap(id=f"{controller}/{incarnation}", domain=stream.domain, write_count=len(writes))
    gap.start_time.FromMilliseconds(min(writes).time_ms)
    gap.end_time.FromMilliseconds(max(writes).time_ms)
    for write in heapq.nsmallest(MAX_LISTED_WRITES, writes):
        entry = gap.writes.add(subject=write.subject, principal=write.principal)
        entry.time.FromMilliseconds(write.time_ms)
    return gap
