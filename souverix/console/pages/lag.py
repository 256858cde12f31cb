"""Charts of a domain's sync lag and backlog over the last hour, day, week or month."""

from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import groupby
from typing import NamedTuple

from markupsafe import Markup

from souverix.client import AsyncClient, BadInput
from souverix.console.display import format_number
from souverix.console.pages.charts import draw_time_series
from souverix.formatting import format_whole_duration
from souverix.v1 import domain_pb2


class LagWindow(NamedTuple):
    """A selectable time range, and the number of buckets that it is divided into."""

    length_s: int
    bucket_count: int


#: Time ranges by label. Their buckets are 1 minute, 15 minutes, 2 hours and 8 hours long.
WINDOWS = {
    "hour": LagWindow(3600, 60),
    "day": LagWindow(86_400, 96),
    "week": LagWindow(7 * 86_400, 84),
    "30 days": LagWindow(30 * 86_400, 90),
}

#: Candidate maximums for the y-axis. The smallest that fits is used; the lower limit keeps small values looking small.
LAG_SCALES_S = (60, 300, 900, 3600, 3 * 3600, 12 * 3600, 86_400, 3 * 86_400, 10 * 86_400, 30 * 86_400)
BACKLOG_SCALES = tuple(digit * 10**power for power in range(1, 9) for digit in (1, 2, 5))


class LagPeriod(NamedTuple):
    """A period with constant lag and backlog. A value is None if it was not measured."""

    start: datetime
    end: datetime
    behind_s: int | None
    waiting_events: int | None


class LagView(NamedTuple):
    """The data and charts for the lag panel."""

    window: str
    periods: list[LagPeriod]
    behind: Markup
    #: The backlog chart, or empty if the backlog was never measured.
    waiting: Markup
    #: The baseline, which the domain rarely exceeds. Its fields are unset if there are too few samples.
    usual: domain_pb2.DomainLag

    def is_unusual(self, current_lag: domain_pb2.DomainLag) -> bool:
        """Returns whether the current lag or backlog exceeds the baseline."""
        baseline = self.usual
        is_behind = baseline.HasField("behind") and current_lag.behind.seconds > baseline.behind.seconds
        has_backlog_baseline = baseline.HasField("waiting_events")
        return is_behind or (has_backlog_baseline and current_lag.waiting_events > baseline.waiting_events)


async def load_lag(client: AsyncClient, domain: str, window: str) -> LagView:
    """Fetches a domain's lag history and draws its charts.

    Raises:
        ClientError: If the RPC fails.
        BadInput: If `window` is not in `WINDOWS`.
    """
    if window not in WINDOWS:
        raise BadInput(f"invalid time window {window}; must be one of: {', '.join(WINDOWS)}")
    length_s, bucket_count = WINDOWS[window]
    end_s = int(datetime.now(UTC).timestamp())
    start_s = end_s - length_s + 60  # The window includes the current minute.
    request = domain_pb2.GetDomainLagRequest(domain=domain, max_points=bucket_count)
    request.start_time.FromSeconds(start_s)
    reply = await client.call(request)
    lag_periods = list(iter_periods(reply, start_s, end_s))
    baseline = reply.usual
    lag_chart = draw_time_series(
        [(period.start, period.end, period.behind_s) for period in lag_periods],
        LAG_SCALES_S,
        format_whole_duration,
        baseline.behind.seconds,
    )
    backlog_chart = Markup()
    if any(period.waiting_events is not None for period in lag_periods):
        backlog_points = [(period.start, period.end, period.waiting_events) for period in lag_periods]
        backlog_chart = draw_time_series(backlog_points, BACKLOG_SCALES, format_number, baseline.waiting_events)
    return LagView(window, lag_periods, lag_chart, backlog_chart, baseline)


def iter_periods(reply: domain_pb2.GetDomainLagResponse, start_s: int, end_s: int) -> Iterator[LagPeriod]:
    """Yields consecutive periods from `start_s` to `end_s`. Gaps in the data become periods without values."""
    bucket_s = reply.interval.seconds
    points = {point.start_time.seconds: point for point in reply.points}
    buckets = list(range(-(-start_s // bucket_s) * bucket_s, end_s, bucket_s))
    if buckets[-1] not in points:
        buckets.pop()  # The latest bucket has only just started.

    def get_values(bucket_start_s: int) -> tuple[int | None, int | None]:
        point = points.get(bucket_start_s)
        if point is None:
            return None, None
        has_backlog = point.HasField("waiting_events")
        return point.behind.seconds, point.waiting_events if has_backlog else None

    for (behind_s, waiting_events), equal_buckets in groupby(buckets, get_values):
        bucket_starts_s = list(equal_buckets)
        bounds_s = bucket_starts_s[0], min(bucket_starts_s[-1] + bucket_s, end_s)
        start, end = (datetime.fromtimestamp(timestamp_s, UTC) for timestamp_s in bounds_s)
        yield LagPeriod(start, end, behind_s, waiting_events)
