"""Tests that the archive directory lists only complete segments of its own log."""

import os
from pathlib import Path

import pytest

from controller.eventlog.archive.directory import ArchiveDirectory
from controller.eventlog.archive.segment import build_segment
from controller.eventlog.errors import LogCorrupt
from controller.eventlog.port import EMPTY_HASH

NONCE = bytes(range(16))
COMMITS = [(0, b"one"), (1, b"two")]
SEGMENT = build_segment(NONCE, EMPTY_HASH, COMMITS)


def test_missing_directory_is_empty_and_created_on_demand(tmp_path: Path) -> None:
    directory = ArchiveDirectory(tmp_path / "a" / "b")
    assert directory.segments(NONCE) == []
    directory.write(SEGMENT, COMMITS)
    assert directory.segments(NONCE) == [SEGMENT]
    assert directory.read(SEGMENT).commits == [b"one", b"two"]
    assert directory.disk_usage_bytes([SEGMENT]) == directory.segment_path(SEGMENT).stat().st_size
    assert [path.name for path in directory.path.iterdir()] == [directory.segment_path(SEGMENT).name]


def test_segments_of_other_logs_and_unrelated_files_are_ignored(tmp_path: Path) -> None:
    directory = ArchiveDirectory(tmp_path)
    directory.write(SEGMENT, COMMITS)
    directory.write(build_segment(bytes(16), EMPTY_HASH, COMMITS[:1]), COMMITS[:1])
    (tmp_path / "notes.txt").write_text("mine")
    (tmp_path / "half.segment").write_bytes(b"SVX")
    (tmp_path / "renamed.segment").write_bytes(directory.segment_path(SEGMENT).read_bytes())
    assert directory.segments(NONCE) == [SEGMENT]


def test_write_is_idempotent(tmp_path: Path) -> None:
    directory = ArchiveDirectory(tmp_path)
    directory.write(SEGMENT, COMMITS)
    directory.write(SEGMENT, COMMITS)
    assert directory.segments(NONCE) == [SEGMENT]


def test_full_disk_leaves_no_temporary_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    directory = ArchiveDirectory(tmp_path)
    with pytest.raises(OSError, match="No space"):
        directory.write(SEGMENT, COMMITS)
    assert list(tmp_path.iterdir()) == []


def test_corrupt_segment_error_includes_the_file_and_a_remedy(tmp_path: Path) -> None:
    directory = ArchiveDirectory(tmp_path)
    directory.write(SEGMENT, COMMITS)
    path = directory.segment_path(SEGMENT)
    data = bytearray(path.read_bytes())
    data[-6] ^= 1
    path.write_bytes(bytes(data))
    with pytest.raises(LogCorrupt, match=r"\.segment: .*copy it from another replica"):
        directory.read(SEGMENT)
