"""Tests version ordering for each package type."""

from itertools import pairwise

import pytest

from controller.features.supply.sboms.version_schemes import SCHEMES


@pytest.mark.parametrize(
    ("scheme", "ascending"),
    [
        ("apk", "1.0_alpha_pre2 1.0_alpha 1.0_alpha2 1.0_beta 1.0_rc1 1.0 1.0-r0 1.0-r10"),
        ("apk", "1.0_cvs1 1.0_svn1 1.0_git1 1.0_hg1 1.0_p9 1.0_p10 1.0a 1.0b-r1 1.0.1"),
        ("apk", "1.001 1.01 1.02.07 1.02.10 1.1 1.9 1.10 2 013"),
        ("deb", "1.0~~ 1.0~rc1-1 1.0-1 1.0-1+b1 1.0-1.1 1.0a-1 1.0+dfsg-1 1:0.1"),
        ("rpm", "1.0~rc1-1 1.0-1.el8 1.0-1.el9 1.0^git1-1 1.0a-1 1.0.1-1 1:0.1-1"),
        ("alpm", "1.0rc1-1 1.0-1 1.0-2 1.0.1-1 1:0.1-1"),
        ("ebuild", "1.0_alpha1 1.0 1.0-r1 1.0_p1 1.0a 1.10"),
        ("pypi", "1.0.dev1 1.0a1 1.0rc1 1.0 1.0.post1 1.1 1!0.1"),
        ("npm", "1.0.0-0 1.0.0-alpha 1.0.0-alpha.1 1.0.0-beta.2 1.0.0-beta.11 1.0.0 1.10.0"),
        ("golang", "v0.0.0-20190101000000-abcdef v1.0.0-rc.1 v1.0.0 go1.21rc2 go1.21 go1.21.3"),
        ("gem", "1.0.0.pre1 1.0.0 1.0.0.1 1.10"),
        ("maven", "1.0-alpha-1 1.0-beta 1.0-rc1 1.0-SNAPSHOT 1.0.RELEASE 1.0-sp 1.0.1 1.10"),
        ("nuget", "1.0.0-Alpha 1.0.0-beta.2 1.0.0-beta.11 1.0.0 1.0.0.1 1.10.0"),
        ("composer", "1.0.0-dev 1.0.0-alpha1 1.0.0-beta2 1.0.0-RC1 v1.0.0 1.0.0-p1 1.0.1"),
        ("conan", "1.0-pre 1.0 1.0.1a 1.0.1t 1.9 1.10"),
    ],
)
def test_versions_are_ordered_as_their_package_manager_orders_them(scheme: str, ascending: str) -> None:
    key = SCHEMES[scheme].key
    for one, other in pairwise(ascending.split()):
        assert (one, other, key(one) < key(other), key(other) < key(one)) == (one, other, True, False)


@pytest.mark.parametrize(
    ("scheme", "one", "other"),
    [
        ("deb", "1.0-1", "0:1.0-01"),
        ("rpm", "2.0-1", "2_0-1"),
        ("npm", "v1.2.3", "1.2.3+build.5"),
        ("golang", "v2.0.0+incompatible", "v2.0.0"),
        ("maven", "1.0.Final", "1"),
        ("pypi", "1.0", "1.0.0"),
        ("composer", "v1.0", "1.0.0.0-stable"),
    ],
)
def test_equivalent_versions_compare_equal(scheme: str, one: str, other: str) -> None:
    first, second = (SCHEMES[scheme].key(version) for version in (one, other))
    assert not first < second
    assert not second < first
