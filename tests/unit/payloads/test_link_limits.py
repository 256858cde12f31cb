"""Download delays caused by link windows, daily quotas and rate limits."""

from datetime import UTC, datetime

import pytest

from souverix.payloads.link_limits import KIB, MIB, LinkBudget, LinkLimits
from souverix.settings.declaration import from_table


def at(text: str) -> datetime:
    """A time such as "24 13:30" of December 2026, in UTC."""
    return datetime.strptime(f"2026-12-{text}", "%Y-%m-%d %H:%M").replace(tzinfo=UTC)


@pytest.mark.parametrize(
    ("window", "now", "until"),
    [
        ("", "24 12:00", ""),
        ("01:00-05:00", "24 01:00", ""),
        ("01:00-05:00", "24 04:59", ""),
        ("01:00-05:00", "24 05:00", "2026-12-25T01:00+00:00"),
        ("01:00-05:00", "24 00:59", "2026-12-24T01:00+00:00"),
        ("22:00-05:00 UTC", "24 23:00", ""),
        ("22:00-05:00 UTC", "24 04:59", ""),
        ("22:00-05:00 UTC", "24 05:00", "2026-12-24T22:00+00:00"),
        ("01:00-05:00 Europe/Berlin", "24 00:30", ""),
        ("01:00-05:00 Europe/Berlin", "24 04:30", "2026-12-25T01:00+01:00"),
        ("01:00-05:00 Asia/Tokyo", "24 15:59", "2026-12-25T01:00+09:00"),
    ],
)
def test_payloads_wait_for_the_window(window: str, now: str, until: str) -> None:
    blocker = LinkBudget(LinkLimits(window=window)).blocker(at(now))
    assert blocker.rpartition("postponed until ")[2] == until


def test_window_keeps_its_local_time_across_daylight_saving_changes() -> None:
    budget = LinkBudget(LinkLimits(window="01:00-05:00 Europe/Berlin"))
    before_summer_time = datetime(2027, 3, 27, 12, tzinfo=UTC)
    assert budget.blocker(before_summer_time).endswith("2027-03-28T01:00+01:00")
    assert not budget.blocker(datetime(2027, 3, 28, 2, 59, tzinfo=UTC))
    assert budget.blocker(datetime(2027, 3, 28, 3, tzinfo=UTC)).endswith("2027-03-29T01:00+02:00")


@pytest.mark.parametrize(
    ("window", "used_mib", "now", "until"),
    [
        ("", 9, "24 12:00", ""),
        ("", 10, "24 12:00", "2026-12-25T00:00+00:00"),
        ("", 10, "25 00:00", ""),
        # A clock that was set back does not begin a new day.
        ("", 10, "23 12:00", "2026-12-24T00:00+00:00"),
        ("22:00-05:00", 10, "24 23:00", "2026-12-25T00:00+00:00"),
        ("01:00-05:00", 10, "24 04:00", "2026-12-25T01:00+00:00"),
        ("01:00-05:00 Asia/Tokyo", 10, "23 17:00", "2026-12-25T01:00+09:00"),
    ],
)
def test_exhausted_quota_waits_for_the_next_day(window: str, used_mib: int, now: str, until: str) -> None:
    limits = LinkLimits(max_mib_per_day=10, window=window)
    budget = LinkBudget(limits, "2026-12-24", used_mib * MIB)
    assert budget.blocker(at(now)).rpartition("postponed until ")[2] == until


def test_link_pauses_to_respect_the_rate_limit() -> None:
    budget = LinkBudget(LinkLimits(max_kib_per_s=100))
    for size_kib, now_s, rest_s in [
        (50, 10.0, 0.5),
        (50, 10.5, 0.5),
        (100, 10.5, 1.5),  # A second transfer at the same time waits for the first one.
        (100, 60.0, 1.0),  # Unused allowance does not carry over.
    ]:
        assert budget.record_transfer(size_kib * KIB, now_s) == pytest.approx(rest_s)
    assert LinkBudget(LinkLimits()).record_transfer(MIB, 0.0) == 0


@pytest.mark.parametrize(
    "window",
    ["night", "1:00-5:00", "01:00-24:01", "01:00-01:00", "01:00-05:00 Mars", "01:00-05:00 Europe", "01:00-05:00 ../x"],
)  # fmt: skip
def test_invalid_window_is_rejected(window: str) -> None:
    with pytest.raises(ValueError, match=r"window is .*, but must be time windows"):
        from_table(LinkLimits, {"window": window})
