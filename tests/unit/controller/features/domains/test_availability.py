"""Tests that a node's up, down and unknown durations always add up to the period."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from controller.features.domains.availability import AvailabilityTally
from controller.fleet.connectivity.spectrum import Mode

START, END = 1_000, 2_000


def tally(*transitions: tuple[int, Mode]) -> AvailabilityTally:
    """Adds transitions, given in their order, until the tally needs no more."""
    counted = AvailabilityTally(START, END)
    modes = [Mode.UNKNOWN, *(mode for _, mode in transitions)]
    for (since_ms, mode), previous in reversed(list(zip(transitions, modes, strict=False))):
        if not counted.add(mode, previous, since_ms):
            break
    return counted


def test_durations_are_measured_between_transitions() -> None:
    counted = tally(
        (10, Mode.LIVE), (1_100, Mode.AUTONOMOUS), (1_150, Mode.DISCONNECTED), (1_300, Mode.RETURNING),
        (1_310, Mode.LIVE), (1_900, Mode.AUTONOMOUS),
    )  # fmt: skip
    assert (counted.up_ms, counted.down_ms, counted.unknown_ms) == (700, 300, 0)
    assert counted.outages == 2


def test_outage_that_started_before_the_period_adds_only_its_downtime() -> None:
    counted = tally((10, Mode.LIVE), (900, Mode.AUTONOMOUS), (1_200, Mode.LIVE))
    assert (counted.up_ms, counted.down_ms, counted.outages) == (800, 200, 0)


def test_transitions_after_the_period_are_ignored() -> None:
    counted = tally((10, Mode.LIVE), (2_500, Mode.AUTONOMOUS), (2_600, Mode.LIVE))
    assert (counted.up_ms, counted.down_ms, counted.outages) == (1_000, 0, 0)


def test_unknown_time_is_neither_up_nor_down() -> None:
    counted = AvailabilityTally(START, END)
    counted.add_unknown(1_800)
    assert counted.add(Mode.LIVE, Mode.UNKNOWN, 1_500)
    counted.add_unknown(START)
    assert (counted.up_ms, counted.down_ms, counted.unknown_ms) == (300, 0, 700)


@given(st.lists(st.tuples(st.integers(0, 3_000), st.sampled_from(Mode))))
def test_clock_skew_does_not_cause_double_counting(transitions: list[tuple[int, Mode]]) -> None:
    counted = tally(*transitions)
    total_ms = counted.up_ms + counted.down_ms + counted.unknown_ms
    assert total_ms == END - counted.counted_from_ms
    assert min(counted.up_ms, counted.down_ms, counted.unknown_ms) >= 0
