"""The safeguards guide works as written on a fresh demo."""

from pathlib import Path

from tests.process.guides.reader import reading_with_demo

GUIDE = "use/safeguards.md"


def test_a_reader_protects_a_pair_lifts_a_window_and_approves_a_revision(tmp_path: Path) -> None:
    with reading_with_demo(tmp_path) as reader:
        reader.follow(GUIDE)
        assert "WAITING" not in reader.run("souverixctl --context zone-a1 rollout status zone-a1/radio")
