"""Which changes of a version are known to go back."""

import pytest

from controller.fleet.rollout.undoing import is_downgrade


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        ("1.9", "1.10"),
        ("2.0-rc1", "2.0"),
        ("2.0~rc1", "2.0"),
        ("9.0", "1:2.0"),
        ("5:7.0.15-1~deb12u5", "5:7.0.15-1~deb12u10"),
        ("1.22.1-9", "1.22.1-9+deb12u2"),
        ("1.18.0-6ubuntu9", "1.18.0-6ubuntu14"),
        ("3.1.0.9", "3.1.0.10"),
    ],
)
def test_only_the_way_to_the_earlier_version_is_a_downgrade(earlier: str, later: str) -> None:
    assert is_downgrade(later, earlier)
    assert not is_downgrade(earlier, later)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("7.2", "7.2-1"),
        ("4c1f09a", "9e6a853"),
        ("1:2.0", "nightly"),
        ("1:2.0", ""),
        ("1.2.3.4-rc1", "1.2.3.4"),
        ("9f3abc1", "1.2.3.4"),
    ],
)
def test_versions_without_an_order_are_no_downgrade(one: str, other: str) -> None:
    assert not is_downgrade(one, other)
    assert not is_downgrade(other, one)
