"""States over time, as bars above one time axis. Positions are in percent of its length."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import NamedTuple

_HOUR_S, _DAY_S = 3600, 86_400

#: The lengths of an axis: seconds in all, seconds between two ticks, and how a tick is written.
SPANS = {
    "10 minutes": (600, 120, "%H:%M"),
    "hour": (_HOUR_S, 900, "%H:%M"),
    "day": (_DAY_S, 6 * _HOUR_S, "%H:%M"),
    "week": (7 * _DAY_S, 2 * _DAY_S, "%d %b"),
    "month": (30 * _DAY_S, 7 * _DAY_S, "%d %b"),
}

#: Least width of a period, so that a short outage is seen.
MIN_WIDTH_PCT = 0.4

#: Ticks keep this far from the ends, where their text would not fit on a phone.
MARGIN_PCT = 8

#: When a state began, in seconds since the epoch, and its name.
Change = tuple[float, str]


class Period(NamedTuple):
    """A time in one state."""

    state: str
    begin: datetime
    left_pct: float
    width_pct: float


class Axis(NamedTuple):
    """One of `SPANS`, up to a time."""

    span: str
    end_s: float

    @classmethod
    def of(cls, span: str, first_s: float, now_s: float) -> Axis:
        """Returns the chosen axis, or else the shortest that reaches back to `first_s`."""
        fitting = (name for name, (length_s, *_) in SPANS.items() if now_s - first_s <= length_s)
        # It moves once a minute, so that the page seldom changes.
        return cls(span if span in SPANS else next(fitting, "month"), math.ceil(now_s / 60) * 60)

    def ticks(self) -> Iterator[tuple[float, str]]:
        """Yields the position and the text of each tick, in UTC."""
        length_s, step_s, form = SPANS[self.span]
        for at_s in range(int(self.end_s - length_s) // step_s * step_s, int(self.end_s), step_s):
            if MARGIN_PCT <= self._position(at_s) <= 100 - MARGIN_PCT:
                yield self._position(at_s), datetime.fromtimestamp(at_s, UTC).strftime(form)

    def periods(self, changes: Iterable[Change]) -> list[Period]:
        """Returns the periods between changes, which come newest first. The shortest are last, to be on top."""
        found, end_s = [], self.end_s
        for at_s, state in changes:
            begin_s = min(at_s, end_s)
            if right := self._position(end_s):
                left = min(self._position(begin_s), right - MIN_WIDTH_PCT)
                begin = datetime.fromtimestamp(begin_s, UTC)
                found.append(Period(state, begin, round(left, 2), round(right - left, 2)))
            end_s = begin_s
        return sorted(found, key=lambda period: (-period.width_pct, period.begin))

    def _position(self, at_s: float) -> float:
        return round(max(0, 100 - 100 * (self.end_s - at_s) / SPANS[self.span][0]), 2)
