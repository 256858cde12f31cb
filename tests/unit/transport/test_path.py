"""Network path estimation on a simulated link with a queue, a rate and a delay."""

from collections import deque
from itertools import product

import pytest

from souverix.transport.path import INITIAL_WINDOW_BYTES, MAX_SILENCE_S, PathEstimate, SendWindow


class Line:
    """A sender that always has more to send."""

    def __init__(self) -> None:
        self.path = PathEstimate()
        self._window = SendWindow(self.path)
        self._now_s = self._free_s = 0.0
        self._answers: deque[tuple[float, int]] = deque()

    def run(self, kbit_per_s: float, round_trip_s: float, for_s: float) -> tuple[float, float]:
        """Returns the link utilization, and the longest queueing delay in seconds."""
        rate, end_s = kbit_per_s * 125, self._now_s + for_s
        before, waited_s = self._window.sent_bytes, 0.0
        while self._now_s < end_s:
            while self._window.has_capacity:
                size = self.path.fragment_bytes
                waited_s = max(waited_s, self._free_s - self._now_s)
                self._free_s = max(self._free_s, self._now_s) + size / rate
                self._window.record_sent(size, self._now_s)
                self._answers.append((self._free_s + round_trip_s, self._window.sent_bytes))
            at_s, total = self._answers.popleft()
            self._now_s = max(self._now_s, at_s)
            self._window.record_ack(total, self._now_s)
        return (self._window.sent_bytes - before) / rate / for_s, waited_s


FAST, THIN, FAR = (10_000, 0.01), (32, 0.6), (256, 5.0)
PATHS = [(8, 0.1), THIN, FAR, (32, 5.0), FAST]


@pytest.mark.parametrize(("earlier", "path"), [*product([None, FAST, THIN], PATHS), (None, (10_000, 0.6))])
def test_the_window_fills_the_path_and_keeps_the_queue_short(
    earlier: tuple[float, float] | None, path: tuple[float, float]
) -> None:
    line, (kbit_per_s, round_trip_s) = Line(), path
    if earlier:
        line.run(*earlier, for_s=20)
    span_s = 30 if kbit_per_s > 1000 else 600
    line.run(kbit_per_s, round_trip_s, span_s)
    used, waited_s = line.run(kbit_per_s, round_trip_s, span_s)
    fragment_s = line.path.fragment_bytes / (kbit_per_s * 125)
    assert used > 0.9
    assert waited_s < 2 + round_trip_s + 4 * fragment_s
    assert line.path.bytes_per_s == pytest.approx(kbit_per_s * 125, rel=0.3)


def test_idle_timeout_adapts_to_the_round_trip_time_within_limits() -> None:
    limits = []
    for round_trip_s in (0.01, 5.0, 500.0):
        path = PathEstimate()
        for now_s in range(50):
            path.record_round_trip(round_trip_s, now_s)
        limits.append(path.silence_limit_s(15))
    assert limits == [15, pytest.approx(20, abs=0.1), MAX_SILENCE_S]


def test_a_timeout_doubles_the_limit_until_the_next_measurement() -> None:
    line = Line()
    line.run(10_000, 0.01, 5)
    line.path.record_timeout()
    assert (line.path.silence_limit_s(15), line.path.window_bytes) == (30, INITIAL_WINDOW_BYTES)
    line.path.record_round_trip(0.01, 6)
    assert line.path.silence_limit_s(15) == 15


def test_a_peer_cannot_acknowledge_more_than_was_sent() -> None:
    window = SendWindow(PathEstimate())
    window.record_sent(10, 0.0)
    window.record_ack(1_000_000, 1.0)
    window.record_sent(10, 1.0)
    assert window.in_flight_bytes == 10


def test_restart_forgets_a_fast_path_and_remembers_a_slow_one() -> None:
    fast, thin = Line(), Line()
    fast.run(*FAST, for_s=5)
    thin.run(*THIN, for_s=60)
    assert fast.path.window_bytes > INITIAL_WINDOW_BYTES
    measured = thin.path.window_bytes, thin.path.bytes_per_s

    fast.path.restart()
    thin.path.restart()

    assert (fast.path.window_bytes, fast.path.bytes_per_s) == (INITIAL_WINDOW_BYTES, None)
    assert (thin.path.window_bytes, thin.path.bytes_per_s) == measured
