"""Tests the reporting of full and read-only disks."""

from pathlib import Path

import pytest

from controller.eventlog.disk import MIN_FREE_DISK_BYTES, DiskSpace, get_disk_space


@pytest.mark.parametrize(
    ("disk", "words"),
    [
        (DiskSpace(MIN_FREE_DISK_BYTES, MIN_FREE_DISK_BYTES, False), ""),
        (DiskSpace(MIN_FREE_DISK_BYTES - 1, MIN_FREE_DISK_BYTES, False), "free up disk space"),
        (DiskSpace(MIN_FREE_DISK_BYTES, MIN_FREE_DISK_BYTES, True), "remount it read-write"),
    ],
)
def test_write_error_includes_a_remedy(disk: DiskSpace, words: str) -> None:
    assert words in disk.unwritable_reason()
    assert bool(disk.unwritable_reason()) == bool(words)


def test_directory_reports_the_free_space_of_its_disk(tmp_path: Path) -> None:
    disk = get_disk_space(tmp_path)
    assert 0 < disk.free_bytes <= disk.total_bytes
