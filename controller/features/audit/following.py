"""Follows the audit streams for a watch.

Invariant: each stream's applied entries are delivered in sequence order, and none is omitted, even across resumes. The
follower reads entries from the log instead of queueing them, so a slow client costs no memory.

A log offset alone cannot describe the progress, because an entry can be applied long after it was stored. For example,
an entry in commit 10 is quarantined, the client disconnects at offset 50, and an operator accepts the entry in commit
60. A resume token therefore also identifies the streams that were blocked before its offset. If those have changed, the
watch resumes at the first entry that was blocked, here at offset 10.
"""

import asyncio
import hashlib
import heapq
import re
from bisect import bisect_left
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import suppress

from controller.features.audit.reading import AuditLog
from controller.replica.replica import Replica
from controller.rpc.paging import build_invalid_token_error, encode_token, query_digest
from controller.rpc.watches import build_token_expired_error, resume_position
from federation.events.identifiers import Lane, StreamId
from federation.state.applied import AppliedCommit
from souverix.v1 import audit_pb2

#: A token's position: the next offset, the offset of the first blocked entry, and a digest of the blocked streams.
_POSITION = re.compile(r"([0-9]{1,20})/([0-9]{1,20})/[0-9a-f]+")

#: An event's commit offset, stream and sequence number.
_Location = tuple[int, StreamId, int]


class AuditFollower:
    """One watch's position in the audit streams of the domains selected by `covers_domain`.

    Pass every later commit to `on_commit`. The constructor raises `InvalidWrite` for a malformed resume token, and
    `ServiceError` for an expired one.
    """

    def __init__(
        self, replica: Replica, request: audit_pb2.WatchAuditEntriesRequest, covers_domain: Callable[[str], bool]
    ) -> None:
        self._state = replica.state
        self._log = AuditLog(replica)
        self._query = query_digest(request, scope=replica.log_nonce)
        self._covers_domain = covers_domain
        self._changed = asyncio.Event()
        self._changed_streams = {stream for stream in self._state.streams if stream.lane is Lane.AUDIT}
        self._blocked = self._find_blocked(self._changed_streams)
        if request.resume_token:
            start_offset = self._find_resume_offset(request.resume_token)
        else:
            start_offset = 0 if request.from_oldest else self._state.next_offset
        self._delivered_counts = {stream: self._count_before(stream, start_offset) for stream in self._changed_streams}
        #: The offset that `catch_up` last reached.
        self.next_offset = start_offset

    def on_commit(self, commit: AppliedCommit) -> None:
        """Records the audit streams in which a commit stored or applied entries."""
        self._changed_streams.update(item.stream for item in commit.audits)
        self._changed_streams.update(stream for stream in commit.streams if stream.lane is Lane.AUDIT)
        if self._changed_streams:
            self._changed.set()

    async def wait(self, deadline_s: float) -> None:
        """Waits until an audit stream has changed, or the event loop's clock reaches `deadline_s`."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline_s):
                await self._changed.wait()

    async def catch_up(self) -> AsyncGenerator[tuple[audit_pb2.AuditEntry, str]]:
        """Yields each undelivered entry with its resume token, in log order. Raises `LogError`."""
        streams = self._changed_streams.union(stream for _, stream, _ in self._blocked)
        self._changed_streams.clear()
        self._changed.clear()
        self._blocked = self._find_blocked(streams)
        end_offset = self._state.next_offset
        locations = heapq.merge(*(self._advance(stream) for stream in streams if self._covers_domain(stream.domain)))
        location = next(locations, None)
        while location is not None:
            _, stream, sequence = location
            _, entry = await self._log.read_entry(stream, sequence)
            location = next(locations, None)
            if entry is not None:
                yield entry, self.encode_token(location[0] if location else end_offset)
            await asyncio.sleep(0)
        self.next_offset = end_offset

    def encode_token(self, offset: int) -> str:
        """Returns a token that resumes at `offset`. All applied entries before it must have been delivered."""
        return encode_token(self._query, self._format_position(offset))

    def _format_position(self, offset: int) -> str:
        blocked = [location for location in self._blocked if location[0] < offset]
        digest = hashlib.sha256(repr(blocked).encode()).hexdigest()[:16]
        return f"{offset}/{blocked[0][0] if blocked else offset}/{digest}"

    def _find_resume_offset(self, token: str) -> int:
        position = resume_position(token, self._query, str)
        match = _POSITION.fullmatch(position)
        if match is None:
            raise build_invalid_token_error("resume_token")
        offset, blocked_offset = map(int, match.groups())
        if offset > self._state.next_offset:
            raise build_token_expired_error("resume_token is beyond the end of the event log")
        return offset if position == self._format_position(offset) else blocked_offset

    def _find_blocked(self, streams: set[StreamId]) -> list[_Location]:
        """Returns each stream's first event that is stored but cannot be delivered yet, in log order."""
        blocked = []
        for stream in streams:
            sequence = self._count_ready(stream) + 1
            offset = self._state.streams[stream].index.find_offset(sequence)
            if offset is not None:
                blocked.append((offset, stream, sequence))
        return sorted(blocked)

    def _count_ready(self, stream: StreamId) -> int:
        """Returns the number of applied events, or 0 while it is unknown whether the watch covers the stream."""
        if self._state.authority.get_path(stream.domain) or self._covers_domain(stream.domain):
            return self._state.streams[stream].applied
        return 0

    def _count_before(self, stream: StreamId, offset: int) -> int:
        sequences = range(1, self._count_ready(stream) + 1)
        return bisect_left(sequences, offset, key=self._state.streams[stream].index.require_offset)

    def _advance(self, stream: StreamId) -> Iterator[_Location]:
        """Marks a stream's applied events as delivered, and returns the locations of the new ones."""
        stream_state = self._state.streams[stream]
        sequences = range(self._delivered_counts.get(stream, 0) + 1, stream_state.applied + 1)
        self._delivered_counts[stream] = stream_state.applied
        return ((stream_state.index.require_offset(sequence), stream, sequence) for sequence in sequences)
