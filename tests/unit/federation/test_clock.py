from hypothesis import given
from hypothesis import strategies as st

from federation.events.clock import MAX_AHEAD_MS, HybridClock, hlc_to_ms, ms_to_hlc

NOW = 1_700_000_000_000


def test_timestamp_preserves_milliseconds() -> None:
    assert hlc_to_ms(ms_to_hlc(NOW)) == NOW
    assert hlc_to_ms(ms_to_hlc(NOW) + 65_535) == NOW


def test_tick_follows_the_wall_clock() -> None:
    clock = HybridClock()
    assert clock.tick(NOW) == ms_to_hlc(NOW)
    assert clock.tick(NOW + 5) == ms_to_hlc(NOW + 5)


@given(st.lists(st.integers(NOW, NOW + MAX_AHEAD_MS), min_size=2, max_size=30))
def test_ticks_increase_despite_a_small_backward_clock_jump(walls: list[int]) -> None:
    clock = HybridClock()
    hlcs = [clock.tick(wall) for wall in walls]
    assert hlcs == sorted(set(hlcs))


@given(st.lists(st.integers(0, 2**40), min_size=1, max_size=30), st.integers(0, 2**40))
def test_forward_jump_is_forgotten_once_the_clock_is_corrected(walls: list[int], now: int) -> None:
    clock = HybridClock()
    for wall in walls:
        clock.tick(wall)
    assert now <= hlc_to_ms(clock.read(now)) <= now + MAX_AHEAD_MS
    first, second = clock.tick(now), clock.tick(now)
    assert first < second
    assert now <= hlc_to_ms(first) <= now + MAX_AHEAD_MS


def test_counter_carries_into_the_milliseconds() -> None:
    clock = HybridClock(ms_to_hlc(NOW) + 65_535)
    assert hlc_to_ms(clock.tick(NOW)) == NOW + 1


def test_timestamp_is_later_than_any_observed_timestamp() -> None:
    clock = HybridClock()
    clock.observe(ms_to_hlc(NOW + 300), NOW)
    assert clock.tick(NOW) > ms_to_hlc(NOW + 300)


@given(st.integers(0, 2**63), st.integers(0, 2**40))
def test_remote_timestamp_advances_the_clock_only_up_to_the_limit(remote: int, wall: int) -> None:
    clock = HybridClock()
    clock.observe(remote, wall)
    assert clock.last <= ms_to_hlc(wall + MAX_AHEAD_MS)


def test_timestamp_beyond_the_allowed_skew_is_from_the_future() -> None:
    clock = HybridClock()
    assert not clock.is_from_future(ms_to_hlc(NOW + MAX_AHEAD_MS), NOW)
    assert clock.is_from_future(ms_to_hlc(NOW + MAX_AHEAD_MS) + 1, NOW)


def test_future_timestamp_is_detected_even_if_the_hlc_is_ahead() -> None:
    clock = HybridClock(ms_to_hlc(NOW + 60_000))
    assert clock.is_from_future(ms_to_hlc(NOW + 59_000), NOW)
