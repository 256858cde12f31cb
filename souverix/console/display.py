"""How the console shows enums, times and numbers."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any, NamedTuple

from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.formatting import enum_name, format_whole_duration
from souverix.v1.connectivity_pb2 import ConnectivityMode


class ModeStyle(NamedTuple):
    """How a connectivity mode is shown. Colour never stands alone: the symbol and the label go with it."""

    label: str
    symbol: str


MODES: dict[int, ModeStyle] = {
    ConnectivityMode.CONNECTIVITY_MODE_LIVE: ModeStyle("live", "●"),
    ConnectivityMode.CONNECTIVITY_MODE_DELAYED: ModeStyle("delayed", "◐"),
    ConnectivityMode.CONNECTIVITY_MODE_EDGE_CACHED: ModeStyle("edge cached", "▣"),
    ConnectivityMode.CONNECTIVITY_MODE_AUTONOMOUS: ModeStyle("autonomous", "◆"),
    ConnectivityMode.CONNECTIVITY_MODE_DISCONNECTED: ModeStyle("disconnected", "✕"),
    ConnectivityMode.CONNECTIVITY_MODE_RETURNING: ModeStyle("returning", "↩"),
    ConnectivityMode.CONNECTIVITY_MODE_REPLAYING: ModeStyle("replaying", "↻"),
    ConnectivityMode.CONNECTIVITY_MODE_UNSPECIFIED: ModeStyle("unknown", "?"),
}


def label(message: Message, field: str, number: int | None = None) -> str:
    """Returns the value of an enum field, or another `number` of its enum: "in spec" for DRIFT_STATE_IN_SPEC.

    It is empty for the unspecified value, and for one of a later release.
    """
    enum: Any = message.DESCRIPTOR.fields_by_name[field].enum_type
    number = getattr(message, field) if number is None else number
    return (
        enum_name(enum, number).replace("_", " ").lower() if number in enum.values_by_number else ""
    )


def format_age(time: Timestamp, now: datetime | None = None) -> str:
    """Returns how long ago a time was, such as "4m". It has no seconds, so that pages seldom change."""
    if not time.seconds:
        return ""
    age_s = (now or datetime.now(UTC)).timestamp() - time.seconds
    return format_whole_duration(age_s) if age_s >= 60 else "< 1m"


def format_due(time: Timestamp, now: datetime | None = None) -> str:
    """Returns how long it is until something is expected, such as "in 4m"; "now" once that time has come."""
    left_s = time.seconds - (now or datetime.now(UTC)).timestamp()
    if left_s >= 60:
        return f"in {format_whole_duration(left_s)}"
    return "in < 1m" if left_s > 0 else "now"


def parse_time(text: str) -> Timestamp | None:
    """Parses a time in UTC as browsers send it, such as "2026-12-24T08:00". Returns None if it is empty. Raises
    `ValueError`.
    """
    if not text:
        return None
    time = Timestamp()
    time.FromDatetime(datetime.fromisoformat(text))
    return time


def format_time(time: Timestamp) -> str:
    """Returns a time in UTC as in RFC 3339, to the second; empty if it is not set."""
    if not time.seconds:
        return ""
    return datetime.fromtimestamp(time.seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def format_number(value: float) -> str:
    """Returns a number with separators: "1,000,000"."""
    return f"{value:,}"


def format_percent(part: int, whole: int) -> str:
    """Returns a share. A few of many are never "0 %", and nearly all are never "100 %"."""
    if not part or not whole:
        return "0 %"
    share = 100 * part / whole
    if share < 0.1:
        return "< 0.1 %"
    if part < whole and share > 99.9:
        return "> 99.9 %"
    return f"{share:.1f} %" if share < 10 else f"{share:.0f} %"
