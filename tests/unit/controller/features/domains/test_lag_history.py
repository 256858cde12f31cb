"""Tests the sync lag history files, which store one point per minute for 30 days."""

import os
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.features.domains.lag_history import MINUTES_PER_DAY, RETENTION_MINUTES, Lag, LagHistory

#: A minute of the year 2026.
NOW = 29_800_000


@pytest.fixture
def history(tmp_path: Path) -> LagHistory:
    return LagHistory(tmp_path / "lag")


def test_point_stores_the_maximum_values_of_its_minute(history: LagHistory) -> None:
    for behind_s, waiting in ((5, 0), (0, 40), (2, 7)):
        history.add({"zone": Lag(NOW, behind_s, waiting)})
    assert history.read("zone", NOW, NOW + 1, 1) == [Lag(NOW, 5, 40)]


def test_points_survive_a_restart(history: LagHistory, tmp_path: Path) -> None:
    history.add({"zone": Lag(NOW, 1, 1)})
    after_restart = LagHistory(tmp_path / "lag")
    after_restart.add({"zone": Lag(NOW + 1, 2, None)})
    found = after_restart.read("zone", NOW, NOW + 9, 1)
    assert found == [Lag(NOW, 1, 1), Lag(NOW + 1, 2, None)]


def test_minutes_that_were_not_measured_have_no_point(history: LagHistory) -> None:
    for minute in (NOW, NOW + 1, NOW + 5):
        history.add({"zone": Lag(minute, 0, 0)})
    minutes = [point.minute for point in history.read("zone", NOW, NOW + 10, 1)]
    assert minutes == [NOW, NOW + 1, NOW + 5]
    assert history.read("never-measured", NOW, NOW + 10, 1) == []


def test_longer_intervals_report_their_maximum_values(history: LagHistory) -> None:
    for minute in range(NOW, NOW + 20):
        history.add({"zone": Lag(minute, minute - NOW, 100 - minute + NOW)})
    found = history.read("zone", NOW, NOW + 20, 10)
    assert found == [Lag(NOW, 9, 100), Lag(NOW + 10, 19, 90)]


def test_file_has_a_fixed_size_and_drops_points_after_thirty_days(history: LagHistory, tmp_path: Path) -> None:
    for minute in (NOW, NOW + 3, NOW + RETENTION_MINUTES, NOW + 2 * RETENTION_MINUTES - 1):
        history.add({"zone": Lag(minute, 1, 1)})
    minutes = [point.minute for point in history.read("zone", 1, NOW * 2, 1)]
    assert minutes == [NOW + 3, NOW + RETENTION_MINUTES, NOW + 2 * RETENTION_MINUTES - 1]
    assert (tmp_path / "lag" / "zone").stat().st_size <= 12 * RETENTION_MINUTES


def test_files_of_removed_controllers_are_deleted(history: LagHistory, tmp_path: Path) -> None:
    history.add({"gone": Lag(NOW, 1, 1), "here": Lag(NOW, 1, 1)})
    os.utime(tmp_path / "lag" / "gone", (0, 0))
    history.open(RETENTION_MINUTES * 60 + 1)
    assert [path.name for path in (tmp_path / "lag").iterdir()] == ["here"]


def test_baseline_is_rarely_exceeded_and_excludes_the_last_day(history: LagHistory) -> None:
    first = NOW - 3 * MINUTES_PER_DAY
    for minute in range(first, NOW - 1):
        is_outage = minute % 1000 == 0 or minute >= NOW - MINUTES_PER_DAY
        lag = Lag(minute, 9000, 5000) if is_outage else Lag(minute, minute % 10, minute % 20)
        history.add({"zone": lag})
    assert history.compute_baseline("zone", NOW) == Lag(first, 9, 19)
    assert history.compute_baseline("zone", NOW - MINUTES_PER_DAY - 1) is None  # Less than a day was measured before.
    assert history.compute_baseline("never-measured", NOW) is None


def test_last_in_sync_time_is_available(history: LagHistory) -> None:
    assert history.open(NOW * 60) == {}
    for minute, behind_s in ((NOW, 0), (NOW + 1, 20), (NOW + 2, 80)):
        history.add({"zone": Lag(minute, behind_s, 0)})
    now_s = (NOW + 2) * 60
    assert history.open(now_s) == {"zone": NOW * 60 + 40}
    by_a_wrong_clock = Lag(NOW + 1000, 0, 0)
    history.add({"zone": by_a_wrong_clock})
    assert history.open(now_s) == {"zone": NOW * 60 + 40}


LAGS = st.builds(Lag, st.integers(NOW, NOW + 1), st.integers(0, 1), st.sampled_from([None, 1]))


@given(st.lists(st.dictionaries(st.sampled_from("ab"), LAGS), max_size=6))
def test_skipping_repeated_points_does_not_change_the_history(samples: list[dict[str, Lag]]) -> None:
    with TemporaryDirectory() as directory:
        history, reference_path = LagHistory(Path(directory, "actual")), Path(directory, "expected")
        for sample in samples:
            history.add(sample)
            LagHistory(reference_path).add(sample)
        for name in "ab":
            expected = LagHistory(reference_path).read(name, NOW, NOW + 2, 1)
            assert history.read(name, NOW, NOW + 2, 1) == expected
