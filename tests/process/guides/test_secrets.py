"""Follows docs/use/secrets.md on a fresh demo."""

from pathlib import Path

from tests.process.guides.reader import reading_with_demo


def test_secrets_are_set_and_stored_in_files(tmp_path: Path) -> None:
    with reading_with_demo(tmp_path) as reader:
        reader.follow("use/secrets.md")
