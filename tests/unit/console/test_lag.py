"""Display of a domain's sync lag history."""

from datetime import UTC, datetime

from markupsafe import Markup

from souverix.console.pages.charts import draw_time_series
from souverix.console.pages.lag import LagPeriod, LagView, iter_periods
from souverix.formatting import format_whole_duration
from souverix.v1 import domain_pb2

#: A full hour.
BEGIN_S = 1_800_000_000


def _lag(minute: int, behind_s: int, waiting: int | None = None) -> domain_pb2.DomainLag:
    lag = domain_pb2.DomainLag(waiting_events=waiting)
    lag.start_time.FromSeconds(BEGIN_S + minute * 60)
    lag.behind.FromSeconds(behind_s)
    return lag


def _at(minute: float) -> datetime:
    return datetime.fromtimestamp(BEGIN_S + minute * 60, UTC)


def test_unmeasured_minutes_are_shown_as_a_gap() -> None:
    reply = domain_pb2.GetDomainLagResponse(points=[_lag(2, 0, 0), _lag(3, 0, 0), _lag(7, 61)])
    reply.interval.FromSeconds(60)
    assert list(iter_periods(reply, BEGIN_S, BEGIN_S + 7 * 60 + 30)) == [
        LagPeriod(_at(0), _at(2), None, None),
        LagPeriod(_at(2), _at(4), 0, 0),
        LagPeriod(_at(4), _at(7), None, None),
        LagPeriod(_at(7), _at(7.5), 61, None),
    ]


def test_current_minute_is_not_shown_as_missing() -> None:
    reply = domain_pb2.GetDomainLagResponse(points=[_lag(0, 0)])
    reply.interval.FromSeconds(60)
    (shown,) = iter_periods(reply, BEGIN_S, BEGIN_S + 62)
    assert shown.end == _at(1)


def test_chart_scales_values_and_preserves_gaps() -> None:
    parts = [(_at(0), _at(5), 0), (_at(5), _at(10), 30), (_at(10), _at(20), None)]
    chart = draw_time_series(parts, (60, 300), format_whole_duration, 45)
    assert "peak 30s" in chart
    assert '<rect class="done" x="250.0" y="50.0" width="250.0" height="50.0">' in chart
    assert '<rect class="no-data" x="500.0" y="0.0" width="500.0" height="100.0">' in chart
    assert "no data" in chart
    assert '<line class="usual" x1="0" x2="1000" y1="25.0" y2="25.0"/>' in chart


def test_only_values_above_the_normal_range_are_unusual() -> None:
    view = LagView("day", [], Markup(), Markup(), _lag(0, 60, 100))
    assert not view.is_unusual(_lag(0, 60, 100))
    assert view.is_unusual(_lag(0, 61, 0))
    assert view.is_unusual(_lag(0, 0, 101))
    nothing_known = view._replace(usual=domain_pb2.DomainLag())
    assert not nothing_known.is_unusual(_lag(0, 5000, 5000))
