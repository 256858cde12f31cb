import pytest

from controller.eventlog.etcd_reader import MAX_PAGE_COMMITS, CommitSizes


def commit_sizes(first: int, *sizes: int) -> CommitSizes:
    known = CommitSizes()
    for offset, size in enumerate(sizes, first):
        known.record(offset, size)
    return known


def test_commit_count_is_limited_by_total_size() -> None:
    assert commit_sizes(0, 10, 20, 30, 40).count_fitting(1, 50) == 2
    assert commit_sizes(0, 10, 20, 30, 40).count_fitting(0, 1000) == 4


def test_oversized_commit_fits_on_its_own() -> None:
    assert commit_sizes(0, 10, 2000).count_fitting(1, 100) == 1


def test_commit_count_is_limited_by_page_size() -> None:
    assert commit_sizes(0, *[1] * (MAX_PAGE_COMMITS + 1)).count_fitting(0, 1 << 20) == MAX_PAGE_COMMITS


def test_unrecorded_sizes_are_unknown() -> None:
    known = commit_sizes(5, 10, 20)
    assert [known.count_fitting(offset, 100) for offset in (4, 5, 6, 7)] == [0, 2, 1, 0]


def test_recording_a_commit_is_idempotent() -> None:
    known = commit_sizes(5, 10, 20)
    known.record(5, 99)
    assert known.count_fitting(5, 30) == 2


def test_noncontiguous_commit_resets_recorded_sizes() -> None:
    known = commit_sizes(5, 10, 20)
    known.record(9, 7)
    assert [known.count_fitting(offset, 100) for offset in (5, 9)] == [0, 1]


def test_evicted_sizes_are_unknown() -> None:
    known = commit_sizes(0, 10, 20)
    known.clear()
    assert known.count_fitting(0, 100) == 0
    known.record(0, 5)
    assert known.count_fitting(0, 100) == 1


def test_only_the_newest_sizes_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.eventlog.etcd_reader.MAX_CACHED_SIZES", 4)
    known = commit_sizes(10, 1, 1, 5, 5, 9)
    assert [known.count_fitting(offset, 10) for offset in range(10, 16)] == [0, 0, 2, 1, 1, 0]
