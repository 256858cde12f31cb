"""Sync session heartbeats, which detect a dead peer and measure its clock offset."""

import math
from collections import deque
from operator import itemgetter

from federation.events.clock import hlc_to_ms
from federation.sync.link.transport import Transport
from souverix.internal.v1 import sync_pb2

#: Number of silent heartbeat intervals after which a peer times out. Slow links get a longer timeout.
MAX_MISSED_HEARTBEATS = 3

#: Number of samples kept. They span less than a minute of heartbeats, so clock drift is negligible.
CLOCK_SAMPLES = 8


class PeerClock:
    """Estimates a peer's clock from the timestamps in its frames.

    A frame is created after the ping that it answers was sent, and before it arrives. As in NTP (RFC 5905), each sample
    therefore bounds the peer's clock to a range as wide as the round trip. Network delay widens the range but does not
    bias it. `now_ms` is monotonic time, so local wall-clock changes do not affect the samples.
    """

    def __init__(self, max_delay_ms: int) -> None:
        """`max_delay_ms` is the assumed maximum delay of a frame whose round-trip time is unknown."""
        self._max_delay_ms = max_delay_ms
        #: Each sample's minimum and maximum offset of the peer's clock from the local monotonic clock.
        self._ranges_ms: deque[tuple[int, float]] = deque(maxlen=CLOCK_SAMPLES)

    def add_sample(self, peer_clock: int, now_ms: int, round_trip_ms: int | None) -> None:
        """Adds a sample from the HLC timestamp of a frame that just arrived. `round_trip_ms` is None if unknown."""
        min_offset_ms = hlc_to_ms(peer_clock) - now_ms
        max_offset_ms = math.inf if round_trip_ms is None else min_offset_ms + max(0, round_trip_ms)
        assumed_max_ms = min_offset_ms + self._max_delay_ms if round_trip_ms is None else max_offset_ms
        if any(low > assumed_max_ms or high < min_offset_ms for low, high in self._ranges_ms):
            self._ranges_ms.clear()  # The peer's clock has jumped.
        self._ranges_ms.append((min_offset_ms, max_offset_ms))

    def time_ms(self, now_ms: int, own_ms: int) -> int | None:
        """Returns the peer's time in milliseconds since the epoch, or None if there are not enough samples.

        Of the times that fit the samples, the one closest to `own_ms` is returned. Any difference from `own_ms` is
        therefore real skew, and not an effect of a slow link.
        """
        if not self._ranges_ms:
            return None
        earliest_ms = now_ms + max(self._ranges_ms)[0]
        if own_ms <= earliest_ms:
            return earliest_ms
        latest_ms = now_ms + min(self._ranges_ms, key=itemgetter(1))[1]
        return min(own_ms, int(latest_ms)) if latest_ms < math.inf else None


class Heartbeats:
    """The heartbeat state of one session. In all methods, `now_ms` is monotonic time and `clock` is the HLC."""

    def __init__(self, transport: Transport, interval_ms: int, peer_interval_ms: int) -> None:
        #: True from the peer's hello until it reports that its backlog is empty.
        self.peer_has_backlog = False
        #: Whether the peer cannot record or send the state of its nodes.
        self.is_peer_stalled = False
        self._interval_ms = interval_ms
        self._silence_ms = MAX_MISSED_HEARTBEATS * peer_interval_ms
        self._transport = transport
        self._clock = PeerClock(self._silence_ms)
        self._sent_ms = self._last_activity_ms = 0
        #: When the local hello was sent (cleared by the next incoming frame), and the resulting round-trip time.
        self._hello_sent_ms: int | None = None
        self._handshake_ms: int | None = None
        #: The peer's last ping, and when it arrived.
        self._ping_ms = self._ping_received_ms = 0

    def start(self, now_ms: int) -> None:
        """Starts the timers."""
        self._sent_ms = self._last_activity_ms = now_ms

    def mark_hello(self, hello: sync_pb2.Hello, now_ms: int) -> None:
        """Marks the outgoing hello as the first ping."""
        hello.ping_ms = self._hello_sent_ms = self._sent_ms = now_ms

    def record_activity(self, now_ms: int) -> None:
        """Records activity from the peer. Even a fragment of a frame counts."""
        self._last_activity_ms = now_ms
        if self._hello_sent_ms is not None:
            self._handshake_ms, self._hello_sent_ms = now_ms - self._hello_sent_ms, None
            self._transport.path.record_round_trip(self._handshake_ms / 1000, now_ms / 1000)

    def handle_hello(self, hello: sync_pb2.Hello, now_ms: int) -> None:
        """Handles the peer's hello. A parent's hello is also the response to the first ping."""
        self.peer_has_backlog = True
        self._ping_ms, self._ping_received_ms = hello.ping_ms, now_ms
        self._clock.add_sample(hello.clock, now_ms, self._handshake_ms)

    def handle_heartbeat(self, heartbeat: sync_pb2.Heartbeat, now_ms: int) -> None:
        """Handles the peer's heartbeat."""
        self._ping_ms, self._ping_received_ms = heartbeat.ping_ms, now_ms
        self.peer_has_backlog = heartbeat.has_backlog
        self.is_peer_stalled = heartbeat.is_stalled
        round_trip_ms = now_ms - heartbeat.pong_ms - heartbeat.pong_delay_ms
        self._clock.add_sample(heartbeat.clock, now_ms, round_trip_ms)

    def check_timeout(self, now_ms: int) -> int | None:
        """Returns the milliseconds since the peer's last activity if it has timed out, or None otherwise.

        After a timeout, the next session with this peer uses a longer timeout.
        """
        path, silent_ms = self._transport.path, now_ms - self._last_activity_ms
        if silent_ms / 1000 < path.silence_limit_s(self._silence_ms / 1000):
            return None
        path.record_timeout()
        return silent_ms

    def is_due(self, now_ms: int) -> bool:
        """Returns whether a heartbeat is due. Heartbeats are sent even on a busy link, because they carry the clock."""
        return now_ms - self._sent_ms >= self._interval_ms

    @property
    def next_timer_ms(self) -> int:
        """The earliest time at which a heartbeat can become due or the peer can time out."""
        return min(self._sent_ms + self._interval_ms, self._last_activity_ms + self._silence_ms)

    def build_frame(
        self, now_ms: int, clock: int, *, in_sync: bool, has_backlog: bool, is_stalled: bool
    ) -> sync_pb2.Frame:
        """Builds a heartbeat frame and restarts the heartbeat interval.

        Args:
            now_ms: The current monotonic time.
            clock: The current HLC timestamp.
            in_sync: Whether the peer has acknowledged everything that this side has to send.
            has_backlog: Whether events are waiting to be sent.
            is_stalled: Whether this side cannot record or send the state of its nodes.
        """
        self._sent_ms = now_ms
        heartbeat = sync_pb2.Heartbeat(
            clock=clock,
            ping_ms=now_ms,
            pong_ms=self._ping_ms,
            pong_delay_ms=now_ms - self._ping_received_ms,
            level=in_sync,
            has_backlog=has_backlog,
            is_stalled=is_stalled,
        )
        return sync_pb2.Frame(heartbeat=heartbeat)

    def peer_clock_ms(self, now_ms: int, own_ms: int) -> int | None:
        """Estimates the peer's wall-clock time (see `PeerClock.time_ms`)."""
        return self._clock.time_ms(now_ms, own_ms)
