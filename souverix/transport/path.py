"""Estimates a network path's round-trip time (RTT) and bandwidth, and derives the send window and timeouts.

A stream accepts data long before delivering it, and urgent messages queue behind that buffered data. The sender
therefore aims to keep only the bandwidth-delay product in flight, plus about a second of queue. Like TCP Vegas and
LEDBAT (RFC 6817), it measures the queueing delay as the acknowledgement time minus the minimum RTT.

For example, on a path with a minimum RTT of 0.8 s, 40 kB in flight is acknowledged after 4 s. The rate is 10 kB/s, and
the queueing delay of 3.2 s exceeds the allowed 1.2 s. The window shrinks to 20 kB: 1.25 times the bandwidth-delay
product of 8 kB, plus 10 kB of queue.
"""

from collections import deque
from typing import NamedTuple

#: Window before the first measurement: four seconds at 32 kbit/s.
INITIAL_WINDOW_BYTES = 16 * 1024

#: Minimum window: two fragments, so that one is in transit while the other is being acknowledged.
MIN_WINDOW_BYTES = 4 * 1024

#: Maximum window, enough for 50 Mbit/s over a geostationary satellite link.
MAX_WINDOW_BYTES = 4 * 1024 * 1024

#: Minimum fragment size. TCP, TLS, HTTP/2 and gRPC headers add about 10% at this size.
MIN_FRAGMENT_BYTES = 2 * 1024

#: Maximum fragment size, equal to one TLS record. It also applies to fast paths, which can slow down at any time.
MAX_FRAGMENT_BYTES = 16 * 1024

#: Allowed queueing delay, in addition to a quarter of the RTT.
QUEUE_S = 1.0

#: Maximum queued bytes. This limits the delay for urgent messages when a fast path suddenly slows down.
MAX_QUEUE_BYTES = 128 * 1024

#: Age at which the minimum RTT is measured again, because the route may have changed.
MIN_ROUND_TRIP_TTL_S = 10.0

#: Number of retransmission timeouts without data before a link is considered dead. It lets TCP retransmit twice.
SILENT_TIMEOUTS = 4

#: Cap on the measured idle timeout, so that a peer cannot keep a dead link open by responding slowly.
MAX_SILENCE_S = 120.0


