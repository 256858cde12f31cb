"""Reads audit entries, from memory if they are recent and from the event log otherwise.

Lists are sorted by creation time, newest first. Entries that arrive late, after a partition or a restore, therefore
appear at their original time. Ties are broken by stream and then by sequence number. Because the order depends only on
the log, pagination neither repeats nor skips entries. Watches deliver entries in arrival order instead.
"""

import heapq
from collections.abc import AsyncGenerator, Callable
from typing import NamedTuple

from controller.fleet.audit.names import canonical_name
from controller.fleet.audit.verbs import action_verb
from controller.fleet.state_view import timestamp
from controller.replica.replica import Replica
from controller.rpc.paging import build_invalid_token_error
from federation.events.clock import hlc_to_ms, ms_to_hlc
from federation.events.codec import stream_from_message
from federation.events.identifiers import Lane, Origin, StreamId
from federation.events.invalid_values import MAX_SECONDS
from federation.events.names import format_event_name
from souverix.internal.v1 import event_pb2
from souverix.v1 import audit_pb2


class AuditCursor(NamedTuple):
    """An audit event's position in the list order."""

    #: The event's effective creation time as an HLC timestamp, according to the stream index.
    hlc: int
    stream: StreamId
    sequence: int

    @property
    def sort_key(self) -> tuple[int, StreamId, int]:
        """Sort key, newest first."""
        return -self.hlc, self.stream, -self.sequence

    def encode(self) -> str:
        """Encodes the cursor for a page token."""
        origin = self.stream.origin
        return f"{self.hlc}/{self.sequence}/{origin.incarnation}/{origin.controller}/{self.stream.domain}"


def build_time_cursor(wall_ms: int) -> AuditCursor:
    """Returns a cursor that starts a list at the newest entry created before `wall_ms`."""
    return AuditCursor(ms_to_hlc(wall_ms) - 1, StreamId("", Origin("", ""), Lane.AUDIT), 0)


def parse_cursor(text: str) -> AuditCursor:
    """Decodes a cursor from a page token. Raises `InvalidWrite` if it is malformed."""
    parts = text.split("/")
    try:
        hlc_timestamp, sequence = (int(part) for part in parts[:2])
        incarnation, controller, domain = parts[2:]
    except ValueError as error:
        raise build_invalid_token_error() from error
    return AuditCursor(hlc_timestamp, StreamId(domain, Origin(controller, incarnation), Lane.AUDIT), sequence)


def to_audit_entry(stream: StreamId, sequence: int, event: event_pb2.Event) -> audit_pb2.AuditEntry:
    """Converts an audit event to an `AuditEntry`, filling in the verb and the canonical resource name."""
    entry = audit_pb2.AuditEntry(
        domain=stream.domain,
        controller=stream.origin.controller,
        incarnation=stream.origin.incarnation,
        sequence=sequence,
        time=timestamp(min(hlc_to_ms(event.hlc), MAX_SECONDS * 1000)),
        record=event.audit,
        event=format_event_name(stream, sequence),
    )
    record = entry.record
    record.verb = record.verb or action_verb(record.action)
    # Entries for rejected requests refer to a domain by its bare ID.
    is_domain = record.resource == stream.domain
    record.resource = f"domains/{stream.domain}" if is_domain else canonical_name(record.resource)
    return entry


#: An audit entry, or None for an event that was discarded or that this version cannot decode.
OptionalEntry = audit_pb2.AuditEntry | None


