"""Carries a session's frames over a link that may have high latency or low bandwidth.

Frames are queued by priority, and a send window limits the bytes in flight, so an urgent frame can overtake a backlog
even in the middle of another frame. Large frames are compressed individually and sent in fragments. Every fragment
proves liveness, and the next session can resume a frame that was interrupted.
"""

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
from souverix.transport.path import MAX_FRAGMENT_BYTES, MIN_FRAGMENT_BYTES, PathEstimate, SendWindow

#: Maximum frame size, compressed or not. It fits a frame of joined batches or a forwarded write, with headroom.
MAX_FRAME_BYTES = 4 * 1024 * 1024

#: Frames up to this size would barely shrink, so they are batched into packets uncompressed.
SMALL_FRAME_BYTES = 512

#: Compresses reports 10% better than zstd's default of 3. Higher levels gain little and cannot keep up with the log.
COMPRESSION_LEVEL = 6

#: Maximum decompression ratio, which protects against compression bombs. Frames that compress better are padded.
MAX_EXPANSION = 64

#: Maximum relative drift between two monotonic clocks, each of which may be slewed by 500 ppm.
MAX_DRIFT = 0.001

#: Maximum number of queued frames: one per possible in-flight forwarded write, and as many acknowledgements.
MAX_WAITING_FRAMES = 8192

#: Maximum total size of queued frames: four times the size of the chunks that a peer requests concurrently.
MAX_WAITING_BYTES = 64 * 1024 * 1024


class FramePriority(enum.IntEnum):
    """Frame priorities, most urgent first. Frames with the same priority are sent in order."""

    MESSAGE = 0
    #: Control events, and small batches of other events when there is no backlog.
    EVENTS = 1
    #: Forwarded writes and responses that need more than one fragment.
    LARGE_WRITE = 2
    BACKLOG = 3
    BLOB = 4


class PeerTooSlow(Exception):
    """The send queue is full because the peer is not reading fast enough."""


def _new_reassembler() -> Reassembler:
    """Creates a reassembler with space for one frame per priority from this session and from earlier sessions."""
    return Reassembler(MAX_FRAME_BYTES, 2 * len(FramePriority), 3 * MAX_FRAME_BYTES)


@dataclass(slots=True)
class PeerPath:
    """The link state that carries over between sessions with the same peer."""

    estimate: PathEstimate = field(default_factory=PathEstimate)
    incomplete: Reassembler = field(default_factory=_new_reassembler)


@dataclass(slots=True)
class _QueuedFrame:
    frame: sync_pb2.Frame
    size_bytes: int
    #: Created when the first fragment is sent.
    fragmenter: Fragmenter | None = None


