"""This build gives the same answers as each release, from the SQLite logs that the release has written."""

from tests.fleet.released_data.full.checks import assert_same_answers
from tests.fleet.released_data.full.federation import Federation


def test_every_controller_gives_the_recorded_answers(federation: Federation) -> None:
    assert_same_answers(federation, federation.list_controllers("sqlite"), rebuilds=False)


def test_the_answers_are_rebuilt_from_the_log(federation: Federation) -> None:
    """The zones below `outpost` are left out to save time. Their events are in its log too."""
    assert_same_answers(federation, ["global", "region", "zone", "island", "outpost"], rebuilds=True)
