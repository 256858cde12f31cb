"""Converts between the times and durations of the API and those that people write, such as "17h"."""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli.output.table import NOTHING
from souverix.client.errors import BadInput
from souverix.formatting import duration_ms, format_whole_duration

# google.protobuf.Duration can hold about ten thousand years; more than a century is a typing error.
MAX_DURATION_S = 100 * 365 * 86400.0


def parse_duration(text: str) -> Duration:
    """Parses durations such as "17h", "3.75h", "1h30m", "250ms" and "2d". Raises BadInput."""
    milliseconds = duration_ms(text.strip().lower())
    if milliseconds is None:
        raise BadInput(
            f"{text!r} is not a duration",
            "write a number with a unit (ms, s, m, h, d), such as 90s, 5m, 3.75h or 1h30m",
        )
    if milliseconds > MAX_DURATION_S * 1000:
        raise BadInput(f"{text!r} is longer than a century", "give a shorter duration")
    duration = Duration()
    duration.FromTimedelta(timedelta(milliseconds=milliseconds))
    return duration


def time_ago(text: str) -> Timestamp:
    """Parses a time, or how long ago it was. A time without a zone is UTC. Raises BadInput."""
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        try:
            time = datetime.now(UTC) - parse_duration(text).ToTimedelta()
        except BadInput as error:
            raise BadInput(
                f"{text!r} is neither a time nor a duration",
                "write a time such as 2026-02-27T03:45:00Z, or how long ago, such as 2h",
            ) from error
    return _timestamp(time)


def day_of(text: str) -> tuple[Timestamp, Timestamp]:
    """Returns the start and the end of a day in UTC: a date, today, yesterday, or a past weekday. Raises BadInput."""
    days = [datetime.now(UTC).date() - timedelta(days=ago) for ago in range(8)]
    named = {"today": days[0], "yesterday": days[1], **{f"{day:%A}".lower(): day for day in days}}
    try:
        day = named.get(text.lower()) or date.fromisoformat(text)
        return parse_time(str(day)), parse_time(str(day + timedelta(days=1)))
    except (ValueError, OverflowError) as error:
        raise BadInput(
            f"{text!r} is not a day",
            "write a date such as 2026-02-24, a weekday, today or yesterday",
        ) from error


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


def format_age(time: Timestamp | None) -> str:
    """Formats the age of a time in whole units: "17h". Returns "in 5m" for a future time, and "-" for no time."""
    if time is None or not (time.seconds or time.nanos):
        return NOTHING
    seconds = datetime.now(UTC).timestamp() - (time.seconds + time.nanos / 1e9)
    # Clocks differ slightly: a time less than a second in the future counts as now.
    return (
        f"in {format_whole_duration(-seconds)}"
        if seconds <= -1
        else format_whole_duration(max(seconds, 0.0))
    )


def format_time(time: Timestamp) -> str:
    """Formats a time in UTC as RFC 3339, with at most milliseconds."""
    utc = datetime.fromtimestamp(time.seconds, UTC) + timedelta(microseconds=time.nanos // 1000)
    return utc.isoformat(timespec="milliseconds").replace("+00:00", "Z").replace(".000Z", "Z")


def format_time_with_age(time: Timestamp) -> str:
    """Formats a time with its age: "17h ago (2026-02-27T03:45:00Z)"."""
    age = format_age(time)
    return f"{age if age.startswith('in ') else f'{age} ago'} ({format_time(time)})"


def _timestamp(time: datetime) -> Timestamp:
    timestamp = Timestamp()
    timestamp.FromDatetime(time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC))
    return timestamp
