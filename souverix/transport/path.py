"""Estimates the round trip and rate of a network path, and derives a link's limits from them.

A stream accepts bytes long before they arrive. They wait in buffers, and everything urgent waits behind them. So the
sender keeps only as much in flight as fills the path, plus a short queue. It sees the queue as the time by which an
acknowledgement is later than the shortest round trip, as TCP Vegas and LEDBAT (RFC 6817) do.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

#: Window before the first measurement: four seconds at 32 kbit/s.
INITIAL_WINDOW_BYTES = 16 * 1024

#: Smallest window: two fragments, so that one travels while the other is acknowledged.
MIN_WINDOW_BYTES = 4 * 1024

#: Largest window: 50 Mbit/s over a geostationary satellite.
MAX_WINDOW_BYTES = 4 * 1024 * 1024

#: Smallest fragment. The headers of TCP, TLS, HTTP/2 and gRPC add a tenth to it.
MIN_FRAGMENT_BYTES = 2 * 1024

#: Largest fragment, also on a fast path, because its rate may drop at any time. It is the size of a TLS record.
MAX_FRAGMENT_BYTES = 16 * 1024

#: Time that bytes may wait in queues, in addition to a quarter of the round trip.
QUEUE_S = 1.0

#: Most bytes that may wait in queues. If a fast path becomes slow, urgent messages wait behind them once.
MAX_QUEUE_BYTES = 128 * 1024

#: Age at which the shortest round trip is measured anew, because the route may have changed.
MIN_ROUND_TRIP_TTL_S = 10.0

#: A link is silent for this many timeouts before it counts as dead, so that TCP can retransmit twice.
SILENT_TIMEOUTS = 4

#: No measurement raises a limit for silence above this, so a peer cannot keep a dead link's place by answering late.
MAX_SILENCE_S = 120.0


class PathEstimate:
    """One direction of a network path. It outlives a link, because the next link most likely takes the same path."""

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
        #: The smoothed round trip, with the time in queues. None before the first measurement.
        self.round_trip_s: float | None = None
        #: The round trip without queues. None before the first measurement.
        self.min_round_trip_s: float | None = None
        #: The rate at which the path has delivered bytes. It may carry more. None before the first measurement.
        self.bytes_per_s: float | None = None
        #: How many bytes may be in flight.
        self.window_bytes = INITIAL_WINDOW_BYTES
        self._variation_s = 0.0
        self._min_measured_s = 0.0
        self._backoff = 1

    @property
    def fragment_bytes(self) -> int:
        """The size for fragments of large messages: a quarter of the window."""
        return max(MIN_FRAGMENT_BYTES, min(MAX_FRAGMENT_BYTES, self.window_bytes // 4))

    @property
    def timeout_s(self) -> float:
        """The time within which a small message is answered (RTO of RFC 6298); 0 before the first measurement."""
        return (self.round_trip_s or 0.0) + 4 * self._variation_s

    def silence_limit_s(self, floor_s: float) -> float:
        """Returns how long a link may be silent. `floor_s` is the limit on a fast path."""
        limit_s = max(floor_s, SILENT_TIMEOUTS * self.timeout_s) * self._backoff
        return max(floor_s, min(limit_s, MAX_SILENCE_S))

    def transfer_s(self, size_bytes: int) -> float:
        """Returns the time within which a message of this size is acknowledged, as far as the path is measured."""
        return self.timeout_s + (size_bytes / self.bytes_per_s if self.bytes_per_s else 0.0)

    def note_round_trip(self, took_s: float, now_s: float) -> None:
        """Records the time that the answer to a small message took, with nothing sent ahead of it."""
        self._smooth(took_s)
        self._note_minimum(took_s, now_s, may_rise=True)

    def note_delivery(
        self, in_flight_bytes: int, took_s: float, now_s: float, return_queue_s: float = 0.0
    ) -> None:
        """Records the time that an acknowledgement took. `in_flight_bytes` includes the acknowledged message, and all
        that was unacknowledged when it was sent. The acknowledgement waited `return_queue_s` behind the peer's own
        data, which says nothing about this direction.
        """
        self._smooth(took_s)
        if return_queue_s:
            took_s = max(took_s - return_queue_s, min(took_s, self.min_round_trip_s or took_s))
        is_small = in_flight_bytes < MIN_FRAGMENT_BYTES
        is_drained = in_flight_bytes <= MIN_WINDOW_BYTES + MIN_FRAGMENT_BYTES
        may_rise = is_small or (is_drained and self.window_bytes == MIN_WINDOW_BYTES)
        base_s = self._note_minimum(took_s, now_s, may_rise=may_rise)
        if is_small:
            return
        rate = in_flight_bytes / max(took_s, 0.001)
        queued_s, allowed_s = took_s - base_s, QUEUE_S + base_s / 4
        fitting = rate * base_s * 1.25 + min(rate * QUEUE_S, MAX_QUEUE_BYTES)
        was_busy = queued_s > allowed_s or 2 * in_flight_bytes >= self.window_bytes
        self.bytes_per_s = rate if was_busy else max(rate, self.bytes_per_s or 0.0)
        if queued_s > allowed_s:
            window = min(self.window_bytes, fitting)
        else:
            # Without a queue, the path may carry much more than it was given.
            is_idle = queued_s < base_s / 8
            doubled = 2 * in_flight_bytes
            window = max(self.window_bytes, doubled if is_idle else min(doubled, fitting))
        self.window_bytes = int(max(MIN_WINDOW_BYTES, min(MAX_WINDOW_BYTES, window)))

    def note_timeout(self) -> None:
        """Records that a link ended in silence. The path may have become slow: the window starts small again, and the
        limit for silence is doubled until the next measurement (RFC 6298, 5.5).
        """
        self.window_bytes = max(MIN_WINDOW_BYTES, min(INITIAL_WINDOW_BYTES, self.window_bytes // 2))
        self._backoff = min(2 * self._backoff, 64)

    def _smooth(self, took_s: float) -> None:
        self._backoff = 1
        if self.round_trip_s is None:
            self.round_trip_s, self._variation_s = took_s, took_s / 2
        else:
            self._variation_s += (abs(self.round_trip_s - took_s) - self._variation_s) / 4
            self.round_trip_s += (took_s - self.round_trip_s) / 8

    def _note_minimum(self, took_s: float, now_s: float, *, may_rise: bool) -> float:
        """Returns the shortest round trip. It rises only by a measurement that our own bytes did not delay."""
        has_expired = may_rise and now_s - self._min_measured_s > MIN_ROUND_TRIP_TTL_S
        if self.min_round_trip_s is None or took_s <= self.min_round_trip_s or has_expired:
            self.min_round_trip_s, self._min_measured_s = took_s, now_s
        return self.min_round_trip_s


class _Sent(NamedTuple):
    total_bytes: int
    in_flight_bytes: int
    at_s: float


class SendWindow:
    """The bytes in flight on one link. Their acknowledgements measure the path."""

    __slots__ = ("_acknowledged_bytes", "_path", "_unacknowledged", "sent_bytes")

    def __init__(self, path: PathEstimate) -> None:
        #: All bytes that were sent on this link.
        self.sent_bytes = 0
        self._path = path
        self._acknowledged_bytes = 0
        self._unacknowledged: deque[_Sent] = deque(maxlen=MAX_WINDOW_BYTES // MIN_FRAGMENT_BYTES)

    @property
    def in_flight_bytes(self) -> int:
        """The bytes that are sent and not acknowledged."""
        return self.sent_bytes - self._acknowledged_bytes

    @property
    def has_room(self) -> bool:
        """Whether more may be sent. The last message may exceed the window."""
        return self.in_flight_bytes < self._path.window_bytes

    def sent(self, size_bytes: int, now_s: float) -> None:
        """Counts a message as in flight."""
        self.sent_bytes += size_bytes
        self._unacknowledged.append(_Sent(self.sent_bytes, self.in_flight_bytes, now_s))

    def acknowledged(
        self, total_bytes: int, now_s: float, delay_s: float = 0.0, return_queue_s: float = 0.0
    ) -> None:
        """Records that the first `total_bytes` of the link have arrived, and that the peer waited `delay_s` before it
        said so. A peer may say so in bytes, or by answering a ping that was sent when `sent_bytes` had this value.
        See `PathEstimate.note_delivery` for `return_queue_s`.
        """
        self._acknowledged_bytes = max(self._acknowledged_bytes, min(total_bytes, self.sent_bytes))
        last = None
        while self._unacknowledged and self._unacknowledged[0].total_bytes <= total_bytes:
            last = self._unacknowledged.popleft()
        if last is not None:
            took_s = max(0.0, now_s - last.at_s - delay_s)
            self._path.note_delivery(last.in_flight_bytes, took_s, now_s, return_queue_s)
