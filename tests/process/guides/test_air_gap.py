"""The round trip in the air-gap guide works as written on a fresh demo."""

from pathlib import Path

from tests.process.guides.reader import reading_with_demo

GUIDE = "use/air-gap.md"


def test_a_policy_edit_crosses_the_gap_and_the_return_bundle_confirms_it(tmp_path: Path) -> None:
    with reading_with_demo(tmp_path) as reader:
        reader.follow(f"{GUIDE}#sync-with-bundles")

        assert "ALREADY_APPLIED" in reader.run("souverixctl --context island bundle import --yes stick/*.svxb")
        reader.follow(f"{GUIDE}#check-the-status")
