"""Weekly time windows, such as "Sun 02:00-04:00, Mon-Fri 01:00-05:00 Europe/Berlin".

This module never reads the clock; callers pass the current time.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from functools import lru_cache
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

DAYS: Final = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")

_DAY = "|".join(DAYS)
_WINDOW_PATTERN = re.compile(
    rf"(?:({_DAY})(?:-({_DAY}))? )?([01]\d|2[0-3]):([0-5]\d)-([01]\d|2[0-4]):([0-5]\d)", re.ASCII
)
_WINDOWS_WITH_ZONE_PATTERN = re.compile(r"(.*?:\d\d)(?: ([A-Za-z]\S*))?")

_DAY_MINUTES = 24 * 60

#: How far ahead to search for the next period. Covers two weeks, because a DST change can skip one occurrence.
_SEARCHED_DAYS = 16

#: Maximum length of a specification. Enough for several windows on each day of the week.
MAX_TEXT = 512


class Period(NamedTuple):
    """A half-open time interval in UTC."""

    start: datetime
    end: datetime


class _Window(NamedTuple):
    #: The weekdays on which the window opens, with Monday as 0.
    days: frozenset[int]
    #: In minutes since midnight of that day. The end may be on the next day.
    start: int
    end: int


@dataclass(frozen=True, slots=True)
class TimeWindows:
    """Weekly windows in one time zone."""

    windows: tuple[_Window, ...]
    zone: tzinfo

    def period(self, now: datetime) -> Period:
        """Returns the period that contains `now`, or the next period if no window is open."""
        periods = _periods_from(self, now.astimezone(self.zone).date())
        return next(period for period in periods if period.end > now)

    def iter_periods(self, today: date) -> Iterator[Period]:
        """Yields the periods starting from the day before `today`, omitting any that a DST change skips."""
        for day in (today + timedelta(days=day_offset) for day_offset in range(-1, _SEARCHED_DAYS)):
            midnight = datetime.combine(day, time(), self.zone)
            for window in self.windows:
                if day.weekday() in window.days:
                    # Computed in local time, so a window that spans a repeated DST hour is an hour longer.
                    start = (midnight + timedelta(minutes=window.start)).astimezone(UTC)
                    end = (midnight + timedelta(minutes=window.end)).astimezone(UTC)
                    if start < end:
                        yield Period(start, end)


@lru_cache(maxsize=1024)
def _periods_from(windows: TimeWindows, today: date) -> list[Period]:
    """Returns the sorted and merged periods from the day before `today`. Cached because nodes share windows."""
    merged_periods: list[Period] = []
    for start, end in sorted(windows.iter_periods(today)):
        if merged_periods and start <= merged_periods[-1].end:
            merged_periods[-1] = Period(merged_periods[-1].start, max(end, merged_periods[-1].end))
        else:
            merged_periods.append(Period(start, end))
    return merged_periods


@lru_cache(maxsize=1024)
def parse_windows(text: str) -> TimeWindows | None:
    """Parses comma-separated windows followed by an optional time zone. Returns None if the text is invalid.

    A window without days opens daily, and the time zone defaults to UTC. "23:00-02:00" ends on the next day.
    """
    match = _WINDOWS_WITH_ZONE_PATTERN.fullmatch(text) if len(text) <= MAX_TEXT else None
    if match is None:
        return None
    try:
        zone = UTC if match[2] in (None, "UTC") else ZoneInfo(match[2])
    except ValueError, KeyError, OSError:  # Invalid or unknown time zone.
        return None
    windows = [_parse_window(part) for part in re.split(", ?", match[1])]
    valid_windows = tuple(window for window in windows if window is not None)
    return TimeWindows(valid_windows, zone) if len(valid_windows) == len(windows) else None


def _parse_window(text: str) -> _Window | None:
    match = _WINDOW_PATTERN.fullmatch(text)
    if match is None:
        return None
    first_day = DAYS.index(match[1]) if match[1] else 0
    last_day = DAYS.index(match[2] or match[1]) if match[1] else 6
    days = frozenset((first_day + offset) % 7 for offset in range((last_day - first_day) % 7 + 1))
    start_minute, end_minute = (60 * int(match[group]) + int(match[group + 1]) for group in (3, 5))
    if start_minute == end_minute or end_minute > _DAY_MINUTES:
        return None
    return _Window(days, start_minute, end_minute if end_minute > start_minute else end_minute + _DAY_MINUTES)
