"""Keeps a download from filling a thin link: the receiver tells the sender how far it may send.

A stream accepts megabytes long before they arrive, and the heartbeats on the same line wait behind them. So the
receiver measures the rate, and grants what the link carries in a round trip and a little more.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing

from souverix.payloads.errors import PayloadUnavailable
from souverix.payloads.files import MIN_PIECE_BYTES, PIECE_BYTES, Piece, Pieces
from souverix.v1.payload_pb2 import DownloadPayloadPacedRequest as Grant

#: Smallest window: two pieces, so that one travels while the other is granted.
MIN_WINDOW_BYTES = 2 * MIN_PIECE_BYTES

#: Largest window. gRPC's own is smaller, so that a fast link is never held back here.
MAX_WINDOW_BYTES = 32 * 1024 * 1024

#: Largest factor by which the window grows in one round. A few bytes may pass faster than the link's rate.
MAX_GROWTH = 4

#: Time in seconds that bytes may wait in queues, in addition to half a round trip.
QUEUE_S = 1.0

#: Time in seconds that a piece should take. What has arrived of one is lost at a cut.
PIECE_S = 0.25

#: Time in seconds after which a sender gives up a receiver that grants nothing. It has few places for receivers.
GRANT_TIMEOUT_S = 120.0


class ReceiveWindow:
    """Decides how far a sender may be ahead, and in which pieces. It is sans-IO: times are monotonic seconds.

    `round_trip_s` may be too long, but not too short. `max_piece_bytes` is 0 for no limit.
    """

    def __init__(
        self,
        offset: int,
        round_trip_s: float,
        max_piece_bytes: int,
        now_s: float,
        max_window_bytes: int = MAX_WINDOW_BYTES,
    ) -> None:
        self._max_window_bytes = max_window_bytes
        self._round_trip_s = round_trip_s
        self._max_piece_bytes = max_piece_bytes or PIECE_BYTES
        self._piece_bytes = MIN_PIECE_BYTES
        self._window_bytes = 2 * MIN_WINDOW_BYTES
        #: The position up to which the sender may send.
        self.end = offset + self._window_bytes
        #: A round lasts until all has arrived that was granted at its beginning.
        self._round = (offset, self.end, now_s)

    def grant(self) -> Grant:
        """Returns the message that tells the sender."""
        return Grant(end=self.end, chunk_bytes=min(self._piece_bytes, self._max_piece_bytes))

    def arrived(self, position: int, size_bytes: int, now_s: float) -> bool:
        """Notes that a payload of this size has arrived up to `position`. Returns whether a new grant is due."""
        start, end, since_s = self._round
        took_s = max(now_s - since_s, 0.001)
        if position == start:  # The first piece is empty.
            self._round_trip_s = min(self._round_trip_s, took_s)
            # The first window follows it without a gap, so it shows the line's rate, however far the sender is.
            self._round = (start, end, now_s)
        elif position >= end or took_s > 2 * self._span_s:
            rate = (position - start) / took_s
            largest = min(MAX_GROWTH * self._window_bytes, self._max_window_bytes)
            self._window_bytes = int(min(max(rate * self._span_s, MIN_WINDOW_BYTES), largest))
            self._piece_bytes = int(max(min(rate * PIECE_S, largest / 2), MIN_PIECE_BYTES))
            self._round = (position, position + self._window_bytes, now_s)
        wanted = position + self._window_bytes
        is_due = self.end < size_bytes and wanted - self.end >= self._window_bytes // 8
        if is_due:
            self.end = wanted
        return is_due

    @property
    def _span_s(self) -> float:
        return 1.5 * self._round_trip_s + QUEUE_S


async def paced(pieces: Pieces, grant: Grant, later: AsyncIterator[Grant]) -> Pieces:
    """Yields pieces as far as the receiver has granted, in the size that it wants. Raises `PayloadError`."""
    async with aclosing(pieces):
        async for piece in pieces:
            if not piece.data:
                yield piece
            at = 0
            while at < len(piece.data):
                while (room_bytes := grant.end - piece.offset - at) <= 0:
                    grant = await next_grant(later)
                size_bytes = min(max(grant.chunk_bytes, MIN_PIECE_BYTES), room_bytes)
                # A slice of everything is the same object, so receivers on fast links still share their pieces.
                yield Piece(piece.offset + at, piece.data[at : at + size_bytes], piece.size_bytes)
                at += size_bytes


async def next_grant(grants: AsyncIterator[Grant]) -> Grant:
    """Returns the receiver's next message. Raises `PayloadUnavailable` if none comes."""
    try:
        async with asyncio.timeout(GRANT_TIMEOUT_S):
            return await anext(grants)
    except (TimeoutError, StopAsyncIteration) as error:
        raise PayloadUnavailable("the receiver asks for no more") from error
