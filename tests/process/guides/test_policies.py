"""Follows docs/use/policies.md on a fresh demo."""

from pathlib import Path

from tests.process.guides.reader import reading_with_demo


def test_a_policy_is_created_overridden_and_previewed(tmp_path: Path) -> None:
    with reading_with_demo(tmp_path) as reader:
        reader.follow("use/policies.md")
