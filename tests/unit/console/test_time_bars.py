"""Periods are aligned with the time axis."""

from souverix.console.pages.timelines import MIN_WIDTH_PCT, TimeAxis

NOON_S = 20_000 * 86_400 + 12 * 3600


def test_period_starts_at_its_tick_and_older_periods_are_clipped() -> None:
    axis = TimeAxis.for_span("hour", 0, NOON_S)
    assert list(axis.ticks()) == [(25, "11:15"), (50, "11:30"), (75, "11:45")]
    periods = axis.periods([(NOON_S - 900, "away"), (NOON_S - 7200, "live"), (0, "new")])
    assert [(period.state, *period[2:]) for period in periods] == [("live", 0, 75), ("away", 75, 25)]


def test_short_outage_is_visible_on_a_long_axis() -> None:
    axis = TimeAxis.for_span("", NOON_S - 3 * 86_400, NOON_S)
    on_top = axis.periods([(NOON_S - 9000, "live"), (NOON_S - 9001, "away"), (0, "live")])[-1]
    assert (axis.span, on_top.state, on_top.width_pct) == ("week", "away", MIN_WIDTH_PCT)
