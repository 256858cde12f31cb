"""Limits how many bytes a node has in flight, for links with little bandwidth.

A stream accepts bytes long before they arrive: they wait in buffers, and the answer to a heartbeat comes behind all of
them. Without a limit, a backlog would delay its own node's heartbeats for longer than a lease. So the window is
measured by the answers to heartbeats. The module is sans-IO: times are arguments.
"""

from __future__ import annotations

INITIAL_BYTES = 32 * 1024
"""Window before the first measurement: half a lease of the default ten seconds at 50 kbit/s."""

MIN_BYTES = 4 * 1024
"""Smallest window. Below it, the overhead of frames would exceed their content."""

MAX_BYTES = 256 * 1024
"""Largest window: two chunks of a backlog, as much as a satellite link carries in one round trip."""

GROW_BELOW_SHARE = 1 / 5
"""Fraction of the lease TTL. If at least half a window was queued for no longer than this, the window doubles.

A full new window then takes at most four fifths of the TTL.
"""

SHRINK_ABOVE_SHARE = 1 / 2
"""Fraction of the lease TTL. If data was queued for longer than this, the window is halved."""


class CongestionWindow:
    """The window of one network path. It outlives a link, because the next link most likely takes the same path."""

    def __init__(self) -> None:
        self._size_bytes = INITIAL_BYTES
        #: Bytes sent before the heartbeat that waits for its answer, and after it.
        self._bytes_before_ping = 0
        self._bytes_after_ping = 0
        self._ping_ms: int | None = None
        #: The shortest answer time of this link. This is its latency, which is no sign of low bandwidth.
        self._delay_s = float("inf")

    @property
    def piece_bytes(self) -> int:
        """The size for parts of large data: half the window, so that two parts fit in flight."""
        return self._size_bytes // 2

    @property
    def has_room(self) -> bool:
        """Whether more may be sent. One frame may exceed the window, so that a large frame can be sent at all."""
        return self._bytes_before_ping + self._bytes_after_ping < self._size_bytes

    @property
    def needs_heartbeat(self) -> bool:
        """Whether a heartbeat must be sent now, because its answer tells what has arrived."""
        return self._ping_ms is None and self._bytes_before_ping >= self.piece_bytes

    def sent(self, size: int) -> None:
        """Count `size` bytes as in flight."""
        if self._ping_ms is None:
            self._bytes_before_ping += size
        else:
            self._bytes_after_ping += size

    def pinged(self, ping_ms: int) -> None:
        """Record a heartbeat with its time, sent after these bytes."""
        if self._ping_ms is None:
            self._ping_ms = ping_ms

    def answered(self, ping_ms: int, now_s: float, lease_ttl_s: float) -> None:
        """Process the answer to a heartbeat: all that was sent before it has arrived.

        One answer may stand for earlier heartbeats, too.
        """
        if self._ping_ms is None or ping_ms < self._ping_ms:
            return
        took_s = now_s - self._ping_ms / 1000
        self._delay_s = min(self._delay_s, took_s)
        waited_s = took_s - self._delay_s
        if waited_s > lease_ttl_s * SHRINK_ABOVE_SHARE:
            self._size_bytes = max(MIN_BYTES, self._size_bytes // 2)
        elif (
            self._bytes_before_ping >= self.piece_bytes
            and waited_s <= lease_ttl_s * GROW_BELOW_SHARE
        ):
            self._size_bytes = min(MAX_BYTES, self._size_bytes * 2)
        self._bytes_before_ping, self._bytes_after_ping, self._ping_ms = (
            self._bytes_after_ping,
            0,
            None,
        )

    def reset(self) -> None:
        """Reset after the link was lost. If the window was full, it is halved: the bandwidth may have been too low."""
        if not self.has_room:
            self._size_bytes = max(MIN_BYTES, self._size_bytes // 2)
        self._bytes_before_ping, self._bytes_after_ping, self._ping_ms = 0, 0, None
        self._delay_s = float("inf")
