"""The rollout guide works as written on a fresh demo."""

from pathlib import Path

from tests.process.guides.reader import reading_with_demo

GUIDE = "use/rollouts.md"


def test_a_reader_rolls_out_in_waves_undoes_and_aborts(tmp_path: Path) -> None:
    with reading_with_demo(tmp_path) as reader:
        reader.follow(GUIDE)
