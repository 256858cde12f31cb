"""Follows docs/use/conflicts.md on a fresh demo."""

from pathlib import Path

from tests.process.guides.reader import reading_with_demo

GUIDE = "use/conflicts.md"


def test_one_edit_is_merged_and_a_conflict_is_resolved(tmp_path: Path) -> None:
    with reading_with_demo(tmp_path) as reader:
        reader.follow(GUIDE)
        assert not reader.run("souverixctl get conflicts --open -o name").strip()
        assert "(merged)" in reader.run("souverixctl get conflicts")
