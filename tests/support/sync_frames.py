"""Unpacks the packets of a sync stream, for tests that act as a child controller."""

from collections import deque

from federation.sync.link.transport import PeerPath, Transport
from souverix.internal.v1 import sync_pb2


class Unpacker:
    """The receiving end of one stream."""

    def __init__(self) -> None:
        #: Complete frames that the test has not read yet.
        self.frames: deque[sync_pb2.Frame] = deque()
        self._transport = Transport(lambda peer: PeerPath())

    def add(self, frame: sync_pb2.Frame) -> sync_pb2.Frame | None:
        """Adds a frame from the stream. Returns the acknowledgement to send back, if one is due."""
        is_packet = frame.HasField("packet")
        self.frames.extend(self._transport.unpack(frame.packet, 0) if is_packet else [frame])
        return self._transport.next_frame(0)
