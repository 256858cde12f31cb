import os
import stat
from pathlib import Path

import pytest

from souverix.files import write_durably
from tests.support.fat_drive import FatDrive


@pytest.mark.parametrize("is_fat", [False, True])
def test_file_is_replaced_only_if_overwriting_is_allowed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_fat: bool
) -> None:
    path = (FatDrive(tmp_path / "drive", monkeypatch).path if is_fat else tmp_path) / "file"
    write_durably(path, b"one", private=True, replace=False)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    with pytest.raises(FileExistsError):
        write_durably(path, b"two", replace=False)
    assert path.read_bytes() == b"one"
    write_durably(path, b"two")
    assert path.read_bytes() == b"two"
    assert list(path.parent.iterdir()) == [path]


def test_full_disk_preserves_the_old_file_and_leaves_no_temporary_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(_: int) -> None:
        raise OSError(28, "No space left on device")

    path = tmp_path / "file"
    write_durably(path, b"one")
    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(OSError, match="No space"):
        write_durably(path, b"two")
    assert path.read_bytes() == b"one"
    assert list(tmp_path.iterdir()) == [path]