class Transport:
    """Sends and receives one session's packets. `get_peer_path` looks up the saved link state by peer ID."""

    def __init__(self, get_peer_path: Callable[[str], PeerPath]) -> None:
        #: True once the peer's hello is accepted. Only hellos and handshake rejections are sent outside packets.
        self.is_open = False
        self.path = PathEstimate()
        self._get_peer_path = get_peer_path
        self._incomplete = _new_reassembler()
        self._window = SendWindow(self.path)
        self._queues: list[deque[_QueuedFrame]] = [deque() for _ in FramePriority]
        self._waiting_bytes = 0
        self._is_closed = False
        #: Bytes that the peer already has of frames interrupted in an earlier session, by frame digest.
        self._resume_offsets: dict[bytes, int] = {}
        self._received_bytes = self._confirmed_bytes = self._received_ms = 0
        #: The minimum observed one-way delay. It includes the clock offset, and is adjusted for possible drift.
        self._min_transit_ms = math.inf

    def offer(self, peer: str, hello: sync_pb2.Hello) -> None:
        """Restores the saved link state for `peer`, and lists partially received frames in the outgoing hello."""
        peer_path = self._get_peer_path(peer)
        # Use a copy, because an earlier session may still be open and could complete or drop the listed frames.
        self._incomplete = peer_path.incomplete = copy.deepcopy(peer_path.incomplete)
        peer_path.estimate.restart()
        self.path, self._window = peer_path.estimate, SendWindow(peer_path.estimate)
        for digest, size in list(self._incomplete.received_sizes.items())[-len(FramePriority) :]:
            hello.incomplete_frames.add(digest=digest, stored_bytes=size)

    def accept(self, hello: sync_pb2.Hello) -> None:
        """Handles the peer's hello."""
        self.is_open = True
        partial_frames = hello.incomplete_frames[: len(FramePriority)]
        self._resume_offsets = {frame.digest: frame.stored_bytes for frame in partial_frames}

    # Sending.

    @property
    def has_queued_events(self) -> bool:
        """Whether any frames of events are queued."""
        return bool(self._queues[FramePriority.EVENTS] or self._queues[FramePriority.BACKLOG])

    @property
    def has_output(self) -> bool:
        """Whether any frames are queued, or received bytes must be confirmed."""
        unconfirmed_bytes = self._received_bytes - self._confirmed_bytes
        return any(self._queues) or unconfirmed_bytes >= MIN_FRAGMENT_BYTES

    def put(self, frame: sync_pb2.Frame, *, is_backlog: bool = False) -> None:
        """Queues a frame for sending. After `close`, frames are silently dropped.

        Raises:
            PeerTooSlow: If the queue is full. This limits the frames that have no flow control of their own.
        """
        if self._is_closed:
            return
        size_bytes, count = frame.ByteSize(), sum(map(len, self._queues))
        if count >= MAX_WAITING_FRAMES or self._waiting_bytes + size_bytes > MAX_WAITING_BYTES:
            raise PeerTooSlow(f"the peer is reading too slowly: the send queue is full ({count} frames)")
        self._waiting_bytes += size_bytes
        self._queues[_priority(frame, size_bytes, is_backlog)].append(_QueuedFrame(frame, size_bytes))

    def close(self) -> None:
        """Drops all queued frames except messages, such as the goodbye, which then bypass the send window."""
        self._is_closed = True
        for queue in self._queues[FramePriority.MESSAGE + 1 :]:
            queue.clear()

    def next_frame(self, now_ms: int) -> sync_pb2.Frame | None:
        """Returns the next frame to write to the connection, or None. Poll after `put`, `unpack` and `close`."""
        if not self.has_output:
            return None
        messages = self._queues[FramePriority.MESSAGE]
        if messages and (not self.is_open or messages[0].frame.HasField("hello")):
            return self._pop(messages)
        frame = sync_pb2.Frame()
        size_bytes = self._fill(frame.packet) if self.is_open else 0
        if size_bytes:
            self._window.record_sent(size_bytes, now_ms / 1000)
        elif self._received_bytes - self._confirmed_bytes < MIN_FRAGMENT_BYTES:
            return None
        if self._confirmed_bytes < self._received_bytes:
            frame.packet.received_bytes = self._confirmed_bytes = self._received_bytes
            frame.packet.delay_ms = now_ms - self._received_ms
            frame.packet.sent_ms = now_ms
        return frame

    def _fill(self, packet: sync_pb2.Packet) -> int:
        """Fills a packet with small frames and at most one fragment, and returns the number of bytes added.

        Small frames may exceed the send window slightly, so that they need not wait for an acknowledgement.
        """
        available_bytes = self.path.window_bytes - self._window.in_flight_bytes
        if self._is_closed:
            available_bytes = MAX_WAITING_BYTES
        size_bytes = 0
        for queue in self._queues:
            while queue and queue[0].size_bytes <= SMALL_FRAME_BYTES:
                if size_bytes >= min(available_bytes + MAX_FRAGMENT_BYTES, self.path.fragment_bytes):
                    return size_bytes
                size_bytes += queue[0].size_bytes
                packet.frames.append(self._pop(queue).SerializeToString())
            if queue:
                return size_bytes + (self._add_fragment(queue, packet) if available_bytes > 0 else 0)
        return size_bytes

    def _add_fragment(self, queue: deque[_QueuedFrame], packet: sync_pb2.Packet) -> int:
        queued_frame = queue[0]
        if queued_frame.fragmenter is None:
            queued_frame.fragmenter = Fragmenter(_compress(queued_frame.frame.SerializeToString()))
            queued_frame.fragmenter.resume(self._resume_offsets)
            self._resume_offsets.pop(queued_frame.fragmenter.digest, None)
        fragment = queued_frame.fragmenter.next_fragment(self.path.fragment_bytes)
        packet.fragment.CopyFrom(sync_pb2.FrameFragment(**fragment._asdict()))
        if not queued_frame.fragmenter.remaining_bytes:
            self._pop(queue)
        return len(fragment.data)

    def _pop(self, queue: deque[_QueuedFrame]) -> sync_pb2.Frame:
        queued_frame = queue.popleft()
        self._waiting_bytes -= queued_frame.size_bytes
        return queued_frame.frame

    # Receiving.

    def unpack(self, packet: sync_pb2.Packet, now_ms: int) -> list[sync_pb2.Frame]:
        """Processes a packet and returns the frames that it completes. Raises `PeerError` if it is malformed."""
        if packet.received_bytes:
            self._handle_ack(packet, now_ms)
        frames, part = packet.frames[:], packet.fragment
        fragment = Fragment(part.digest, part.total_bytes, part.offset, part.data)
        if size_bytes := sum(map(len, frames)) + len(fragment.data):
            self._received_bytes += size_bytes
            self._received_ms = now_ms
        if len(frames) > MAX_FRAGMENT_BYTES:
            raise PeerError(f"malformed packet: too many frames ({len(frames)})")
        try:
            if packet.HasField("fragment") and (reassembled := self._incomplete.add(fragment)):
                frames.append(_decompress(reassembled))
            return [sync_pb2.Frame.FromString(data) for data in frames]
        except (FragmentError, zstandard.ZstdError, DecodeError) as error:
            raise PeerError(f"malformed packet: {error}") from error

    def _handle_ack(self, packet: sync_pb2.Packet, now_ms: int) -> None:
        """Passes a packet's acknowledgement and queuing delay to the send window (one-way delay as in RFC 6817)."""
        transit_ms = now_ms - packet.sent_ms - MAX_DRIFT * now_ms
        self._min_transit_ms = min(self._min_transit_ms, transit_ms)
        queued_s = (transit_ms - self._min_transit_ms) / 1000
        self._window.record_ack(packet.received_bytes, now_ms / 1000, packet.delay_ms / 1000, queued_s)


def _priority(frame: sync_pb2.Frame, size_bytes: int, is_backlog: bool) -> FramePriority:
    kind = frame.WhichOneof("kind")
    if kind == "batches":
        return FramePriority.BACKLOG if is_backlog else FramePriority.EVENTS
    if kind == "chunk":
        return FramePriority.BLOB
    is_large_write = kind in ("forward", "forward_reply") and size_bytes > MAX_FRAGMENT_BYTES
    return FramePriority.LARGE_WRITE if is_large_write else FramePriority.MESSAGE


def _compress(data: bytes) -> bytes:
    compressed = zstandard.compress(data, COMPRESSION_LEVEL)
    return compressed.ljust(math.ceil(len(data) / MAX_EXPANSION), b"\0")


def _decompress(compressed: bytes) -> bytes:
    """Decompresses a frame after checking the size in its header, which zstd never exceeds."""
    max_bytes = min(MAX_FRAME_BYTES, MAX_EXPANSION * len(compressed))
    if not 0 <= zstandard.frame_content_size(compressed) <= max_bytes:
        raise PeerError(f"a compressed frame must declare a size of at most {max_bytes} bytes")
    return zstandard.ZstdDecompressor().decompress(compressed, allow_extra_data=True)
