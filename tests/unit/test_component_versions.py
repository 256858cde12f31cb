import pytest
from hypothesis import given
from hypothesis import strategies as st

from souverix.component_versions import explain_irreversible, get_version_difference, is_downgrade, is_order_ambiguous
from souverix.v1 import drift_pb2
from souverix.version_order import read_version

LOW = drift_pb2.DRIFT_SEVERITY_LOW
MEDIUM = drift_pb2.DRIFT_SEVERITY_MEDIUM
HIGH = drift_pb2.DRIFT_SEVERITY_HIGH

message = st.from_regex(r"[a-z]{1,5}", fullmatch=True)
numbers = st.integers(0, 10**6)
versions = st.builds(
    lambda c, a, b, p, pre, build: (
        f"{c + '-' if c else ''}{a}.{b}.{p}{'-' + pre if pre else ''}{'+' + build if build else ''}"
    ),
    st.none() | message,
    numbers,
    numbers,
    numbers,
    st.none() | message,
    st.none() | message,
)


@pytest.mark.parametrize(
    ("desired", "actual"),
    [
        ("1.4.7", "1.4.7"),
        ("1.4.7", " 1.4.7 "),
        ("1.4.7", "v1.4.7"),
        ("1.4", "1.4.0"),
        ("2", "2.0.0"),
        ("1.4.7", "souverix-rempart-1.4.7"),
        ("souverix-rempart-1.4.7", "1.4.7"),
        ("1.4.7", "1.4.7+build.5"),
        ("1.4.7", "1.4.7+build-5"),
        ("1.4.7", "1.4.7+2025-05-30"),
        ("1.4.7", "1.4.7+git-4c1f09a"),
        ("1.4.7", "1.4.7+build.5-1"),
        ("1.04.7", "1.4.7"),
        ("nightly", "nightly"),
    ],
)
def test_equivalent_version_spellings_are_not_drift(desired: str, actual: str) -> None:
    assert get_version_difference(desired, actual) is None


@pytest.mark.parametrize(
    ("desired", "actual", "severity", "impact"),
    [
        ("1.4.7", "1.4.6", MEDIUM, "missing_security_patch"),
        ("souverix-1.4.7", "souverix-1.4.6", MEDIUM, "missing_security_patch"),
        ("1.5.0", "1.4.9", MEDIUM, "missing_minor_release"),
        ("2.0.0", "1.9.9", HIGH, "missing_major_release"),
        ("1.4.7", "1.4.10", LOW, "ahead_of_desired"),
        ("1.4.7", "2.0.0", MEDIUM, "ahead_of_desired"),
        ("1.4.7", "1.4.7-rc.1", LOW, "prerelease"),
        ("1.4.7-rc.1", "1.4.7", LOW, "ahead_of_desired"),
        ("1.4.7-rc.10", "1.4.7-rc.9", LOW, "prerelease"),
        ("1.22.1-9+deb12u2", "1.22.1-9", MEDIUM, "missing_security_patch"),
        ("1.22.1-9", "1.22.1-9+deb12u2", LOW, "ahead_of_desired"),
        ("1:2.0", "2.0", HIGH, "missing_major_release"),
        ("418.94.202506251005-0", "417.94.202411201839-0", MEDIUM, "missing_minor_release"),
        ("9.6.20250530-0", "418.94.202506251005-0", HIGH, "missing_major_release"),
        ("1.4.7+a", "1.4.7+b", LOW, "other_build"),
        ("rempart-1.4.7", "coeur-1.4.7", HIGH, "other_component"),
        ("nightly", "1.4.7", MEDIUM, "other_version"),
        ("1.4.7", "nightly", MEDIUM, "other_version"),
        (f"1.{'9' * 40}", "1.1", MEDIUM, "other_version"),
    ],
)
def test_severity_and_impact_depend_on_the_version_difference(
    desired: str, actual: str, severity: int, impact: str
) -> None:
    assert get_version_difference(desired, actual) == (severity, impact)


@given(versions)
def test_a_version_never_differs_from_itself(version: str) -> None:
    assert read_version(version) is not None
    assert get_version_difference(version, version) is None


@given(st.text(max_size=30), st.text(max_size=30))
def test_arbitrary_strings_can_be_compared(one: str, other: str) -> None:
    assert get_version_difference(one, one) is None
    assert (get_version_difference(one, other) is None) or one != other


