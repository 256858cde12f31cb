"""Flow control of one session: the credit granted by each side, in bytes of runs."""

from __future__ import annotations

from federation.errors import PeerError
from federation.sync.handshake import CREDIT_BYTES

#: Largest credit that is used, whatever the peer grants. Unacknowledged events wait in this process's memory.
MAX_CREDIT_BYTES = 8 * CREDIT_BYTES


class Credit:
    """The credit of both directions of one session."""

    def __init__(self) -> None:
        self._left = 0
        #: Bytes sent whose credit has not been returned yet.
        self.in_flight_bytes = 0
        #: Bytes that the peer may still send.
        self._granted = CREDIT_BYTES

    @property
    def may_send(self) -> bool:
        """Tells whether a frame may be sent. The last frame may exceed the credit by its own size."""
        return self._left > 0

    @property
    def waiting_bytes(self) -> int:
        """Bytes from the peer that are not durable here yet."""
        return CREDIT_BYTES - self._granted

    def opened(self, size: int) -> None:
        """Records the peer's first grant, from its hello."""
        self._left = min(MAX_CREDIT_BYTES, size)

    def sent(self, size: int) -> None:
        """Records that a frame with `size` bytes of events is sent."""
        self._left -= size
        self.in_flight_bytes += size

    def replenished(self, size: int) -> None:
        """Records that the peer has returned credit for `size` bytes."""
        self._left = min(MAX_CREDIT_BYTES, self._left + size)
        self.in_flight_bytes = max(0, self.in_flight_bytes - size)

    def received(self, size: int) -> None:
        """Records a frame with `size` bytes of events. Raises `PeerError` if the peer had no credit for it."""
        if self._granted <= 0:
            raise PeerError("the peer exceeded its flow-control credit")
        self._granted -= size

    def granted(self, size: int) -> None:
        """Records that `size` bytes are durable here and their credit is returned."""
        self._granted += size
