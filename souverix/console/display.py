"""Formats enums, timestamps and numbers for display."""

import difflib
import importlib
import pkgutil
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from functools import cache
from typing import Any, NamedTuple

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from souverix import v1
from souverix.client import BadInput
from souverix.formatting import enum_name, format_whole_duration
from souverix.v1.connectivity_pb2 import ConnectivityMode


class ModeStyle(NamedTuple):
    """The label and symbol of a connectivity mode, so that colour is never the only indicator."""

    label: str
    symbol: str

    @property
    def css_class(self) -> str:
        """The class that gives an element the mode's colour."""
        return f"mode-{self.label.replace(' ', '-')}"


class EnumTable[T](dict[int, T]):
    """Maps enum numbers to their presentation. Indexing with a value from a newer release returns `unknown`."""

    def __init__(self, known: Mapping[int, T], unknown: T) -> None:
        super().__init__(known)
        self._unknown = unknown

    def __missing__(self, number: int) -> T:
        return self._unknown


_UNKNOWN_MODE = ModeStyle("unknown", "?")
MODES = EnumTable(
    {
        ConnectivityMode.CONNECTIVITY_MODE_LIVE: ModeStyle("live", "●"),
        ConnectivityMode.CONNECTIVITY_MODE_DELAYED: ModeStyle("delayed", "◐"),
        ConnectivityMode.CONNECTIVITY_MODE_EDGE_CACHED: ModeStyle("edge cached", "▣"),
        ConnectivityMode.CONNECTIVITY_MODE_AUTONOMOUS: ModeStyle("autonomous", "◆"),
        ConnectivityMode.CONNECTIVITY_MODE_DISCONNECTED: ModeStyle("disconnected", "✕"),
        ConnectivityMode.CONNECTIVITY_MODE_RETURNING: ModeStyle("returning", "↩"),
        ConnectivityMode.CONNECTIVITY_MODE_REPLAYING: ModeStyle("replaying", "↻"),
        ConnectivityMode.CONNECTIVITY_MODE_UNSPECIFIED: _UNKNOWN_MODE,
    },
    _UNKNOWN_MODE,
)

_STATES_BY_CSS_CLASS = {
    "good": {"ok", "up", "healthy", "in spec", "succeeded", "completed", "approved"},
    "warn": {"degraded", "drifting", "out of date", "paused", "pending", "unusual", "medium"},
    "bad": {"failed", "down", "stuck", "rolled back", "quarantined", "refused", "rejected", "critical", "high"},
}

_ACRONYMS = {"API", "CPU", "GPU", "OIDC", "SBOM", "SPDX", "TLS", "TPM"}

#: The operation that each autonomy flag allows.
AUTONOMY_LABELS = {
    "can_operate_isolated": "manage nodes",
    "can_modify_policies": "change policies",
    "can_deploy_versions": "set versions",
}

_RAW_API_VALUE = re.compile(
    r'"[^"]*"|`[^`]*`'
    r"|(?P<time>\d{4}-\d\d-\d\dT\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:\d\d)?)"
    r"|(?<!\S)(?P<count>[1-9]\d{3,8})(?=( of \d+)? nodes\b)"
    r"|(?<![\w/=.-])((?P<name>(domains|nodes|controllers)(/[\w-]+)+)|[A-Z][A-Z0-9_]+(?![\w/=-]))"
)


def enum_label(message: Message, field: str, number: int | None = None) -> str:
    """Returns the display label of an enum field's value, such as "in spec" for DRIFT_STATE_IN_SPEC.

    If `number` is given, it is used instead of the field's value. The unspecified value has an empty label, and a
    value from a newer release is shown with its number.
    """
    enum: Any = message.DESCRIPTOR.fields_by_name[field].enum_type
    number = getattr(message, field) if number is None else number
    return humanize_name(enum_name(enum, number)) if number in enum.values_by_number else f"unknown ({number})"


def humanize_name(name: str) -> str:
    """Converts an enum value or field name to words, such as "in spec" for IN_SPEC or DRIFT_STATE_IN_SPEC."""
    short_name = _enum_names().get(name, name)
    return " ".join(word if word in _ACRONYMS else word.lower() for word in short_name.split("_"))


def humanize_message(text: str) -> str:
    """Rewrites the enum names, timestamps, node counts and resource names in an API message for display.

    Text in double quotes or backticks is user data, and is left unchanged.
    """

    def format_match(match: re.Match[str]) -> str:
        if match["time"]:
            try:
                return format_date(datetime.fromisoformat(match[0]))
            except ValueError, OverflowError:
                return match[0]
        if match["count"]:
            return format_number(int(match[0]))
        if match["name"]:
            return short_name(match[0])
        return humanize_name(match[0]) if match[0] in _enum_names() else match[0]

    for flag, operation in AUTONOMY_LABELS.items():
        for verb in ("make this change", "write"):
            phrase = f"does not have the autonomy flag ({flag}) required to {verb}"
            text = text.replace(phrase, f"may not {operation}")
    return _RAW_API_VALUE.sub(format_match, text)


