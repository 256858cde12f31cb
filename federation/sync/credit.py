"""Credit-based flow control for a sync session, measured in bytes of events."""

from federation.errors import PeerError
from federation.sync.handshake import CREDIT_BYTES

#: Upper limit on the credit accepted from a peer, because unacknowledged events occupy local memory.
MAX_CREDIT_BYTES = 8 * CREDIT_BYTES


class FlowControl:
    """The send and receive credit of one session."""

    def __init__(self) -> None:
        self._send_credit_bytes = 0
        #: Bytes sent whose credit has not been returned yet.
        self.in_flight_bytes = 0
        #: Bytes that the peer may still send.
        self._receive_credit_bytes = CREDIT_BYTES

    @property
    def can_send(self) -> bool:
        """Whether another frame may be sent. The last frame may overdraw the credit."""
        return self._send_credit_bytes > 0

    @property
    def waiting_bytes(self) -> int:
        """Bytes received from the peer that are not durable yet."""
        return CREDIT_BYTES - self._receive_credit_bytes

    def set_initial(self, size_bytes: int) -> None:
        """Sets the initial send credit from the peer's hello."""
        self._send_credit_bytes = min(MAX_CREDIT_BYTES, size_bytes)

    def record_sent(self, size_bytes: int) -> None:
        """Deducts a sent frame's `size_bytes` bytes of events from the send credit."""
        self._send_credit_bytes -= size_bytes
        self.in_flight_bytes += size_bytes

    def replenish(self, size_bytes: int) -> None:
        """Records that the peer has returned credit for `size_bytes` bytes."""
        self._send_credit_bytes = min(MAX_CREDIT_BYTES, self._send_credit_bytes + size_bytes)
        self.in_flight_bytes = max(0, self.in_flight_bytes - size_bytes)

    def record_received(self, size_bytes: int) -> None:
        """Deducts `size_bytes` received bytes from the peer's credit. Raises `PeerError` if it had none left."""
        if self._receive_credit_bytes <= 0:
            raise PeerError("the peer exceeded its flow-control credit")
        self._receive_credit_bytes -= size_bytes

    def grant(self, size: int) -> None:
        """Returns credit to the peer for `size` bytes that are now durable."""
        self._receive_credit_bytes += size
