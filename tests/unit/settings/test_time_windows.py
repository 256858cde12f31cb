"""Evaluation and validation of weekly time windows."""

from datetime import UTC, datetime

import pytest

from souverix.settings.time_windows import parse_windows


def at(text: str) -> datetime:
    return datetime.fromisoformat(text).replace(tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "now", "begin", "end"),
    [
        # 2026-03-02 is a Monday.
        ("01:00-05:00", "2026-03-02T03:00", "2026-03-02T01:00", "2026-03-02T05:00"),
        ("01:00-05:00", "2026-03-02T05:00", "2026-03-03T01:00", "2026-03-03T05:00"),
        ("Sun 02:00-04:00", "2026-03-02T03:00", "2026-03-08T02:00", "2026-03-08T04:00"),
        ("Sun 02:00-04:00 Europe/Berlin", "2026-03-02T03:00", "2026-03-08T01:00", "2026-03-08T03:00"),
        ("Mon-Fri 01:00-05:00 UTC", "2026-03-06T06:00", "2026-03-09T01:00", "2026-03-09T05:00"),
        ("Sat-Mon 01:00-05:00", "2026-03-02T00:00", "2026-03-02T01:00", "2026-03-02T05:00"),
        ("Sun 23:00-02:00", "2026-03-02T01:00", "2026-03-01T23:00", "2026-03-02T02:00"),
        ("Sat-Sun 00:00-24:00", "2026-03-02T01:00", "2026-03-07T00:00", "2026-03-09T00:00"),
        ("Wed 08:00-09:00, Tue 08:00-09:00", "2026-03-02T01:00", "2026-03-03T08:00", "2026-03-03T09:00"),
        ("01:00-03:00 Etc/GMT+2", "2026-03-02T00:00", "2026-03-02T03:00", "2026-03-02T05:00"),
        # The clocks go from 02:00 to 03:00 on 2026-03-29, and from 03:00 back to 02:00 on 2026-10-25.
        ("Sun 01:00-04:00 Europe/Berlin", "2026-03-28T00:00", "2026-03-29T00:00", "2026-03-29T02:00"),
        ("Sun 02:00-03:00 Europe/Berlin", "2026-03-28T00:00", "2026-04-05T00:00", "2026-04-05T01:00"),
        ("Sun 01:00-04:00 Europe/Berlin", "2026-10-24T00:00", "2026-10-24T23:00", "2026-10-25T03:00"),
    ],
)  # fmt: skip
def test_current_or_next_open_period_is_found(text: str, now: str, begin: str, end: str) -> None:
    windows = parse_windows(text)
    assert windows is not None
    assert windows.period(at(now)) == (at(begin), at(end))


@pytest.mark.parametrize(
    "text",
    [
        "", "always", "Sun", "Sun 2:00-4:00", "Sun 02:00-02:00", "Sun 02:00-25:00", "Sun 02:00-24:30",
        "sun 02:00-04:00", "Sunday 02:00-04:00", "Sun 02:00-04:00 Mars/Base", "Sun 02:00-04:00 Europe",
        "Sun 02:00-04:00 ../etc/passwd", "Sun 02:00-04:00,", "Sun 02:00-04:00 UTC, Mon 02:00-04:00",
        "Sun  02:00-04:00", "Sun 02:00-04:00, " * 40 + "Sun 02:00-04:00",
    ],
)  # fmt: skip
def test_invalid_window_is_detected(text: str) -> None:
    assert parse_windows(text) is None
