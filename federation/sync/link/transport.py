"""Carries the frames of one session over a link that may be far or thin.

Frames wait here by priority, and only a window of bytes is in flight. So an urgent frame overtakes a backlog, also in
the middle of another frame. A large frame is compressed by itself and travels in fragments. Each fragment is a sign of
life, and the next session continues a frame that was cut off.
"""

from __future__ import annotations

import copy
import enum
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

import zstandard
from google.protobuf.message import DecodeError

from federation.errors import PeerError
from souverix.internal.v1 import sync_pb2
from souverix.transport.fragments import Fragment, Fragmenter, FragmentError, Reassembler
from souverix.transport.path import (
    MAX_FRAGMENT_BYTES,
    MIN_FRAGMENT_BYTES,
    PathEstimate,
    SendWindow,
)

#: Largest frame, before and after compression: one frame of joined runs or a forwarded write, with a reserve.
MAX_FRAME_BYTES = 4 * 1024 * 1024

#: Frames up to this size are not compressed: they would hardly shrink. They share packets.
SMALL_FRAME_BYTES = 512

#: Reports come out a tenth smaller than at zstd's default of 3. Higher levels gain little, and are slower than the log.
COMPRESSION_LEVEL = 6

#: Most by which a frame may expand, so that a peer cannot cause much work with few bytes. A frame that shrinks more is
#: padded.
MAX_EXPANSION = 64

#: Most by which two monotonic clocks run apart: each may be slewed by 500 ppm.
MAX_DRIFT = 0.001

#: Maximum number of waiting frames: all forwarded writes that may be in progress, and as many acknowledgements.
MAX_WAITING_FRAMES = 8192

#: Maximum size in bytes of the waiting frames: four times the chunks that a peer requests at once.
MAX_WAITING_BYTES = 64 * 1024 * 1024


class Priority(enum.IntEnum):
    """The queues of a session, the most urgent first. Frames of one priority keep their order."""

    MESSAGE = 0
    #: Control events, and others if they are few and nothing waits.
    EVENTS = 1
    #: Forwarded writes and their replies that need several fragments.
    LARGE_WRITE = 2
    BACKLOG = 3
    BLOB = 4


class PeerTooSlow(Exception):
    """The queue is full: the peer does not read, or reads too slowly."""


def _reassembler() -> Reassembler:
    """Has room for one frame of each priority from this session, and for as many from earlier ones."""
    return Reassembler(MAX_FRAME_BYTES, 2 * len(Priority), 3 * MAX_FRAME_BYTES)


@dataclass(slots=True)
class PeerPath:
    """What a session leaves to the next one with the same peer."""

    estimate: PathEstimate = field(default_factory=PathEstimate)
    incomplete: Reassembler = field(default_factory=_reassembler)


@dataclass(slots=True)
class _Waiting:
    frame: sync_pb2.Frame
    size_bytes: int
    #: Set once the first fragment is due.
    fragmenter: Fragmenter | None = None


