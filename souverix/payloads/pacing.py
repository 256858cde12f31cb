"""Receiver-driven flow control that keeps a download from clogging a slow link.

A gRPC stream buffers megabytes, and heartbeats on the same link queue behind them. The receiver therefore measures the
throughput, and grants the sender a window of rate * (1.5 * round trip + `QUEUE_S`) bytes.

Invariant: the sender never sends beyond the last granted offset.

Example: at 16 KiB/s with a round trip of 2 s, the window converges to 64 KiB. Half of that is in flight, so a heartbeat
queues for about 2 s. The algorithm is specific to Souverix.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing

from souverix.payloads.errors import PayloadUnavailable
from souverix.payloads.files import CHUNK_BYTES, MIN_CHUNK_BYTES, PayloadChunk, PayloadChunks
from souverix.v1.payload_pb2 import DownloadPayloadPacedRequest as Grant

#: Minimum window: two chunks, so that one can be in flight while the other is granted.
MIN_WINDOW_BYTES = 2 * MIN_CHUNK_BYTES

#: Maximum window. It exceeds gRPC's own window, so pacing never slows down a fast link.
MAX_WINDOW_BYTES = 32 * 1024 * 1024

#: Maximum window growth factor per round, because a short burst can exceed the link's sustained rate.
MAX_GROWTH = 4

#: Tolerated queueing delay, in addition to half a round trip.
QUEUE_S = 1.0

#: Target transfer time per chunk. A partially received chunk is lost when the connection drops.
CHUNK_DURATION_S = 0.25

#: How long a sender waits for a grant before dropping the receiver, because download slots are limited.
GRANT_TIMEOUT_S = 120.0


class ReceiveWindow:
    """Computes the flow control window and chunk size for a download. Sans-IO; times are monotonic seconds.

    `round_trip_s` must be an upper bound on the round-trip time. A `max_chunk_bytes` of 0 selects the default maximum.
    """

    def __init__(
        self,
        offset: int,
        round_trip_s: float,
        max_chunk_bytes: int,
        now_s: float,
        max_window_bytes: int = MAX_WINDOW_BYTES,
    ) -> None:
        self._max_window_bytes = max_window_bytes
        self._round_trip_s = round_trip_s
        self._max_chunk_bytes = max_chunk_bytes or CHUNK_BYTES
        self._chunk_bytes = MIN_CHUNK_BYTES
        self._window_bytes = 2 * MIN_WINDOW_BYTES
        #: The offset up to which the sender may send.
        self.end = offset + self._window_bytes
        #: The current measurement round: its start offset, end offset and start time. A round covers one window.
        self._round = (offset, self.end, now_s)

    def grant(self) -> Grant:
        """Returns the grant message for the current window."""
        return Grant(end=self.end, chunk_bytes=min(self._chunk_bytes, self._max_chunk_bytes))

    def record_progress(self, position: int, size_bytes: int, now_s: float) -> bool:
        """Records that `position` of `size_bytes` bytes have arrived. Returns whether to send a new grant."""
        round_start, round_end, since_s = self._round
        elapsed_s = max(now_s - since_s, 0.001)
        if position == round_start:  # The first chunk is empty.
            self._round_trip_s = min(self._round_trip_s, elapsed_s)
            # The first window follows immediately, so timing it from here measures throughput without latency.
            self._round = (round_start, round_end, now_s)
        elif position >= round_end or elapsed_s > 2 * self._window_duration_s:
            bytes_per_s = (position - round_start) / elapsed_s
            limit_bytes = min(MAX_GROWTH * self._window_bytes, self._max_window_bytes)
            self._window_bytes = int(min(max(bytes_per_s * self._window_duration_s, MIN_WINDOW_BYTES), limit_bytes))
            self._chunk_bytes = int(max(min(bytes_per_s * CHUNK_DURATION_S, limit_bytes / 2), MIN_CHUNK_BYTES))
            self._round = (position, position + self._window_bytes, now_s)
        new_end = position + self._window_bytes
        is_due = self.end < size_bytes and new_end - self.end >= self._window_bytes // 8
        if is_due:
            self.end = new_end
        return is_due

    @property
    def _window_duration_s(self) -> float:
        return 1.5 * self._round_trip_s + QUEUE_S


async def pace_chunks(chunks: PayloadChunks, grant: Grant, later_grants: AsyncIterator[Grant]) -> PayloadChunks:
    """Yields chunks within the receiver's grants, split to the requested size. Raises `PayloadError`."""
    async with aclosing(chunks):
        async for chunk in chunks:
            if not chunk.data:
                yield chunk
            position = 0
            while position < len(chunk.data):
                while (granted_bytes := grant.end - chunk.offset - position) <= 0:
                    grant = await next_grant(later_grants)
                size_bytes = min(max(grant.chunk_bytes, MIN_CHUNK_BYTES), granted_bytes)
                # A full slice returns the same object, so receivers on fast links still share chunk memory.
                yield PayloadChunk(
                    chunk.offset + position, chunk.data[position : position + size_bytes], chunk.size_bytes
                )
                position += size_bytes


async def next_grant(grants: AsyncIterator[Grant]) -> Grant:
    """Returns the receiver's next flow control grant. Raises `PayloadUnavailable` on timeout or end of stream."""
    try:
        async with asyncio.timeout(GRANT_TIMEOUT_S):
            return await anext(grants)
    except (TimeoutError, StopAsyncIteration) as error:
        raise PayloadUnavailable("the receiver stopped requesting data") from error
