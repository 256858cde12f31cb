"""Two sessions on a simulated slow link with per-direction bandwidth and delay, and disconnects. Time is virtual."""

from collections import deque
from collections.abc import Callable, Iterable

from federation.sync.effects import Effect, Send
from federation.sync.link.transport import PeerPath
from federation.sync.settings import PeerRole
from souverix.internal.v1 import sync_pb2
from tests.support.fakes.memory_controller import MemoryController
from tests.unit.federation.session_wire import SessionEnd

STEP_MS = 20

#: The per-message overhead of TCP, TLS, HTTP/2 and gRPC.
HEADER_BYTES = 90


class End(SessionEnd):
    """A session end whose frames pass through the transport. Its clock may be skewed."""

    commits_a_reading = 1000

    def execute_effects(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                self.sent.append(effect.frame)
                self.session.transport.put(effect.frame, is_backlog=effect.is_backlog)
            else:
                super().execute_effects([effect])


class SlowLink:
    """A child and its parent. They connect again as soon as a session has ended."""

    def __init__(
        self,
        child: MemoryController,
        parent: MemoryController,
        kbit_per_s: float,
        round_trip_ms: int,
        **parent_settings: object,
    ) -> None:
        self.kbit_per_s, self.round_trip_ms = kbit_per_s, round_trip_ms
        self.now_ms = 0
        self.sessions = 0
        #: The bytes transferred in both directions.
        self.carried_bytes = 0
        self._controllers = (child, parent)
        self._paths = (PeerPath(), PeerPath())
        self._parent_settings = parent_settings
        self.cut()

    def cut(self) -> None:
        """Drops all data in flight, and opens new sessions."""
        child, parent = self._controllers
        self.below = End(child, parent, PeerRole.PARENT, get_peer_path=lambda _: self._paths[0])
        settings = {"get_peer_path": lambda _: self._paths[1], **self._parent_settings}
        self.above = End(parent, child, PeerRole.CHILD, **settings)
        self._queued: tuple[deque[bytes], ...] = (deque(), deque())
        self._travelling: tuple[deque[tuple[int, bytes]], ...] = (deque(), deque())
        self._allowance = [0.0, 0.0]
        self.sessions += 1
        for end in (self.below, self.above):
            end.execute_effects(end.session.on_open(end.now_ms, end.clock))

    def run(self, for_s: float) -> None:
        """Advances time."""
        end_ms = self.now_ms + for_s * 1000
        self.run_until(lambda: self.now_ms >= end_ms, for_s + 1)

    def run_until(self, is_done: Callable[[], object], limit_s: float, cut_s: int = 0) -> float:
        """Returns the seconds until the condition holds. Disconnects every `cut_s` seconds."""
        began_ms = self.now_ms
        while not is_done():
            assert self.now_ms - began_ms < limit_s * 1000, f"not done after {limit_s} s"
            self._step()
            is_cut = cut_s and (self.now_ms - began_ms) % (cut_s * 1000) == 0
            if is_cut or self.below.closed or self.above.closed:
                self.cut()
        return (self.now_ms - began_ms) / 1000

    def _step(self) -> None:
        self.now_ms += STEP_MS
        for controller in self._controllers:
            controller.now_ms += STEP_MS
        for way, (sender, receiver) in enumerate([(self.below, self.above), (self.above, self.below)]):
            if self.now_ms % 1000 == 0:
                sender.tick()
            queued, travelling = self._queued[way], self._travelling[way]
            while frame := sender.session.transport.next_frame(sender.now_ms):
                queued.append(frame.SerializeToString())
            self._allowance[way] += self.kbit_per_s * STEP_MS / 8
            while queued and (size := len(queued[0]) + HEADER_BYTES) <= self._allowance[way]:
                self._allowance[way] -= size
                self.carried_bytes += size
                travelling.append((self.now_ms + self.round_trip_ms // 2, queued.popleft()))
            if not queued:
                self._allowance[way] = 0
            while travelling and travelling[0][0] <= self.now_ms:
                receiver.take(sync_pb2.Frame.FromString(travelling.popleft()[1]))