def suggest_filter_field(message: str) -> str:
    """Replaces the long list of valid fields in a filter error with a suggestion. Other messages are unchanged."""
    match = re.search(r"unknown field '([^']+)'; (valid fields are (.*))", message)
    if not match:
        return message
    similar_fields = difflib.get_close_matches(match[1], match[3].split(", "), n=1, cutoff=0.8)
    suggestion = " or ".join([*similar_fields, f"labels.{match[1].removeprefix('label.')}"])
    return f"{message[: match.start(2)]}try {suggestion}"


@cache
def _enum_names() -> dict[str, str]:
    """Maps both the full and the short name of every API enum value to the short name."""
    names = {}
    for module in pkgutil.iter_modules(v1.__path__, "souverix.v1."):
        if module.name.endswith("_pb2"):
            for enum in importlib.import_module(module.name).DESCRIPTOR.enum_types_by_name.values():
                for value in enum.values:
                    short_name = enum_name(enum, value.number) or "UNKNOWN"
                    names[value.name] = names[short_name] = short_name
    return names


def short_name(name: str) -> str:
    """Returns the ID from a resource name, such as "n1" for "nodes/n1"."""
    return name.rpartition("/")[2]


def state_css_class(label: str) -> str:
    """Returns the CSS class for a state label: "good", "warn", "bad", or an empty string."""
    return next((style for style, states in _STATES_BY_CSS_CLASS.items() if label.lower() in states), "")


def format_age(time: Timestamp, now: datetime | None = None) -> str:
    """Formats a timestamp's age, such as "4m". Seconds are omitted so that live pages change less often."""
    if not time.seconds:
        return ""
    age_s = (now or datetime.now(UTC)).timestamp() - time.seconds
    return format_whole_duration(age_s) if age_s >= 60 else "< 1m"


def format_due(time: Timestamp, now: datetime | None = None) -> str:
    """Formats the time remaining until a timestamp, such as "in 4m", or returns "now" if it has passed."""
    remaining_s = time.seconds - (now or datetime.now(UTC)).timestamp()
    if remaining_s >= 60:
        return f"in {format_whole_duration(remaining_s)}"
    return "in < 1m" if remaining_s > 0 else "now"


def format_latency(round_trip: Duration) -> str:
    """Formats a round-trip time, such as "35 ms" or "2.4 s"."""
    round_trip_ms = round_trip.ToMilliseconds()
    if round_trip_ms >= 1000:
        return f"{round_trip_ms / 1000:.1f} s"
    return f"{round_trip_ms or '< 1'} ms"


def parse_time(text: str) -> Timestamp | None:
    """Parses a UTC time from a browser input, such as "2026-12-24T08:00". Returns None for an empty string.

    Raises:
        BadInput: If the time is not in ISO 8601 format, or is out of range.
    """
    if not text:
        return None
    time = Timestamp()
    try:
        time.FromDatetime(datetime.fromisoformat(text))
    except (ValueError, OverflowError) as error:
        raise BadInput(f"{text[:40]!r} is not a valid time; expected a value such as '2026-12-24T08:00'") from error
    return time


def format_picked_time(text: str) -> str:
    """Formats the time of a point-in-time view, with its seconds unless they are zero. Invalid input is unchanged."""
    try:
        time = datetime.fromisoformat(text)
        return format_date(time, seconds=bool(time.second))
    except ValueError, OverflowError:
        return text


def format_time(time: Timestamp) -> str:
    """Formats a timestamp as RFC 3339 in UTC, with second precision. Returns an empty string if it is unset."""
    if not time.seconds:
        return ""
    return datetime.fromtimestamp(time.seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def format_date(time: Timestamp | datetime, *, seconds: bool = False) -> str:
    """Formats a time such as "24 Dec 2026, 08:00 UTC", or returns an empty string if it is unset.

    A naive datetime is assumed to be in UTC.
    """
    if isinstance(time, Timestamp):
        return format_date(time.ToDatetime(), seconds=seconds) if time.seconds else ""
    utc_time = time.astimezone(UTC) if time.tzinfo else time
    time_of_day = f"{utc_time:%H:%M:%S}" if seconds else f"{utc_time:%H:%M}"
    return f"{utc_time.day} {utc_time:%b %Y}, {time_of_day} UTC"


def format_number(value: float) -> str:
    """Formats a number with thousands separators, such as "1,000,000"."""
    return f"{value:,}"


def format_percent(part: int, whole: int) -> str:
    """Formats `part / whole` as a percentage, without ever rounding down to 0 % or up to 100 %."""
    if not part or not whole:
        return "0 %"
    percentage = 100 * part / whole
    if percentage < 0.1:
        return "< 0.1 %"
    if part < whole and percentage > 99.9:
        return "> 99.9 %"
    return f"{percentage:.1f} %" if percentage < 10 or 99 < percentage < 100 else f"{percentage:.0f} %"
