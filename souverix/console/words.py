"""What people read in place of the contract's constants."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any, NamedTuple

from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.v1.connectivity_pb2 import ConnectivityMode


class Mode(NamedTuple):
    """How a connectivity mode is shown. Colour never stands alone: the sign and the word go with it."""

    word: str
    sign: str


MODES: dict[int, Mode] = {
    ConnectivityMode.CONNECTIVITY_MODE_LIVE: Mode("live", "●"),
    ConnectivityMode.CONNECTIVITY_MODE_DELAYED: Mode("delayed", "◐"),
    ConnectivityMode.CONNECTIVITY_MODE_EDGE_CACHED: Mode("edge cached", "▣"),
    ConnectivityMode.CONNECTIVITY_MODE_AUTONOMOUS: Mode("autonomous", "◆"),
    ConnectivityMode.CONNECTIVITY_MODE_DISCONNECTED: Mode("disconnected", "✕"),
    ConnectivityMode.CONNECTIVITY_MODE_RETURNING: Mode("returning", "↩"),
    ConnectivityMode.CONNECTIVITY_MODE_REPLAYING: Mode("replaying", "↻"),
    ConnectivityMode.CONNECTIVITY_MODE_UNSPECIFIED: Mode("unknown", "?"),
}

_UNITS_S = (("d", 86_400), ("h", 3_600), ("min", 60))


def word(message: Message, field: str) -> str:
    """Returns the value of an enum field for people: "in spec" for DRIFT_STATE_IN_SPEC; empty if it is not set."""
    return word_of(message, field, getattr(message, field))


def word_of(message: Message, field: str, number: int) -> str:
    """Returns the same for a number that the field can have."""
    enum: Any = message.DESCRIPTOR.fields_by_name[field].enum_type
    value = enum.values_by_number.get(number)
    if value is None or not number:
        return ""
    # The constants of an enum begin with its name.
    common = enum.values_by_number[0].name.removesuffix("UNSPECIFIED")
    return str(value.name).removeprefix(common).replace("_", " ").lower()


def ago(time: Timestamp, now: datetime | None = None) -> str:
    """Returns how long ago a time was, such as "4 min". It has no seconds, so that pages seldom change."""
    if not time.seconds:
        return ""
    passed_s = (now or datetime.now(UTC)).timestamp() - time.seconds
    return span(int(passed_s)) if passed_s >= 60 else "< 1 min"


def span(length_s: int) -> str:
    """Returns a length of time in the largest unit that fits: "45 s", "4 min"."""
    for unit, seconds in _UNITS_S:
        if length_s >= seconds:
            return f"{length_s // seconds} {unit}"
    return f"{length_s} s"


def moment(text: str) -> Timestamp | None:
    """Parses a time in UTC as browsers send it, such as "2026-12-24T08:00". Returns None if it is empty. Raises
    `ValueError`.
    """
    if not text:
        return None
    time = Timestamp()
    time.FromDatetime(datetime.fromisoformat(text))
    return time


def exact(time: Timestamp) -> str:
    """Returns a time in UTC as in RFC 3339, to the second; empty if it is not set."""
    if not time.seconds:
        return ""
    return datetime.fromtimestamp(time.seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def number(value: float) -> str:
    """Returns a number with separators: "1,000,000"."""
    return f"{value:,}"


def percent(part: int, whole: int) -> str:
    """Returns a share. A few of many are never "0 %", and nearly all are never "100 %"."""
    if not part or not whole:
        return "0 %"
    share = 100 * part / whole
    if share < 0.1:
        return "< 0.1 %"
    if part < whole and share > 99.9:
        return "> 99.9 %"
    return f"{share:.1f} %" if share < 10 else f"{share:.0f} %"