class PathEstimate:
    """Estimates for one direction of a network path. They outlive a link, as the next link likely uses the
    same path.
    """

    __slots__ = (
        "_backoff",
        "_min_measured_s",
        "_variation_s",
        "bytes_per_s",
        "min_round_trip_s",
        "round_trip_s",
        "window_bytes",
    )

    def __init__(self) -> None:
        #: The smoothed RTT, including queueing delay. None before the first measurement.
        self.round_trip_s: float | None = None
        #: The RTT without queueing delay. None before the first measurement.
        self.min_round_trip_s: float | None = None
        #: The observed delivery rate, which is a lower bound on capacity. None before the first measurement.
        self.bytes_per_s: float | None = None
        #: The maximum number of bytes in flight.
        self.window_bytes = INITIAL_WINDOW_BYTES
        self._variation_s = 0.0
        self._min_measured_s = 0.0
        self._backoff = 1

    @property
    def fragment_bytes(self) -> int:
        """The fragment size for large messages: a quarter of the window, within the fragment size limits."""
        return max(MIN_FRAGMENT_BYTES, min(MAX_FRAGMENT_BYTES, self.window_bytes // 4))

    @property
    def timeout_s(self) -> float:
        """The response timeout for a small message (the RTO of RFC 6298), or 0 before the first measurement."""
        return (self.round_trip_s or 0.0) + 4 * self._variation_s

    def silence_limit_s(self, floor_s: float) -> float:
        """Returns the link's idle timeout. `floor_s` is the timeout on a fast path."""
        limit_s = max(floor_s, SILENT_TIMEOUTS * self.timeout_s) * self._backoff
        return max(floor_s, min(limit_s, MAX_SILENCE_S))

    def transfer_s(self, size_bytes: int) -> float:
        """Returns the estimated time in seconds until a message of `size_bytes` is acknowledged."""
        return self.timeout_s + (size_bytes / self.bytes_per_s if self.bytes_per_s else 0.0)

    def record_round_trip(self, elapsed_s: float, now_s: float) -> None:
        """Records the RTT of a small message that had no data queued ahead of it."""
        self._update_smoothed_rtt(elapsed_s)
        self._update_min_round_trip(elapsed_s, now_s, may_rise=True)

    def record_delivery(
        self, in_flight_bytes: int, elapsed_s: float, now_s: float, return_queue_s: float = 0.0
    ) -> None:
        """Updates the estimates and the window from an acknowledgement.

        Args:
            in_flight_bytes: The acknowledged message's size, plus the data in flight when it was sent.
            elapsed_s: The time between sending the message and receiving its acknowledgement.
            now_s: The current monotonic time.
            return_queue_s: The time that the acknowledgement spent queued behind the peer's own data. It is subtracted,
                because it belongs to the opposite direction.
        """
        self._update_smoothed_rtt(elapsed_s)
        if return_queue_s:
            elapsed_s = max(elapsed_s - return_queue_s, min(elapsed_s, self.min_round_trip_s or elapsed_s))
        is_small = in_flight_bytes < MIN_FRAGMENT_BYTES
        is_drained = in_flight_bytes <= MIN_WINDOW_BYTES + MIN_FRAGMENT_BYTES
        may_rise = is_small or (is_drained and self.window_bytes == MIN_WINDOW_BYTES)
        base_s = self._update_min_round_trip(elapsed_s, now_s, may_rise=may_rise)
        if is_small:
            return
        bytes_per_s = in_flight_bytes / max(elapsed_s, 0.001)
        queued_s, allowed_s = elapsed_s - base_s, QUEUE_S + base_s / 4
        target_bytes = bytes_per_s * base_s * 1.25 + min(bytes_per_s * QUEUE_S, MAX_QUEUE_BYTES)
        was_busy = queued_s > allowed_s or 2 * in_flight_bytes >= self.window_bytes
        self.bytes_per_s = bytes_per_s if was_busy else max(bytes_per_s, self.bytes_per_s or 0.0)
        if queued_s > allowed_s:
            window = min(self.window_bytes, target_bytes)
        else:
            # If nothing queued, the path may have much more capacity than was used.
            is_idle = queued_s < base_s / 8
            doubled_bytes = 2 * in_flight_bytes
            window = max(self.window_bytes, doubled_bytes if is_idle else min(doubled_bytes, target_bytes))
        self.window_bytes = int(max(MIN_WINDOW_BYTES, min(MAX_WINDOW_BYTES, window)))

    def restart(self) -> None:
        """Prepares for a new link, which may be much slower than the last one, as when a ship has left port.

        A slow path is remembered, but a fast one must prove itself again. That costs little, because a new TCP
        connection starts with a similar window.
        """
        self.window_bytes = min(self.window_bytes, INITIAL_WINDOW_BYTES)
        if self.bytes_per_s is not None and self.bytes_per_s * QUEUE_S > INITIAL_WINDOW_BYTES:
            self.bytes_per_s = None

    def record_timeout(self) -> None:
        """Records an idle timeout, which may mean that the path has slowed down.

        Shrinks the window, and doubles the idle timeout until the next measurement (RFC 6298, section 5.5).
        """
        self.window_bytes = max(MIN_WINDOW_BYTES, min(INITIAL_WINDOW_BYTES, self.window_bytes // 2))
        self._backoff = min(2 * self._backoff, 64)

    def _update_smoothed_rtt(self, elapsed_s: float) -> None:
        self._backoff = 1
        if self.round_trip_s is None:
            self.round_trip_s, self._variation_s = elapsed_s, elapsed_s / 2
        else:
            self._variation_s += (abs(self.round_trip_s - elapsed_s) - self._variation_s) / 4
            self.round_trip_s += (elapsed_s - self.round_trip_s) / 8

    def _update_min_round_trip(self, elapsed_s: float, now_s: float, *, may_rise: bool) -> float:
        """Updates and returns the minimum RTT. Only a sample not delayed by our own data (`may_rise`) can raise it."""
        has_expired = may_rise and now_s - self._min_measured_s > MIN_ROUND_TRIP_TTL_S
        if self.min_round_trip_s is None or elapsed_s <= self.min_round_trip_s or has_expired:
            self.min_round_trip_s, self._min_measured_s = elapsed_s, now_s
        return self.min_round_trip_s


class _SentMessage(NamedTuple):
    total_bytes: int
    in_flight_bytes: int
    at_s: float


class SendWindow:
    """Tracks the bytes in flight on one link, and feeds their acknowledgements to the path estimate."""

    __slots__ = ("_acknowledged_bytes", "_path", "_unacknowledged", "sent_bytes")

    def __init__(self, path: PathEstimate) -> None:
        #: The total number of bytes sent on this link.
        self.sent_bytes = 0
        self._path = path
        self._acknowledged_bytes = 0
        self._unacknowledged: deque[_SentMessage] = deque(maxlen=MAX_WINDOW_BYTES // MIN_FRAGMENT_BYTES)

    @property
    def in_flight_bytes(self) -> int:
        """The number of bytes sent but not yet acknowledged."""
        return self.sent_bytes - self._acknowledged_bytes

    @property
    def has_capacity(self) -> bool:
        """Whether another message may be sent. That message may overshoot the window."""
        return self.in_flight_bytes < self._path.window_bytes

    def record_sent(self, size_bytes: int, now_s: float) -> None:
        """Records a message as in flight."""
        self.sent_bytes += size_bytes
        self._unacknowledged.append(_SentMessage(self.sent_bytes, self.in_flight_bytes, now_s))

    def record_ack(self, total_bytes: int, now_s: float, delay_s: float = 0.0, return_queue_s: float = 0.0) -> None:
        """Records a cumulative acknowledgement.

        Args:
            total_bytes: The number of bytes that the peer has received on this link. For a ping reply, this is the
                value of `sent_bytes` when the ping was sent.
            now_s: The current monotonic time.
            delay_s: How long the peer delayed the acknowledgement.
            return_queue_s: See `PathEstimate.record_delivery`.
        """
        self._acknowledged_bytes = max(self._acknowledged_bytes, min(total_bytes, self.sent_bytes))
        last_acked = None
        while self._unacknowledged and self._unacknowledged[0].total_bytes <= total_bytes:
            last_acked = self._unacknowledged.popleft()
        if last_acked is not None:
            elapsed_s = max(0.0, now_s - last_acked.at_s - delay_s)
            self._path.record_delivery(last_acked.in_flight_bytes, elapsed_s, now_s, return_queue_s)
