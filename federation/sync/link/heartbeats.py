"""The heartbeats of one session: when one is due, when the peer counts as gone, and what its clock shows."""

from __future__ import annotations

from federation.sync.link.peer_clock import PeerClock
from federation.sync.link.transport import Transport
from souverix.internal.v1 import sync_pb2

#: A peer that is silent for this many of its heartbeat intervals counts as gone, unless the path needs more time.
SILENT_HEARTBEATS = 3


class Heartbeats:
    """`now_ms` is monotonic time, `clock` the hybrid clock."""

    def __init__(self, transport: Transport, interval_ms: int, peer_interval_ms: int) -> None:
        #: True until the peer has said that no events wait there.
        self.peer_has_backlog = False
        self._interval_ms = interval_ms
        self._silence_ms = SILENT_HEARTBEATS * peer_interval_ms
        self._transport = transport
        self._clock = PeerClock(self._silence_ms)
        self._sent_ms = self._heard_ms = 0
        #: When our hello was sent, until the next frame arrives; the time that this frame took.
        self._greeted_ms: int | None = None
        self._handshake_ms: int | None = None
        #: The peer's last ping, and when it arrived.
        self._ping_ms = self._pinged_ms = 0

    def opened(self, now_ms: int) -> None:
        """Starts the timers."""
        self._sent_ms = self._heard_ms = now_ms

    def greet(self, hello: sync_pb2.Hello, now_ms: int) -> None:
        """Makes our hello the first ping."""
        hello.ping_ms = self._greeted_ms = self._sent_ms = now_ms

    def heard(self, now_ms: int) -> None:
        """Records that something has arrived, be it only a fragment."""
        self._heard_ms = now_ms
        if self._greeted_ms is not None:
            self._handshake_ms, self._greeted_ms = now_ms - self._greeted_ms, None
            self._transport.path.note_round_trip(self._handshake_ms / 1000, now_ms / 1000)

    def take_hello(self, hello: sync_pb2.Hello, now_ms: int) -> None:
        """Handles the peer's hello. That of a parent answers ours."""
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
        """Returns the time of the peer's silence, if it now counts as gone. The next session then waits longer."""
        path, silent_ms = self._transport.path, now_ms - self._heard_ms
        if silent_ms / 1000 < path.silence_limit_s(self._silence_ms / 1000):
            return None
        path.note_timeout()
        return silent_ms

    def is_due(self, now_ms: int) -> bool:
        """Tells whether a heartbeat must be sent. Other frames do not replace it, because they carry no clock."""
        return now_ms - self._sent_ms >= self._interval_ms

    def frame(self, now_ms: int, clock: int, *, level: bool, has_backlog: bool) -> sync_pb2.Frame:
        """Returns a heartbeat that is sent now."""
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
        """Returns the time nearest to `own_ms` that the peer's clock can show (see `PeerClock.time_ms`)."""
        return self._clock.time_ms(now_ms, own_ms)
