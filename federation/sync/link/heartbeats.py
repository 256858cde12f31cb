"""Sync session heartbeats, which detect a dead peer and measure its clock offset."""

from __future__ import annotations

from federation.sync.link.peer_clock import PeerClock
from federation.sync.link.transport import Transport
from souverix.internal.v1 import sync_pb2

#: Number of silent heartbeat intervals after which a peer times out. Slow links get a longer timeout.
MAX_MISSED_HEARTBEATS = 3


class Heartbeats:
    """The heartbeat state of one session. In all methods, `now_ms` is monotonic time and `clock` is the HLC."""

    def __init__(self, transport: Transport, interval_ms: int, peer_interval_ms: int) -> None:
        #: True from the peer's hello until it reports that its backlog is empty.
        self.peer_has_backlog = False
        self._interval_ms = interval_ms
        self._silence_ms = MAX_MISSED_HEARTBEATS * peer_interval_ms
        self._transport = transport
        self._clock = PeerClock(self._silence_ms)
        self._sent_ms = self._heard_ms = 0
        #: When the local hello was sent (cleared by the next incoming frame), and the resulting round-trip time.
        self._greeted_ms: int | None = None
        self._handshake_ms: int | None = None
        #: The peer's last ping, and when it arrived.
        self._ping_ms = self._pinged_ms = 0

    def opened(self, now_ms: int) -> None:
        """Starts the timers."""
        self._sent_ms = self._heard_ms = now_ms

    def greet(self, hello: sync_pb2.Hello, now_ms: int) -> None:
        """Marks the outgoing hello as the first ping."""
        hello.ping_ms = self._greeted_ms = self._sent_ms = now_ms

    def heard(self, now_ms: int) -> None:
        """Records activity from the peer. Even a fragment of a frame counts."""
        self._heard_ms = now_ms
        if self._greeted_ms is not None:
            self._handshake_ms, self._greeted_ms = now_ms - self._greeted_ms, None
            self._transport.path.note_round_trip(self._handshake_ms / 1000, now_ms / 1000)

    def take_hello(self, hello: sync_pb2.Hello, now_ms: int) -> None:
        """Handles the peer's hello. A parent's hello is also the response to the first ping."""
        self.peer_has_backlog = True
        self._ping_ms, self._pinged_ms = hello.ping_ms, now_ms
        self._clock.note(hello.clock, now_ms, self._handshake_ms)

    def take(self, heartbeat: sync_pb2.Heartbeat, now_ms: int) -> None:
        """Handles the peer's heartbeat."""
        self._ping_ms, self._pinged_ms = heartbeat.ping_ms, now_ms
        self.peer_has_backlog = heartbeat.has_backlog
        round_trip_ms = now_ms - heartbeat.pong_ms - heartbeat.pong_delay_ms
        self._clock.note(heartbeat.clock, now_ms, round_trip_ms)

    def timed_out(self, now_ms: int) -> int | None:
        """Returns how long the peer has been silent, in milliseconds, if it has timed out, or None otherwise.

        A timeout also increases the timeout of the next session.
        """
        path, silent_ms = self._transport.path, now_ms - self._heard_ms
        if silent_ms / 1000 < path.silence_limit_s(self._silence_ms / 1000):
            return None
        path.note_timeout()
        return silent_ms

    def is_due(self, now_ms: int) -> bool:
        """Returns whether a heartbeat is due. Other frames are no substitute, because they carry no timestamp."""
        return now_ms - self._sent_ms >= self._interval_ms

    def frame(self, now_ms: int, clock: int, *, level: bool, has_backlog: bool) -> sync_pb2.Frame:
        """Builds a heartbeat frame and restarts the heartbeat interval.

        Args:
            now_ms: The current monotonic time.
            clock: The current HLC timestamp.
            in_sync: Whether the peer has acknowledged everything that this side has to send.
            has_backlog: Whether events are waiting to be sent.
        """
        self._sent_ms = now_ms
        heartbeat = sync_pb2.Heartbeat(
            clock=clock,
            ping_ms=now_ms,
            pong_ms=self._ping_ms,
            pong_delay_ms=now_ms - self._pinged_ms,
            level=level,
            has_backlog=has_backlog,
        )
        return sync_pb2.Frame(heartbeat=heartbeat)

    def peer_clock_ms(self, now_ms: int, own_ms: int) -> int | None:
        """Estimates the peer's wall-clock time (see `PeerClock.time_ms`)."""
        return self._clock.time_ms(now_ms, own_ms)
