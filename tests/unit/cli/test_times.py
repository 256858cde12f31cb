"""Parsing and formatting of human-readable times and durations."""

import time

import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli.output.times import duration_seconds, format_age, format_time, parse_day, parse_duration, time_ago
from souverix.client.errors import BadInput
from souverix.formatting import format_duration


@pytest.mark.parametrize(
    ("text", "seconds"), [("17h", 61200), ("3.75h", 13500), ("1h30m", 5400), ("250ms", 0.25), ("2d", 172800), ("0s", 0)]
)
def test_durations_are_parsed(text: str, seconds: float) -> None:
    assert duration_seconds(parse_duration(text)) == seconds


@pytest.mark.parametrize("text", ["", "5", "h", "-5m", "5 m", "1e3s", "5w", "99999999d", "\u0665m"])
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(BadInput):
        parse_duration(text)


@pytest.mark.parametrize(
    ("seconds", "text"), [(0, "0"), (0.25, "250ms"), (45, "45s"), (13500, "3.75h"), (61200, "17h"), (-1.5, "-1.5s")]
)
def test_durations_are_formatted(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text


@pytest.mark.parametrize(
    ("seconds_ago", "text"),
    [(0, "0s"), (59, "59s"), (61, "1m"), (61200, "17h"), (200000, "2d"), (-301, "in 5m"), (-0.4, "0s")],
)
def test_ages_are_shown_in_whole_units(seconds_ago: float, text: str) -> None:
    shown = Timestamp()
    shown.FromMilliseconds(int((time.time() - seconds_ago) * 1000))
    assert format_age(shown) == text


def test_missing_time_is_shown_as_a_dash() -> None:
    assert format_age(None) == "-"
    assert format_age(Timestamp()) == "-"


def test_exact_times_are_utc() -> None:
    assert format_time(Timestamp(seconds=1772163900)) == "2026-02-27T03:45:00Z"
    assert format_time(Timestamp(seconds=1772163900, nanos=5_000_000)) == "2026-02-27T03:45:00.005Z"


@pytest.mark.parametrize("day", ["tuesday", "Yesterday", "today", "2026-02-24"])
def test_a_day_as_a_time_is_its_start(day: str) -> None:
    assert time_ago(day) == parse_day(day)[0]
