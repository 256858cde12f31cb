"""How the console shows enums, times and numbers."""

from __future__ import annotations

import importlib
import pkgutil
import re
from datetime import UTC, datetime
from functools import cache
from typing import Any, NamedTuple

from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from souverix import v1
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

_TONES = {
    "good": {"ok", "up", "healthy", "in spec", "succeeded", "completed", "approved"},
    "warn": {"degraded", "drifting", "paused", "pending", "unusual", "medium"},
    "bad": {
        "failed",
        "down",
        "stuck",
        "rolled back",
        "quarantined",
        "refused",
        "rejected",
        "critical",
        "high",
    },
}

_ACRONYMS = {"API", "CPU", "GPU", "OIDC", "SBOM", "SPDX", "TLS", "TPM"}

_AUTONOMY = {
    "can_operate_isolated": "manage nodes",
    "can_modify_policies": "change policies",
    "can_deploy_versions": "set versions",
}

_FOR_MACHINES = re.compile(
    r'"[^"]*"|`[^`]*`'
    r"|(?P<time>\d{4}-\d\d-\d\dT\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:\d\d)?)"
    r"|(?<!\S)(?P<count>[1-9]\d{3,8})(?=( of \d+)? nodes\b)"
    r"|(?<![\w/=.-])((?P<name>(domains|nodes|controllers)(/[\w-]+)+)|[A-Z][A-Z0-9_]+(?![\w/=-]))"
)


def label(message: Message, field: str, number: int | None = None) -> str:
    """Returns the value of an enum field, or another `number` of its enum: "in spec" for DRIFT_STATE_IN_SPEC.

    It is empty for the unspecified value, and for one of a later release.
    """
    enum: Any = message.DESCRIPTOR.fields_by_name[field].enum_type
    number = getattr(message, field) if number is None else number
    return words(enum_name(enum, number)) if number in enum.values_by_number else ""


def words(name: str) -> str:
    """Returns the name of an enum's value or of a field as words: "in spec" for IN_SPEC and DRIFT_STATE_IN_SPEC."""
    short = _enum_names().get(name, name)
    return " ".join(each if each in _ACRONYMS else each.lower() for each in short.split("_"))


def sentence(text: str) -> str:
    """Returns a text of the API with its enum names, times, numbers of nodes and resource names as people write them.

    What is in double quotes or backticks stays: it is somebody's data.
    """

    def plain(found: re.Match[str]) -> str:
        if found["time"]:
            try:
                return format_date(datetime.fromisoformat(found[0]))
            except (ValueError, OverflowError):
                return found[0]
        if found["count"]:
            return format_number(int(found[0]))
        if found["name"]:
            return short_name(found[0])
        return words(found[0]) if found[0] in _enum_names() else found[0]

    for flag, allowed in _AUTONOMY.items():
        text = text.replace(f"has no autonomy ({flag}) to decide this", f"may not {allowed}")
        text = text.replace(f"has no autonomy ({flag}) to write", f"may not {allowed}")
    return _FOR_MACHINES.sub(plain, text)


@cache
def _enum_names() -> dict[str, str]:
    """Returns the short name of each enum value of the API, by its full and its short name."""
    names = {}
    for module in pkgutil.iter_modules(v1.__path__, "souverix.v1."):
        if module.name.endswith("_pb2"):
            for enum in importlib.import_module(module.name).DESCRIPTOR.enum_types_by_name.values():
                for value in enum.values:
                    short = enum_name(enum, value.number) or "UNKNOWN"
                    names[value.name] = names[short] = short
    return names


def short_name(name: str) -> str:
    """Returns the id in the name of a resource: "n1" for "nodes/n1"."""
    return name.rpartition("/")[2]


def tone(word: str) -> str:
    """Returns the style of a state as `label` names it: "good", "warn", "bad", or none."""
    return next((style for style, states in _TONES.items() if word.lower() in states), "")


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


def format_date(time: Timestamp | datetime, *, seconds: bool = False) -> str:
    """Returns a time for people: "24 Dec 2026, 08:00 UTC"; empty if it is not set. Without a zone, it is in UTC."""
    if isinstance(time, Timestamp):
        return format_date(time.ToDatetime(), seconds=seconds) if time.seconds else ""
    at = time.astimezone(UTC) if time.tzinfo else time
    clock = f"{at:%H:%M:%S}" if seconds else f"{at:%H:%M}"
    return f"{at.day} {at:%b %Y}, {clock} UTC"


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
    return f"{share:.1f} %" if share < 10 or 99 < share < 100 else f"{share:.0f} %"
