"""Credit-based flow control for a sync session, measured in bytes of events."""

from __future__ import annotations

from federation.errors import PeerError
from federation.sync.handshake import CREDIT_BYTES

#: Upper limit on the credit accepted from a peer, because unacknowledged events occupy local memory.
MAX_CREDIT_BYTES = 8 * CREDIT_BYTES


class FlowControl:
    """The send and receive credit of one session."""

    def __init__(self) -> None:
        self._left = 0
        #: Bytes sent whose credit has not been returned yet.
        self.in_flight_bytes = 0
        #: Bytes that the peer may still send.
        self._granted = CREDIT_BYTES

    @property
    def may_send(self) -> bool:
        """Whether another frame may be sent. The last frame may overdraw the credit."""
        return self._left > 0

    @property
    def waiting_bytes(self) -> int:
        """Bytes received from the peer that are not durable yet."""
        return CREDIT_BYTES - self._granted

    def opened(self, size: int) -> None:
        """Sets the initial send credit from the peer's hello."""
        self._left = min(MAX_CREDIT_BYTES, size)

    def sent(self, size: int) -> None:
        """Deducts a sent frame's `size` bytes of events from the send credit."""
        self._left -= size
        self.in_flight_bytes += size

    def replenished(self, size: int) -> None:
        """Records that the peer has returned credit for `size` bytes."""
        self._left = min(MAX_CREDIT_BYTES, self._left + size)
        self.in_flight_bytes = max(0, self.in_flight_bytes - size)

    def received(self, size: int) -> None:
        """Deducts `size` received bytes from the peer's credit. Raises `PeerError` if it had none left."""
        if self._granted <= 0:
            raise PeerError("the peer exceeded its flow-control credit")
        self._granted -= size

    def granted(self, size: int) -> None:
        """Returns credit to the peer for `size` bytes that are now durable."""
        self._granted += size
