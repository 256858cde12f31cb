"""Tests the expiry clock while the wall clock is temporarily wrong."""

from dataclasses import dataclass, field

from controller.scheduling.steady_clock import TRUSTED_AFTER_MS, PacedClock, SteadyClock

NOW_MS = 1_800_000_000_000
DAY_MS = 86_400_000


@dataclass
class Clocks:
    """A machine's clocks, and its parent's."""

    wall_ms: int = NOW_MS
    steady_ms: int = 5_000
    parent_ms: int | None = None
    steady: SteadyClock = field(init=False)

    def __post_init__(self) -> None:
        self.steady = SteadyClock(lambda: self.wall_ms, lambda: self.steady_ms)
        self.steady.parent_ms = lambda: self.parent_ms

    def advance(self, span_ms: int) -> None:
        """Advances time."""
        self.wall_ms += span_ms
        self.steady_ms += span_ms
        if self.parent_ms is not None:
            self.parent_ms += span_ms


def test_clock_follows_the_wall_clock_and_small_corrections() -> None:
    clocks = Clocks()
    assert clocks.steady.now_ms() == NOW_MS
    clocks.advance(DAY_MS)
    clocks.wall_ms += 2_000
    assert clocks.steady.now_ms() == clocks.wall_ms
    clocks.wall_ms -= DAY_MS
    assert clocks.steady.now_ms() == clocks.wall_ms


def test_temporary_forward_jump_expires_no_command() -> None:
    clocks = Clocks()
    clocks.wall_ms += DAY_MS
    assert clocks.steady.now_ms() == NOW_MS
    clocks.advance(20_000)
    assert clocks.steady.now_ms() == NOW_MS + 20_000
    clocks.wall_ms -= DAY_MS
    assert clocks.steady.now_ms() == NOW_MS + 20_000 == clocks.wall_ms


def test_sustained_forward_jump_is_accepted() -> None:
    clocks = Clocks()
    clocks.wall_ms += DAY_MS
    assert clocks.steady.now_ms() == NOW_MS
    clocks.advance(TRUSTED_AFTER_MS)
    assert clocks.steady.now_ms() == clocks.wall_ms
    clocks.advance(1)
    assert clocks.steady.now_ms() == clocks.wall_ms


def test_clock_that_starts_ahead_is_capped_by_the_parent_clock() -> None:
    clocks = Clocks(wall_ms=NOW_MS + DAY_MS)
    assert clocks.steady.now_ms() == NOW_MS + DAY_MS
    clocks.parent_ms = NOW_MS
    assert clocks.steady.now_ms() == NOW_MS
    clocks.advance(1_000)
    clocks.parent_ms = None
    assert clocks.steady.now_ms() == NOW_MS + 1_000


def test_fast_parent_clock_expires_no_command() -> None:
    clocks = Clocks(parent_ms=NOW_MS + DAY_MS)
    assert clocks.steady.now_ms() == NOW_MS


def test_paced_clock_catches_up_slowly_and_is_not_delayed_by_a_backward_jump() -> None:
    clock = PacedClock(reached_ms=1000, boot_ms=0)
    assert clock.advance(9000, 10) == 1020
    assert clock.advance(5, 20) == 5
    assert clock.advance(1030, 30) == 1030
