"""Tests the window of the event loop lag metric."""

from hypothesis import given
from hypothesis import strategies as st

from controller.telemetry.loop_monitor import WINDOW_S, LoopMonitor


@given(st.lists(st.tuples(st.integers(0, 200), st.floats(0, 10))))
def test_lag_is_the_longest_delay_in_the_window(delays: list[tuple[int, float]]) -> None:
    monitor = LoopMonitor()
    delays.sort()
    for count, (now_s, lag_s) in enumerate(delays, 1):
        monitor.record(now_s, lag_s)
        recent_s = [delay_s for at_s, delay_s in delays[:count] if now_s - at_s <= WINDOW_S]
        assert monitor.max_lag_s == max(recent_s)
