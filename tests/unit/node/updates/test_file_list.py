"""Integrity checks of a release's files."""

import hashlib
import os
from pathlib import Path

import pytest

from souverix.node.updates import file_list
from souverix.node.updates.file_list import READ_ALL_INTERVAL_S, FileChecker, FileList
from tools.lab.waiting import wait_until


def create_listed_files(directory: Path, *names: str) -> FileList:
    """Builds files that contain their names, and their list."""
    for name in names:
        directory.joinpath(name).write_text(name)
    lines = (f"{hashlib.sha256(name.encode()).hexdigest()}  ./{name}\n" for name in names)
    directory.joinpath("list").write_text("".join(lines))
    return FileList(str(directory / "list"), str(directory))


def test_files_are_read_once_a_day_and_when_they_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files, now_s, read = create_listed_files(tmp_path, "a", "b"), 0.0, list[bytes]()
    sha256_of = file_list._hash_file  # noqa: SLF001

    def counting(path: bytes) -> bytes:
        read.append(path[-1:])
        return sha256_of(path)

    monkeypatch.setattr(file_list, "_hash_file", counting)
    checker = FileChecker(lambda: now_s)
    assert [checker.find_corruption(files), checker.find_corruption(files), read] == ["", "", [b"a", b"b"]]
    now_s += READ_ALL_INTERVAL_S
    assert [checker.find_corruption(files), read[2:]] == ["", [b"a", b"b"]]

    file = tmp_path / "b"
    before = file.stat()

    def change_and_hide() -> bool:
        file.write_text("x")
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
        return file.stat().st_ctime_ns != before.st_ctime_ns

    wait_until(change_and_hide, "the clock of the file system has moved on")
    assert [checker.find_corruption(files), checker.find_corruption(files)] == ["b was changed"] * 2
    assert read[4:] == [b"b"]


def test_invalid_file_list_does_not_verify_the_release(tmp_path: Path) -> None:
    files, checker = create_listed_files(tmp_path, "a"), FileChecker(lambda: 0.0)
    tmp_path.joinpath("list").write_bytes(bytes(100))
    assert checker.find_corruption(files) == "the list of installed files is corrupt"
    tmp_path.joinpath("list").unlink()
    with pytest.raises(ValueError, match="failed to check the installed files"):
        checker.find_corruption(files)
