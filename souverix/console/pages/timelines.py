"""State timelines, drawn as bars on a shared time axis. Positions are percentages of the axis length."""

import math
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import NamedTuple

_HOUR_S, _DAY_S = 3600, 86_400

#: The selectable spans, as (length in seconds, tick interval in seconds, tick label format).
SPANS = {
    "10 minutes": (600, 120, "%H:%M"),
    "hour": (_HOUR_S, 900, "%H:%M"),
    "day": (_DAY_S, 6 * _HOUR_S, "%H:%M"),
    "week": (7 * _DAY_S, 2 * _DAY_S, "%d %b"),
    "month": (30 * _DAY_S, 7 * _DAY_S, "%d %b"),
}

#: Minimum width of a period, so that a short outage stays visible.
MIN_WIDTH_PCT = 0.4

#: Ticks this close to either end are omitted, because their labels would not fit on a phone.
MARGIN_PCT = 8

#: The Unix time at which a state was entered, and the state's name.
StateChange = tuple[float, str]


class StatePeriod(NamedTuple):
    """A period spent in one state, and its position on the axis."""

    state: str
    start: datetime
    left_pct: float
    width_pct: float


class TimeAxis(NamedTuple):
    """A time axis that covers one of `SPANS` and ends at the Unix time `end_s`."""

    span: str
    end_s: float

    @classmethod
    def for_span(cls, span: str, first_s: float, now_s: float) -> TimeAxis:
        """Creates the axis for a named time span.

        If `span` is unknown, uses the shortest span that includes the Unix time `first_s`.
        """
        candidate_spans = (name for name, (length_s, *_) in SPANS.items() if now_s - first_s <= length_s)
        # Round the end up to a full minute, so that live pages change less often.
        return cls(span if span in SPANS else next(candidate_spans, "month"), math.ceil(now_s / 60) * 60)

    def ticks(self) -> Iterator[tuple[float, str]]:
        """Yields the position and UTC label of each tick."""
        length_s, step_s, label_format = SPANS[self.span]
        for at_s in range(int(self.end_s - length_s) // step_s * step_s, int(self.end_s), step_s):
            if MARGIN_PCT <= self._position(at_s) <= 100 - MARGIN_PCT:
                yield self._position(at_s), datetime.fromtimestamp(at_s, UTC).strftime(label_format)

    def periods(self, changes: Iterable[StateChange]) -> list[StatePeriod]:
        """Converts state changes (newest first) to periods. Short periods are sorted last, so that they are drawn on
        top.
        """
        result, end_s = [], self.end_s
        for at_s, state in changes:
            start_s = min(at_s, end_s)
            if right_pct := self._position(end_s):
                left_pct = min(self._position(start_s), right_pct - MIN_WIDTH_PCT)
                start = datetime.fromtimestamp(start_s, UTC)
                result.append(StatePeriod(state, start, round(left_pct, 2), round(right_pct - left_pct, 2)))
            end_s = start_s
        return sorted(result, key=lambda period: (-period.width_pct, period.start))

    def _position(self, at_s: float) -> float:
        return round(max(0, 100 - 100 * (self.end_s - at_s) / SPANS[self.span][0]), 2)
