"""Filters, sorting and downgrade checks share one version order."""

from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from univers.debian import Version as DebianVersion

from controller.readmodel.filter_syntax import build_version_predicate
from souverix.component_versions import explain_irreversible, is_downgrade, is_order_ambiguous
from souverix.version_order import version_sort_key

#: From /etc/os-release. With OpenShift 4.19, RHCOS adopted the version number of RHEL.
RHCOS_4_18, RHCOS_4_19 = "418.94.202506251005-0", "9.6.20250530-0"

#: Builds since OpenShift 4.1, as quoted in public repositories, mostly from login banners and `oc get nodes -o wide`.
#: For an example, see pull request 3872 of red-hat-storage/ocs-ci.
RHCOS_HISTORY = (
    "410.8.20190520.0",
    "42.80.20190828.2",
    "44.81.202006080130-0",
    "47.84.202102161611-0",
    "410.84.202207262020-0",
    "414.92.202308151250-0",
    "417.94.202411201839-0",
    "418.94.202410090804-0",
    RHCOS_4_18,
    "419.96.202501202201-0",
    RHCOS_4_19,
    "9.6.20260401-0",
    "10.2.20260622-0",
)

#: The example in Semantic Versioning 2.0.0, section 11.
SEMVER_HISTORY = tuple(
    f"1.0.0{suffix}" for suffix in ("-alpha", "-alpha.1", "-alpha.beta", "-beta", "-beta.2", "-beta.11", "-rc.1", "")
)

# Few distinct numbers, so that the suffix often decides.
mixed_versions = st.tuples(
    st.sampled_from(("1.9", "1.9.0", "1.9.0.1", "1.10", "1:1.9")),
    st.sampled_from(("", "-rc.1", "-rc9", "-rc10", "~rc1", "p1", "-0", "-9", "-10", "-9ubuntu1")),
    st.sampled_from(("", "+build.5", "+deb12u2")),
).map("".join) | st.sampled_from((*RHCOS_HISTORY, "v1.9", "sip-1.9-rc.1"))

debian_versions = st.from_regex(r"1:1\.1([a+~][a019+~.]{0,3})?(-[a019+~.]{0,3}[a019])?", fullmatch=True)


def matches(version: str, comparator: str, operand: str) -> bool:
    predicate = build_version_predicate(operand, comparator)
    assert predicate is not None
    return predicate(version)


@pytest.mark.parametrize("history", [RHCOS_HISTORY, SEMVER_HISTORY], ids=["rhcos", "semver"])
def test_published_versions_are_in_release_order(history: tuple[str, ...]) -> None:
    for older, newer in combinations(history, 2):
        assert version_sort_key(older) < version_sort_key(newer)
        assert matches(older, "<", newer)
        assert is_downgrade(newer, older)
        assert not is_downgrade(older, newer)


def test_irreversible_release_allows_the_next_rhcos_release() -> None:
    assert not explain_irreversible(RHCOS_4_18, RHCOS_4_19, {RHCOS_4_18: "migrates data"})


@pytest.mark.parametrize("updates", [[], [(RHCOS_4_18, RHCOS_4_19)]])
def test_irreversible_release_blocks_the_return_to_the_previous_rhcos_release(updates: list[tuple[str, str]]) -> None:
    assert explain_irreversible(RHCOS_4_19, RHCOS_4_18, {RHCOS_4_19: "migrates data"}, updates)


@pytest.mark.parametrize("version", ["418.94", "418.87.01", "42.20250526.3.0", "42.1.20250526"])
def test_similar_versions_are_not_mistaken_for_rhcos(version: str) -> None:
    assert matches(version, ">", "41")


@given(st.lists(mixed_versions, min_size=3, max_size=10))
def test_filters_sorting_and_downgrade_checks_agree(versions: list[str]) -> None:
    ordered = sorted(versions, key=version_sort_key)
    for first, second in combinations(ordered, 2):
        is_older = matches(first, "<", second)
        assert matches(first, "<=", second)
        assert matches(second, ">", first) == is_older
        assert (matches(first, "=", second) or matches(second, "=", first)) != is_older
        assert not is_downgrade(first, second)
        assert (is_downgrade(second, first) or is_order_ambiguous(second, first)) == is_older
    for first, second, third in combinations(ordered, 3):
        has_step = matches(first, "<", second) or matches(second, "<", third)
        assert matches(first, "<", third) == has_step


@given(st.lists(debian_versions.filter(DebianVersion.is_valid), min_size=2, max_size=6))
def test_suffix_order_matches_an_independent_debian_implementation(versions: list[str]) -> None:
    for first, second in combinations(sorted(versions, key=version_sort_key), 2):
        assert not DebianVersion.from_string(second) < DebianVersion.from_string(first)
