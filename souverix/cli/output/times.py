"""Converts between API timestamps and durations and their human-readable forms, such as "17h"."""

from datetime import UTC, date, datetime, timedelta

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli.output.table import EMPTY_CELL
from souverix.client.errors import BadInput
from souverix.formatting import format_whole_duration, parse_duration_ms

# google.protobuf.Duration can hold about ten thousand years, but more than a century is almost certainly a typo.
MAX_DURATION_S = 100 * 365 * 86400.0


def parse_duration(text: str) -> Duration:
    """Parses durations such as "17h", "3.75h", "1h30m", "250ms" and "2d". Raises BadInput."""
    milliseconds = parse_duration_ms(text.strip().lower())
    if milliseconds is None:
        raise BadInput(
            f"invalid duration {text!r}", "use a number with a unit (ms, s, m, h, d), such as 90s, 5m, 3.75h or 1h30m"
        )
    if milliseconds > MAX_DURATION_S * 1000:
        raise BadInput(f"duration {text!r} is longer than a century", "use a shorter duration")
    duration = Duration()
    duration.FromTimedelta(timedelta(milliseconds=milliseconds))
    return duration


def time_ago(text: str) -> Timestamp:
    """Parses a timestamp, a relative duration such as "2h" (two hours ago), or the name of a day, meaning its start.

    The time zone defaults to UTC. Raises BadInput.
    """
    try:
        time = datetime.fromisoformat(str(_find_named_day(text) or text))
    except ValueError:
        try:
            time = datetime.now(UTC) - parse_duration(text).ToTimedelta()
        except BadInput as error:
            raise BadInput(
                f"invalid time {text!r}: expected a timestamp, a duration or a day",
                "use a timestamp such as 2026-02-27T03:45:00Z, a relative duration such as 2h, a weekday, today or "
                "yesterday",
            ) from error
    return _to_timestamp(time)


def _find_named_day(text: str) -> date | None:
    """Returns the UTC date of "today", "yesterday", or the last such weekday before today. None for any other text."""
    recent_days = [datetime.now(UTC).date() - timedelta(days=days_ago) for days_ago in range(8)]
    days_by_name = {
        "today": recent_days[0],
        "yesterday": recent_days[1],
        **{f"{day:%A}".lower(): day for day in recent_days},
    }
    return days_by_name.get(text.lower())


def parse_day(text: str) -> tuple[Timestamp, Timestamp]:
    """Parses a date, weekday, "today" or "yesterday" into the start and end of that UTC day. Raises BadInput."""
    try:
        day = _find_named_day(text) or date.fromisoformat(text)
        return parse_time(str(day)), parse_time(str(day + timedelta(days=1)))
    except (ValueError, OverflowError) as error:
        raise BadInput(
            f"invalid day {text!r}", "use a date such as 2026-02-24, a weekday, today or yesterday"
        ) from error


def parse_time(text: str) -> Timestamp:
    """Parses a time such as 2026-12-20 or 2026-12-20T18:00+01:00. The zone defaults to UTC. Raises BadInput."""
    try:
        return _to_timestamp(datetime.fromisoformat(text))
    except ValueError as error:
        raise BadInput(f"invalid time {text!r}", "use a value such as 2026-12-20 or 2026-12-20T18:00Z") from error


def time_in(text: str) -> Timestamp:
    """Parses a duration and returns the current time plus that duration. Raises BadInput."""
    duration = parse_duration(text).ToTimedelta()
    if not duration:
        raise BadInput("the duration must be greater than zero", "use a value such as 2h")
    return _to_timestamp(datetime.now(UTC) + duration)


def duration_seconds(duration: Duration) -> float:
    """Converts a protobuf duration to seconds."""
    return duration.seconds + duration.nanos / 1e9


def format_age(time: Timestamp | None) -> str:
    """Formats a timestamp's age in whole units: "17h", "in 5m" if it is in the future, or "-" if it is unset."""
    if time is None or not (time.seconds or time.nanos):
        return EMPTY_CELL
    seconds = datetime.now(UTC).timestamp() - (time.seconds + time.nanos / 1e9)
    # To allow for clock skew, treat a time less than a second in the future as now.
    return f"in {format_whole_duration(-seconds)}" if seconds <= -1 else format_whole_duration(max(seconds, 0.0))


def format_time(time: Timestamp) -> str:
    """Formats a timestamp as RFC 3339 in UTC, with at most millisecond precision."""
    utc_time = datetime.fromtimestamp(time.seconds, UTC) + timedelta(microseconds=time.nanos // 1000)
    return utc_time.isoformat(timespec="milliseconds").replace("+00:00", "Z").replace(".000Z", "Z")


def format_time_with_age(time: Timestamp) -> str:
    """Formats a time with its age: "17h ago (2026-02-27T03:45:00Z)"."""
    age = format_age(time)
    return f"{age if age.startswith('in ') else f'{age} ago'} ({format_time(time)})"


def _to_timestamp(time: datetime) -> Timestamp:
    timestamp = Timestamp()
    timestamp.FromDatetime(time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC))
    return timestamp