@given(numbers, numbers, numbers, numbers, numbers, numbers)
def test_version_comparison_is_antisymmetric(a: int, b: int, c: int, d: int, e: int, f: int) -> None:
    one, other = (
        get_version_difference(f"{a}.{b}.{c}", f"{d}.{e}.{f}"),
        get_version_difference(f"{d}.{e}.{f}", f"{a}.{b}.{c}"),
    )
    if (a, b, c) == (d, e, f):
        assert one is None
        assert other is None
        return
    assert one is not None
    assert other is not None
    assert [one.impact, other.impact].count("ahead_of_desired") == 1


@pytest.mark.parametrize(
    ("running", "wanted", "marked", "crosses"),
    [
        ("5.0", "4.0", "5.0", True),
        ("6.0", "4.0", "5.0", True),
        ("6.0", "5.0", "5.0", False),
        ("4.0", "3.0", "5.0", False),
        ("5.0", "6.0", "5.0", False),
        ("", "4.0", "5.0", False),
        ("2:1.0", "1:9.0", "2:1.0", True),
        ("bbb", "aaa", "bbb", True),
        ("bbb", "ccc", "bbb", False),
    ],
)
def test_only_a_downgrade_across_a_marked_version_is_irreversible(
    running: str, wanted: str, marked: str, crosses: bool
) -> None:
    updates = [("aaa", "bbb"), ("6.0", "5.0")]
    assert bool(explain_irreversible(running, wanted, {marked: "new schema"}, updates)) is crosses


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        ("1.9", "1.10"),
        ("2.0-rc1", "2.0"),
        ("2.0~rc1", "2.0"),
        ("1.0-r1", "1.0-r2"),
        ("1.0-r.9", "1.0-r.10"),
        ("1.0-r10", "1.1-r9"),
        ("9.0", "1:2.0"),
        ("5:7.0.15-1~deb12u5", "5:7.0.15-1~deb12u10"),
        ("1.22.1-9", "1.22.1-9+deb12u2"),
        ("1.18.0-6ubuntu9", "1.18.0-6ubuntu14"),
        ("3.1.0.9", "3.1.0.10"),
        ("3.1.0", "3.1.0.1"),
        ("1.2.3.4-rc1", "1.2.3.4"),
        ("1.2+dfsg-1+deb12u1", "1.2+dfsg-2"),
        ("6.4+20220108-1+deb12u1", "6.4+20220108-2"),
        ("1.7.1+gh-1+deb12u1", "1.7.1+gh-2"),
        ("1.7.1+gh-2~bpo12+1", "1.7.1+gh-2"),
        ("2.36-9+rpt1+deb12u4", "2.36-9+rpt2"),
        ("2.16.1+ds-deb12u8", "2.16.1+ds-deb12u11"),
        ("20211129.8cd63c5-1", "20230122.806ae71-2"),
        ("5.2.15-2+b8", "5.2.15-2+b13"),
        ("2025b-0+deb12u1", "2025b-1"),
        ("3.0.7-27.el9", "3.0.7-28.el9_4"),
    ],
)
def test_only_a_change_to_an_earlier_version_is_a_downgrade(earlier: str, later: str) -> None:
    assert is_downgrade(later, earlier)
    assert not is_downgrade(earlier, later)
    assert not is_order_ambiguous(earlier, later)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("7.2", "7.2-1"),
        ("4c1f09a", "9e6a853"),
        ("4c1f09a-1", "9e6a853-1"),
        ("1.0.4c1f09a", "1.0.9e6a853"),
        ("1:2.0", "nightly"),
        ("1:2.0", ""),
        ("1.0a1", "1.0"),
        ("9f3abc1", "1.2.3.4"),
    ],
)
def test_change_between_unordered_versions_is_not_a_downgrade(one: str, other: str) -> None:
    assert not is_downgrade(one, other)
    assert not is_downgrade(other, one)


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        ("1.0-r9", "1.0-r10"),
        ("1.0", "1.0-r1"),
        ("7.2", "7.2-1"),
        ("6.7-rc9", "6.7-rc10"),
        ("1.2-3+deb12u1", "1.2.0-1"),
        ("1.0+local1~bpo12", "1.0+local1"),
    ],
)
def test_order_is_ambiguous_where_version_schemes_disagree(earlier: str, later: str) -> None:
    """The order is that of `dpkg --compare-versions` 1.21. The rules of Semantic Versioning 2.0.0 reverse it."""
    for pair in ((earlier, later), (later, earlier)):
        assert is_order_ambiguous(*pair)
        assert not is_downgrade(*pair)
        assert get_version_difference(*pair) == (MEDIUM, "ambiguous_order")
    assert not explain_irreversible(earlier, later, {earlier: "new schema"})
    assert explain_irreversible(later, earlier, {later: "new schema"}, [(earlier, later)])
