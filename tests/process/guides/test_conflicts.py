"""Follows docs/use/conflicts.md on a fresh demo."""

from pathlib import Path

from tests.process.guides.reader import read_blocks, reading_with_demo

GUIDE = "use/conflicts.md"


def test_a_conflict_is_resolved_by_merging_or_by_choosing_a_side(tmp_path: Path) -> None:
    with reading_with_demo(tmp_path) as reader:
        reader.follow(GUIDE)
        assert not reader.run("souverixctl get conflicts --open -o name").strip()

        # The guide's alternative step needs a second conflict, in which both sides set the same field.
        reader.run(
            """
            demo partition
            souverixctl set policy zone-a1/radio --config app:channel=40 --yes
            souverixctl --context zone-a1 set policy zone-a1/radio --config app:channel=44 --yes
            demo heal
            CONFLICT=$(souverixctl get conflicts --open --limit 1 -o name)
            """
        )
        reader.run(dict(read_blocks(f"{GUIDE}#find-and-resolve-the-conflict"))["shell"])
        assert "channel: 40" in reader.run("souverixctl get policy zone-a1/radio -o yaml")