class AuditLog:
    """Reads single audit entries from the event log. Only the events of the last commit read are kept in memory."""

    def __init__(self, replica: Replica) -> None:
        self.commits_read = 0
        self._replica = replica
        self._commit_events: dict[tuple[StreamId, int], bytes] = {}

    async def read_entry(self, stream: StreamId, sequence: int) -> tuple[int, OptionalEntry]:
        """Returns an event's HLC timestamp and audit entry. Raises `LogError`."""
        event = event_pb2.Event.FromString(await self._read_event(stream, sequence))
        if not event.HasField("audit") or self._replica.state.streams[stream].has_skipped(sequence):
            return event.hlc, None
        return event.hlc, to_audit_entry(stream, sequence, event)

    async def _read_event(self, stream: StreamId, sequence: int) -> bytes:
        if (stream, sequence) not in self._commit_events:
            offset = self._replica.state.streams[stream].index.require_offset(sequence)
            commit = (await self._replica.read_commits(offset, 1))[0]
            self.commits_read += 1
            self._commit_events = {
                (batch_stream, batch_sequence): event
                for batch in commit.batches
                if (batch_stream := stream_from_message(batch.stream)).lane is Lane.AUDIT
                for batch_sequence, event in enumerate(batch.events, batch.first_sequence)
            }
        return self._commit_events.get((stream, sequence), b"")


class AuditReader(AuditLog):
    """Reads the audit streams of the domains selected by `covers`. Methods raise `LogError` if a log read fails."""

    def __init__(self, replica: Replica, covers_domain: Callable[[str], bool]) -> None:
        super().__init__(replica)
        self._streams = {
            stream: stream_state
            for stream, stream_state in replica.state.streams.items()
            if stream.lane is Lane.AUDIT and covers_domain(stream.domain)
        }
        self._recent_entries = reversed(list(replica.state.audits))
        self._raw_events: dict[tuple[StreamId, int], bytes] = {}

    async def newest_first(self, after: AuditCursor | None) -> AsyncGenerator[tuple[AuditCursor, OptionalEntry]]:
        """Yields the applied entries that follow the cursor `after`, newest first.

        Streams are merged lazily: an event batch is loaded only when it could contain the next entry.
        """
        batches: list[tuple[int, StreamId, int]] = []
        for stream, stream_state in self._streams.items():
            batch = stream_state.index.find_batch(stream_state.applied)
            if after is not None:
                batch = min(batch, stream_state.index.first_batch_after(after.hlc))
            if stream_state.applied:
                batches.append((-stream_state.index.batch_timestamp(batch), stream, batch))
        heapq.heapify(batches)
        entries: list[tuple[tuple[int, StreamId, int], AuditCursor, OptionalEntry]] = []
        while batches or entries:
            if not batches or (entries and entries[0][0][0] < batches[0][0]):
                _, cursor, entry = heapq.heappop(entries)
                yield cursor, entry
                continue
            _, stream, batch = heapq.heappop(batches)
            if batch:
                previous_batch_time = self._streams[stream].index.batch_timestamp(batch - 1)
                heapq.heappush(batches, (-previous_batch_time, stream, batch - 1))
            async for cursor, entry in self._read_batch(stream, batch):
                if after is None or cursor.sort_key > after.sort_key:
                    heapq.heappush(entries, (cursor.sort_key, cursor, entry))

    async def _read_batch(self, stream: StreamId, batch: int) -> AsyncGenerator[tuple[AuditCursor, OptionalEntry]]:
        """Yields the applied entries in one event batch."""
        stream_state = self._streams[stream]
        first_sequence = stream_state.index.last_sequence(batch - 1) + 1 if batch else 1
        for sequence in range(first_sequence, min(stream_state.index.last_sequence(batch), stream_state.applied) + 1):
            hlc_timestamp, entry = await self.read_entry(stream, sequence)
            yield (AuditCursor(stream_state.index.clamp_timestamp(batch, hlc_timestamp), stream, sequence), entry)

    async def _read_event(self, stream: StreamId, sequence: int) -> bytes:
        return self._find_cached(stream, sequence) or await super()._read_event(stream, sequence)

    def _find_cached(self, stream: StreamId, sequence: int) -> bytes | None:
        while (stream, sequence) not in self._raw_events:
            item = next(self._recent_entries, None)
            if item is None:
                return None
            self._raw_events[item.stream, item.sequence] = item.raw
        return self._raw_events[stream, sequence]
