"""Follows docs/use/gitops.md on a fresh demo."""

from pathlib import Path

from tests.process.guides.reader import reading_with_demo


def test_files_are_applied_and_a_manual_change_is_kept(tmp_path: Path) -> None:
    with reading_with_demo(tmp_path) as reader:
        reader.follow("use/gitops.md")