class Transport:
    """Both directions of one session. `path_of` returns a peer's path by its id."""

    def __init__(self, path_of: Callable[[str], PeerPath]) -> None:
        #: True once the peer's hello is accepted. Only hellos, and a goodbye that refuses one, travel outside packets.
        self.is_open = False
        self.path = PathEstimate()
        self._path_of = path_of
        self._incomplete = _reassembler()
        self._window = SendWindow(self.path)
        self._queues: list[deque[_Waiting]] = [deque() for _ in Priority]
        self._waiting_bytes = 0
        self._is_closed = False
        #: What the peer holds of frames that an earlier session began.
        self._peer_holds: dict[bytes, int] = {}
        self._received_bytes = self._confirmed_bytes = self._received_ms = 0
        #: The least time that a packet took, plus the offset of the two clocks, minus their possible drift until then.
        self._least_transit_ms = math.inf

    def offer(self, peer: str, hello: sync_pb2.Hello) -> None:
        """Continues on the path of earlier sessions with this peer, and adds to our hello what they left incomplete."""
        known = self._path_of(peer)
        # An earlier session may still be open. It must not complete or drop what this one announces.
        self._incomplete = known.incomplete = copy.deepcopy(known.incomplete)
        self.path, self._window = known.estimate, SendWindow(known.estimate)
        for digest, size in list(self._incomplete.held.items())[-len(Priority) :]:
            hello.incomplete_frames.add(digest=digest, stored_bytes=size)

    def accept(self, hello: sync_pb2.Hello) -> None:
        """Handles the peer's hello."""
        self.is_open = True
        announced = hello.incomplete_frames[: len(Priority)]
        self._peer_holds = {each.digest: each.stored_bytes for each in announced}

    # Sending.

    @property
    def holds_events(self) -> bool:
        """Tells whether frames of runs wait here."""
        return bool(self._queues[Priority.EVENTS] or self._queues[Priority.BACKLOG])

    def put(self, frame: sync_pb2.Frame, *, is_backlog: bool = False) -> None:
        """Adds a frame to be sent. Frames after `close` are dropped.

        Raises `PeerTooSlow`. Credit limits runs, and requests limit chunks, but nothing else limits the other frames.
        """
        if self._is_closed:
            return
        size, count = frame.ByteSize(), sum(map(len, self._queues))
        if count >= MAX_WAITING_FRAMES or self._waiting_bytes + size > MAX_WAITING_BYTES:
            raise PeerTooSlow(f"the peer reads too slowly: {count} frames wait to be sent")
        self._waiting_bytes += size
        self._queues[_priority(frame, size, is_backlog)].append(_Waiting(frame, size))

    def close(self) -> None:
        """Drops all but the messages, which end with the goodbye. They no longer wait for the window."""
        self._is_closed = True
        for queue in self._queues[Priority.MESSAGE + 1 :]:
            queue.clear()

    def next_frame(self, now_ms: int) -> sync_pb2.Frame | None:
        """Returns what to write to the stream now, or None. Ask again after `put`, `unpack` and `close`."""
        messages = self._queues[Priority.MESSAGE]
        if messages and (not self.is_open or messages[0].frame.HasField("hello")):
            return self._pop(messages)
        frame = sync_pb2.Frame()
        size = self._fill(frame.packet) if self.is_open else 0
        if size:
            self._window.sent(size, now_ms / 1000)
        elif self._received_bytes - self._confirmed_bytes < MIN_FRAGMENT_BYTES:
            return None
        if self._confirmed_bytes < self._received_bytes:
            frame.packet.received_bytes = self._confirmed_bytes = self._received_bytes
            frame.packet.delay_ms = now_ms - self._received_ms
            frame.packet.sent_ms = now_ms
        return frame

    def _fill(self, packet: sync_pb2.Packet) -> int:
        """Adds small frames and at most one fragment, and returns their bytes. Small frames may exceed the window a
        little, so that they do not wait for an acknowledgement.
        """
        room = self.path.window_bytes - self._window.in_flight_bytes
        if self._is_closed:
            room = MAX_WAITING_BYTES
        size = 0
        for queue in self._queues:
            while queue and queue[0].size_bytes <= SMALL_FRAME_BYTES:
                if size >= min(room + MAX_FRAGMENT_BYTES, self.path.fragment_bytes):
                    return size
                size += queue[0].size_bytes
                packet.frames.append(self._pop(queue).SerializeToString())
            if queue:
                return size + (self._add_fragment(queue, packet) if room > 0 else 0)
        return size

    def _add_fragment(self, queue: deque[_Waiting], packet: sync_pb2.Packet) -> int:
        waiting = queue[0]
        if waiting.fragmenter is None:
            waiting.fragmenter = Fragmenter(_compress(waiting.frame.SerializeToString()))
            waiting.fragmenter.resume(self._peer_holds)
            self._peer_holds.pop(waiting.fragmenter.digest, None)
        fragment = waiting.fragmenter.take(self.path.fragment_bytes)
        packet.fragment.CopyFrom(sync_pb2.FrameFragment(**fragment._asdict()))
        if not waiting.fragmenter.remaining_bytes:
            self._pop(queue)
        return len(fragment.data)

    def _pop(self, queue: deque[_Waiting]) -> sync_pb2.Frame:
        waiting = queue.popleft()
        self._waiting_bytes -= waiting.size_bytes
        return waiting.frame

    # Receiving.

    def unpack(self, packet: sync_pb2.Packet, now_ms: int) -> list[sync_pb2.Frame]:
        """Returns the frames that a packet completes. Raises `PeerError`."""
        if packet.received_bytes:
            self._acknowledged(packet, now_ms)
        frames, part = packet.frames[:], packet.fragment
        fragment = Fragment(part.digest, part.total_bytes, part.offset, part.data)
        if size := sum(map(len, frames)) + len(fragment.data):
            self._received_bytes += size
            self._received_ms = now_ms
        if len(frames) > MAX_FRAGMENT_BYTES:
            raise PeerError(f"a packet holds {len(frames)} frames")
        try:
            if packet.HasField("fragment") and (whole := self._incomplete.add(fragment)):
                frames.append(_decompress(whole))
            return [sync_pb2.Frame.FromString(each) for each in frames]
        except (FragmentError, zstandard.ZstdError, DecodeError) as error:
            raise PeerError(f"malformed packet: {error}") from error

    def _acknowledged(self, packet: sync_pb2.Packet, now_ms: int) -> None:
        """Tells the window how long the packet was queued on its way here (the one-way delay of RFC 6817)."""
        transit_ms = now_ms - packet.sent_ms - MAX_DRIFT * now_ms
        self._least_transit_ms = min(self._least_transit_ms, transit_ms)
        queued_s = (transit_ms - self._least_transit_ms) / 1000
        self._window.acknowledged(
            packet.received_bytes, now_ms / 1000, packet.delay_ms / 1000, queued_s
        )


def _priority(frame: sync_pb2.Frame, size_bytes: int, is_backlog: bool) -> Priority:
    kind = frame.WhichOneof("kind")
    if kind == "runs":
        return Priority.BACKLOG if is_backlog else Priority.EVENTS
    if kind == "chunk":
        return Priority.BLOB
    is_large_write = kind in ("forward", "forward_reply") and size_bytes > MAX_FRAGMENT_BYTES
    return Priority.LARGE_WRITE if is_large_write else Priority.MESSAGE


def _compress(plain: bytes) -> bytes:
    compressed = zstandard.compress(plain, COMPRESSION_LEVEL)
    return compressed.ljust(math.ceil(len(plain) / MAX_EXPANSION), b"\0")


def _decompress(compressed: bytes) -> bytes:
    """zstd writes no more than the size in the header, so that size is checked first."""
    max_bytes = min(MAX_FRAME_BYTES, MAX_EXPANSION * len(compressed))
    if not 0 <= zstandard.frame_content_size(compressed) <= max_bytes:
        raise PeerError(f"a compressed frame must declare a size of at most {max_bytes} bytes")
    return zstandard.ZstdDecompressor().decompress(compressed, allow_extra_data=True)
