"""How far a domain was behind in the last hour, day, week or month."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import groupby
from typing import NamedTuple

from markupsafe import Markup

from souverix.client import AsyncClient
from souverix.console.display import format_number
from souverix.console.pages.charts import trend
from souverix.formatting import format_whole_duration
from souverix.v1 import domain_pb2


class Window(NamedTuple):
    """A time to choose, and in how many parts it is shown."""

    length_s: int
    part_count: int


#: By the word that the page shows. The parts are a minute, 15 minutes, 2 hours and 8 hours long.
WINDOWS = {
    "hour": Window(3600, 60),
    "day": Window(86_400, 96),
    "week": Window(7 * 86_400, 84),
    "30 days": Window(30 * 86_400, 90),
}

#: Upper ends of the charts. The smallest one that fits is taken, so small values look small.
LAG_SCALES_S = (
    60,
    300,
    900,
    3600,
    3 * 3600,
    12 * 3600,
    86_400,
    3 * 86_400,
    10 * 86_400,
    30 * 86_400,
)
BACKLOG_SCALES = tuple(digit * 10**power for power in range(1, 9) for digit in (1, 2, 5))


class LagPeriod(NamedTuple):
    """A time in which the values stayed the same. None: not known."""

    begin: datetime
    end: datetime
    behind_s: int | None
    waiting_events: int | None


class LagView(NamedTuple):
    """What the page shows."""

    window: str
    periods: list[LagPeriod]
    behind: Markup
    #: Empty if it is never known how many events wait.
    waiting: Markup
    #: What this domain seldom exceeds. Without values if too little was measured.
    usual: domain_pb2.DomainLag

    def is_unusual(self, now: domain_pb2.DomainLag) -> bool:
        """Tells whether a present value is above what is usual."""
        usual = self.usual
        is_behind = usual.HasField("behind") and now.behind.seconds > usual.behind.seconds
        is_counted = usual.HasField("waiting_events")
        return is_behind or (is_counted and now.waiting_events > usual.waiting_events)


async def load_lag(client: AsyncClient, domain: str, window: str) -> LagView:
    """Returns how far a domain was behind. Raises `ClientError`, and `ValueError` for an unknown window."""
    if window not in WINDOWS:
        raise ValueError(f"{window} is none of {', '.join(WINDOWS)}")
    length_s, part_count = WINDOWS[window]
    end_s = int(datetime.now(UTC).timestamp())
    begin_s = end_s - length_s + 60  # The present minute is a part of it.
    request = domain_pb2.GetDomainLagRequest(domain=domain, max_points=part_count)
    request.start_time.FromSeconds(begin_s)
    reply = await client.call(request)
    found = list(periods(reply, begin_s, end_s))
    usual = reply.usual
    behind = trend(
        [(each.begin, each.end, each.behind_s) for each in found],
        LAG_SCALES_S,
        format_whole_duration,
        usual.behind.seconds,
    )
    waiting = Markup()
    if any(each.waiting_events is not None for each in found):
        counted = [(each.begin, each.end, each.waiting_events) for each in found]
        waiting = trend(counted, BACKLOG_SCALES, format_number, usual.waiting_events)
    return LagView(window, found, behind, waiting, usual)


def periods(
    reply: domain_pb2.GetDomainLagResponse, begin_s: int, end_s: int
) -> Iterator[LagPeriod]:
    """Yields the whole time in order. What was not measured is a period without values."""
    part_s = reply.interval.seconds
    points = {point.start_time.seconds: point for point in reply.points}
    parts = list(range(-(-begin_s // part_s) * part_s, end_s, part_s))
    if parts[-1] not in points:
        parts.pop()  # It has just begun.

    def values(at_s: int) -> tuple[int | None, int | None]:
        point = points.get(at_s)
        if point is None:
            return None, None
        is_counted = point.HasField("waiting_events")
        return point.behind.seconds, point.waiting_events if is_counted else None

    for (behind_s, waiting_events), same in groupby(parts, values):
        begins = list(same)
        times = begins[0], min(begins[-1] + part_s, end_s)
        begin, end = (datetime.fromtimestamp(at, UTC) for at in times)
        yield LagPeriod(begin, end, behind_s, waiting_events)
