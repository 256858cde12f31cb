"""Follows docs/concepts/twins.md on a fresh demo."""

from pathlib import Path

from tests.process.guides.reader import reading_with_demo


def test_a_twin_follows_a_node_through_drift_and_a_partition(tmp_path: Path) -> None:
    with reading_with_demo(tmp_path) as reader:
        reader.follow("concepts/twins.md")
