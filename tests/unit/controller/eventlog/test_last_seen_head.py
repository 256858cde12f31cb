from pathlib import Path

import pytest

from controller.eventlog.errors import LogCorrupt
from controller.eventlog.last_seen_head import LastSeenHead, LastSeenHeadFile
from controller.eventlog.port import EMPTY_HASH, Head, hash_after

NONCE = bytes(range(16))


def test_no_file_means_no_last_seen_head(tmp_path: Path) -> None:
    assert LastSeenHeadFile(tmp_path / "last_seen").load() is None


def test_the_last_head_stored_is_loaded(tmp_path: Path) -> None:
    file = LastSeenHeadFile(tmp_path / "state" / "last_seen")
    first = LastSeenHead("cluster", Head(1, hash_after(EMPTY_HASH, b"one"), NONCE))
    second = LastSeenHead("cluster", first.head.after(b"two"))
    file.store(first)
    file.store(second)
    assert file.load() == second
    assert [path.name for path in (tmp_path / "state").iterdir()] == ["last_seen"]


def test_a_crash_before_the_replacement_leaves_the_old_last_seen_head(tmp_path: Path) -> None:
    path = tmp_path / "last_seen"
    old = LastSeenHead("cluster", Head(0, EMPTY_HASH, NONCE))
    LastSeenHeadFile(path).store(old)
    path.with_name("last_seen.new").write_text('{"identity": "clu')
    assert LastSeenHeadFile(path).load() == old


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "{}",
        '{"identity": "c", "next_offset": 1, "hash": "zz", "nonce": ""}',
        '{"identity": "c", "next_offset": 1, "hash": "00", "nonce": "00"}',
    ],
)
def test_unreadable_last_seen_head_is_rejected_with_a_remedy(tmp_path: Path, text: str) -> None:
    path = tmp_path / "last_seen"
    path.write_text(text)
    with pytest.raises(LogCorrupt, match="delete this file to accept the log in its current state"):
        LastSeenHeadFile(path).load()
