"""Tests that packets deliver the same frames as a plain stream, with bounded memory use."""

import random

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from federation.errors import PeerError
from federation.sync.link.transport import (
    MAX_EXPANSION,
    MAX_FRAME_BYTES,
    MAX_WAITING_BYTES,
    MAX_WAITING_FRAMES,
    PeerPath,
    PeerTooSlow,
    Transport,
)
from souverix.internal.v1 import sync_pb2
from souverix.transport.fragments import Fragmenter

HEARTBEAT = sync_pb2.Frame(heartbeat=sync_pb2.Heartbeat())


def pair(path: PeerPath | None = None) -> tuple[Transport, Transport]:
    """Returns a sender and a receiver after their hellos. `path` is the receiver's."""
    sender, receiver = Transport(lambda _: PeerPath()), Transport(lambda _: path or PeerPath())
    for one, other in ((sender, receiver), (receiver, sender)):
        hello = sync_pb2.Hello()
        one.offer("peer", hello)
        other.accept(hello)
    return sender, receiver


def carry(sender: Transport, receiver: Transport, packets: int = 10_000) -> list[sync_pb2.Frame]:
    arrived = []
    while packets and (frame := sender.next_frame(0)):
        packets -= 1
        arrived += receiver.unpack(frame.packet, 0)
        if answer := receiver.next_frame(0):
            sender.unpack(answer.packet, 0)
    return arrived


def frame_of(kind: str, size: int, seed: int = 0) -> sync_pb2.Frame:
    data, frame = random.Random(seed).randbytes(size), sync_pb2.Frame()
    if kind == "batches":
        frame.batches.batches.add(events=[data])
    elif kind == "chunk":
        frame.chunk.data = data
    else:
        frame.have_digests.digests.add(digest=data)
    return frame


KINDS = ("batches", "chunk", "have_digests")


@given(st.lists(st.tuples(st.sampled_from(KINDS), st.integers(0, 40_000), st.integers(0, 3))))
def test_frames_of_one_kind_arrive_unchanged_and_in_order(steps: list[tuple[str, int, int]]) -> None:
    sender, receiver = pair()
    sent, arrived = [], []
    for seed, (kind, size, packets) in enumerate(steps):
        sent.append(frame_of(kind, size, seed))
        sender.put(sent[-1])
        arrived += carry(sender, receiver, packets)
    arrived += carry(sender, receiver)
    for kind in KINDS:
        assert [f for f in arrived if f.HasField(kind)] == [f for f in sent if f.HasField(kind)]


def test_frame_resumes_even_if_the_earlier_session_completes_it() -> None:
    path, frame = PeerPath(), frame_of("chunk", 20_000)
    earlier = pair(path)
    earlier[0].put(frame)
    assert carry(*earlier, packets=4) == []
    later = pair(path)
    later[0].put(frame)
    assert carry(*earlier) == [frame]
    assert carry(*later, packets=1) == [frame]


@pytest.mark.parametrize(
    "compressed",
    [
        zstandard.compress(bytes(MAX_FRAME_BYTES + 1)).ljust(MAX_FRAME_BYTES // 2, b"\0"),
        zstandard.compress(sync_pb2.Frame(chunk={"data": bytes(100_000)}).SerializeToString()),
        zstandard.ZstdCompressor(write_content_size=False).compress(bytes(10)),
        zstandard.compress(b"\xff"),
        zstandard.compress(bytes(200))[:5] + b"\x01" + zstandard.compress(bytes(200))[6:],
        b"not zstd",
    ],
    ids=["too large", "expands too much", "no size", "no frame", "more than declared", "not zstd"],
)
def test_invalid_compressed_frame_is_rejected(compressed: bytes) -> None:
    fragment = sync_pb2.FrameFragment(**Fragmenter(compressed).next_fragment(len(compressed))._asdict())
    with pytest.raises(PeerError):
        pair()[1].unpack(sync_pb2.Packet(fragment=fragment), 0)


def test_highly_compressible_frame_is_padded_and_delivered() -> None:
    (sender, receiver), frame = pair(), sync_pb2.Frame(chunk={"data": bytes(100_000)})
    sender.put(frame)
    (sent,) = iter(lambda: sender.next_frame(0), None)
    assert sent.packet.fragment.total_bytes == frame.ByteSize() // MAX_EXPANSION + 1
    assert receiver.unpack(sent.packet, 0) == [frame]


def test_the_goodbye_does_not_wait_for_the_window_or_for_a_backlog() -> None:
    sender, receiver = pair()
    sender.put(frame_of("batches", 200_000), is_backlog=True)
    packets = list(iter(lambda: sender.next_frame(0), None))
    last = [frame_of("have_digests", 50_000), sync_pb2.Frame(goodbye=sync_pb2.Goodbye())]
    for frame in last:
        sender.put(frame)
    sender.close()
    sender.put(HEARTBEAT)
    packets += iter(lambda: sender.next_frame(0), None)
    assert [frame for packet in packets for frame in receiver.unpack(packet.packet, 0)] == last


@pytest.mark.parametrize(
    ("frame", "count"),
    [(HEARTBEAT, MAX_WAITING_FRAMES), (frame_of("chunk", MAX_WAITING_BYTES // 64 - 100), 64)],
    ids=["frames", "bytes"],
)
def test_full_queue_rejects_frames_until_some_are_sent(frame: sync_pb2.Frame, count: int) -> None:
    transport, receiver = pair()
    for _ in range(count):
        transport.put(frame)
    with pytest.raises(PeerTooSlow, match="too slowly"):
        transport.put(frame)
    while not carry(transport, receiver, packets=1):
        pass
    transport.put(frame)
