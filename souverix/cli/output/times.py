"""Formats and parses times and durations, such as "17h" or "3.75h"."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli.errors import BadInput

_UNITS_S = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
_DURATION = re.compile(r"(?:\d+(?:\.\d+)?(?:ms|[smhd]))+", re.ASCII)
_PART = re.compile(r"(\d+(?:\.\d+)?)(ms|[smhd])")
# Unit, its size in seconds, and the smallest number of it that is shown in this unit.
_SHOWN_UNITS = (("d", 86400.0, 2.0), ("h", 3600.0, 1.0), ("m", 60.0, 1.0), ("s", 1.0, 0.0))
# google.protobuf.Duration can hold about ten thousand years; more than a century is a typing error.
MAX_DURATION_S = 100 * 365 * 86400.0

NOTHING = "-"


def parse_duration(text: str) -> Duration:
    """Parses durations such as "17h", "3.75h", "1h30m", "250ms" and "2d". Raises BadInput."""
    given = text.strip().lower()
    if not _DURATION.fullmatch(given):
        raise BadInput(
            f"{text!r} is not a duration",
            "write a number with a unit (ms, s, m, h, d), such as 90s, 5m, 3.75h or 1h30m",
        )
    seconds = sum(float(number) * _UNITS_S[unit] for number, unit in _PART.findall(given))
    if seconds > MAX_DURATION_S:
        raise BadInput(f"{text!r} is longer than a century", "give a shorter duration")
    duration = Duration()
    duration.FromTimedelta(timedelta(seconds=seconds))
    return duration


def time_ago(text: str) -> Timestamp:
    """Parses a time, or how long ago it was. A time without a zone is UTC. Raises BadInput."""
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        try:
            moment = datetime.now(UTC) - parse_duration(text).ToTimedelta()
        except BadInput as error:
            raise BadInput(
                f"{text!r} is neither a time nor a duration",
                "write a time such as 2026-02-27T03:45:00Z, or how long ago, such as 2h",
            ) from error
    return _timestamp(moment)


def parse_time(text: str) -> Timestamp:
    """Parses a time, such as 2026-12-20 or 2026-12-20T18:00+01:00. Without a zone, it is UTC. Raises BadInput."""
    try:
        return _timestamp(datetime.fromisoformat(text))
    except ValueError as error:
        raise BadInput(
            f"{text!r} is not a time", "write a time such as 2026-12-20 or 2026-12-20T18:00Z"
        ) from error


def time_in(text: str) -> Timestamp:
    """Returns the time after a duration from now. Raises BadInput."""
    duration = parse_duration(text).ToTimedelta()
    if not duration:
        raise BadInput("the duration is zero", "give a longer one, such as 2h")
    return _timestamp(datetime.now(UTC) + duration)


def seconds_of(duration: Duration) -> float:
    """Converts a protobuf duration to seconds."""
    return duration.seconds + duration.nanos / 1e9


def show_duration(seconds: float) -> str:
    """Formats a duration with at most two decimals, in the unit that fits best: "250ms", "45s", "3.75h"."""
    if seconds < 0:
        return f"-{show_duration(-seconds)}"
    if seconds == 0:
        return "0"
    unit, size_s = _unit_for(seconds) if seconds >= 1 else ("ms", 0.001)
    return f"{seconds / size_s:.2f}".rstrip("0").rstrip(".") + unit


def show_age(time: Timestamp | None) -> str:
    """Formats the age of a time in whole units: "17h". Returns "in 5m" for a future time, and "-" for no time."""
    if time is None or not (time.seconds or time.nanos):
        return NOTHING
    seconds = datetime.now(UTC).timestamp() - (time.seconds + time.nanos / 1e9)
    # Clocks differ slightly: a time less than a second in the future counts as now.
    return f"in {_whole(-seconds)}" if seconds <= -1 else _whole(max(seconds, 0.0))


def show_exact(time: Timestamp) -> str:
    """Formats a time in UTC as RFC 3339, with at most milliseconds."""
    moment = datetime.fromtimestamp(time.seconds, UTC) + timedelta(microseconds=time.nanos // 1000)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z").replace(".000Z", "Z")


def _timestamp(moment: datetime) -> Timestamp:
    time = Timestamp()
    time.FromDatetime(moment.astimezone(UTC) if moment.tzinfo else moment.replace(tzinfo=UTC))
    return time


def _unit_for(seconds: float) -> tuple[str, float]:
    """Returns the largest unit that fits, and its size in seconds."""
    return next((unit, size) for unit, size, least in _SHOWN_UNITS if seconds / size >= least)


def _whole(seconds: float) -> str:
    unit, size_s = _unit_for(seconds)
    return f"{int(seconds / size_s)}{unit}"
