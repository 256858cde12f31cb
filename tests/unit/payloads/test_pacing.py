import asyncio
import heapq
from collections.abc import AsyncIterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from souverix.payloads.errors import PayloadUnavailable
from souverix.payloads.files import CHUNK_BYTES, MIN_CHUNK_BYTES, PayloadChunk, PayloadChunks
from souverix.payloads.pacing import ReceiveWindow, pace_chunks
from souverix.v1.payload_pb2 import DownloadPayloadPacedRequest as Grant


def simulate(bytes_per_s: float, round_trip_s: float, size_bytes: int) -> tuple[float, float, int]:
    """Downloads over a link with an unbounded queue.

    Returns the link utilization, the longest queueing delay after the first ten chunks, and the final chunk size.
    """
    window = ReceiveWindow(0, 1.5 * round_trip_s, 0, 0.0)
    grant, sent, free_s, waits = window.grant(), 0, 0.0, []
    arrivals, at_sender_s = [(round_trip_s, 0)], round_trip_s / 2
    while True:
        while sent < min(grant.end, size_bytes):
            piece = min(grant.chunk_bytes, grant.end - sent, size_bytes - sent)
            sent, free_s = sent + piece, max(free_s, at_sender_s) + piece / bytes_per_s
            waits.append(free_s - at_sender_s)
            heapq.heappush(arrivals, (free_s + round_trip_s / 2, sent))
        now_s, position = heapq.heappop(arrivals)
        if position == size_bytes:
            return size_bytes / bytes_per_s / now_s, max(waits[10:]), grant.chunk_bytes
        if window.record_progress(position, size_bytes, now_s):
            grant, at_sender_s = window.grant(), now_s + round_trip_s / 2


@pytest.mark.parametrize(
    ("bytes_per_s", "round_trip_s", "chunk_bytes"),
    [(4_000, 0.6, MIN_CHUNK_BYTES), (32_000, 5.0, 8_192), (100e6, 0.001, CHUNK_BYTES), (5e6, 0.6, CHUNK_BYTES)],
)
def test_download_saturates_the_link_without_filling_the_queue(
    bytes_per_s: float, round_trip_s: float, chunk_bytes: int
) -> None:
    use, wait_s, last_piece_bytes = simulate(bytes_per_s, round_trip_s, int(300 * bytes_per_s))
    assert use > 0.85
    assert wait_s < 2 + round_trip_s
    assert last_piece_bytes <= chunk_bytes


def test_short_download_ramps_up_quickly() -> None:
    use, _, _ = simulate(32_000, 5.0, 1_600_000)
    assert use > 0.7


async def whole(content: bytes) -> PayloadChunks:
    yield PayloadChunk(0, b"", len(content))
    for at in range(0, len(content), 10_000):
        yield PayloadChunk(at, content[at : at + 10_000], len(content))


@given(st.lists(st.tuples(st.integers(0, 40_000), st.integers(0, 20_000)), max_size=8))
async def test_sender_respects_flow_control_credit_and_preserves_data(steps: list[tuple[int, int]]) -> None:
    content, got, end = bytes(range(250)) * 120, b"", 0

    async def grants() -> AsyncIterator[Grant]:
        nonlocal end
        for end, chunk_bytes in [*steps, (len(content), 0)]:
            yield Grant(end=end, chunk_bytes=chunk_bytes)

    async for piece in pace_chunks(whole(content), Grant(), grants()):
        assert piece.offset == len(got)
        got += piece.data
        assert len(got) <= end
    assert got == content


@pytest.mark.usefixtures("clock")
async def test_receiver_that_grants_no_credit_times_out() -> None:
    async def silence() -> AsyncIterator[Grant]:
        await asyncio.Event().wait()
        yield Grant()

    with pytest.raises(PayloadUnavailable, match="stopped requesting data"):
        _ = [piece async for piece in pace_chunks(whole(b"x"), Grant(), silence())]
