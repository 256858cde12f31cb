"""Times of the week at which something is allowed, such as "Sun 02:00-04:00, Mon-Fri 01:00-05:00 Europe/Berlin".

Pure logic: the caller tells the time.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from functools import lru_cache
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

DAYS: Final = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")

_DAY = "|".join(DAYS)
_WINDOW = re.compile(
    rf"(?:({_DAY})(?:-({_DAY}))? )?([01]\d|2[0-3]):([0-5]\d)-([01]\d|2[0-4]):([0-5]\d)", re.ASCII
)
_ZONED = re.compile(r"(.*?:\d\d)(?: ([A-Za-z]\S*))?")

_DAY_MINUTES = 24 * 60

#: Days in which the next period is looked for. A weekly window can be left out once, when the clocks change.
_SEARCHED_DAYS = 16

#: Longest text. It has room for a window on each day of the week, and more.
MAX_TEXT = 512


class Period(NamedTuple):
    """A period of time, in UTC, without its end."""

    begin: datetime
    end: datetime


class _Window(NamedTuple):
    #: Days of the week on which it opens. 0: Monday.
    days: frozenset[int]
    #: In minutes since midnight of that day. The end may be on the next day.
    begin: int
    end: int


@dataclass(frozen=True, slots=True)
class TimeWindows:
    """Weekly windows in one time zone."""

    windows: tuple[_Window, ...]
    zone: tzinfo

    def period(self, now: datetime) -> Period:
        """Returns the open period that includes `now`, or else the next one."""
        periods = _periods_from(self, now.astimezone(self.zone).date())
        return next(each for each in periods if each.end > now)

    def all_from(self, today: date) -> Iterator[Period]:
        """Yields the periods from yesterday on. A time that the clocks skip is none."""
        for day in (today + timedelta(days=number) for number in range(-1, _SEARCHED_DAYS)):
            midnight = datetime.combine(day, time(), self.zone)
            for window in self.windows:
                if day.weekday() in window.days:
                    # In local time: a window over the hour that the clocks repeat is an hour longer.
                    begin = (midnight + timedelta(minutes=window.begin)).astimezone(UTC)
                    end = (midnight + timedelta(minutes=window.end)).astimezone(UTC)
                    if begin < end:
                        yield Period(begin, end)


@lru_cache(maxsize=1024)
def _periods_from(windows: TimeWindows, today: date) -> list[Period]:
    """Returns the periods from yesterday on, without overlaps. Many nodes have the same windows."""
    merged: list[Period] = []
    for begin, end in sorted(windows.all_from(today)):
        if merged and begin <= merged[-1].end:
            merged[-1] = Period(merged[-1].begin, max(end, merged[-1].end))
        else:
            merged.append(Period(begin, end))
    return merged


@lru_cache(maxsize=1024)
def read_windows(text: str) -> TimeWindows | None:
    """Reads windows, which are separated by commas, and may be followed by a time zone. Returns None if they are none.

    Without days, a window opens every day. Without a time zone, it is UTC. "23:00-02:00" ends on the next day.
    """
    parts = _ZONED.fullmatch(text) if len(text) <= MAX_TEXT else None
    if parts is None:
        return None
    try:
        zone = UTC if parts[2] in (None, "UTC") else ZoneInfo(parts[2])
    except (ValueError, KeyError, OSError):  # The last two for names that are no time zones.
        return None
    windows = [_read_window(each) for each in re.split(", ?", parts[1])]
    found = tuple(window for window in windows if window is not None)
    return TimeWindows(found, zone) if len(found) == len(windows) else None


def _read_window(text: str) -> _Window | None:
    parts = _WINDOW.fullmatch(text)
    if parts is None:
        return None
    first = DAYS.index(parts[1]) if parts[1] else 0
    last = DAYS.index(parts[2] or parts[1]) if parts[1] else 6
    days = frozenset((first + more) % 7 for more in range((last - first) % 7 + 1))
    begin, end = (60 * int(parts[at]) + int(parts[at + 1]) for at in (3, 5))
    if begin == end or end > _DAY_MINUTES:
        return None
    return _Window(days, begin, end if end > begin else end + _DAY_MINUTES)
