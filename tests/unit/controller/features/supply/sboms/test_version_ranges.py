"""Tests the version range syntax of advisories and package managers."""

import pytest

from controller.features.supply.sboms.version_ranges import InRange, InvalidRange, parse_constraints, parse_range
from controller.features.supply.sboms.version_schemes import SCHEMES


@pytest.mark.parametrize(
    ("scheme", "text", "inside", "outside"),
    [
        ("npm", ">=4.0.0 <4.17.20", "4.17.19 4.17.20-beta", "4.17.20 4.17.21 3.9.9"),
        ("npm", ">= 4.0.0, < 4.17.20", "4.17.19", "4.17.20 3.9.9"),
        ("npm", "7.x", "7.0.0 7.9.9", "8.0.0-beta 6.9.9 8.0.0"),
        ("npm", "7", "7.0.0 7.9.9", "8.0.0"),
        ("npm", "7.0.0 - 7.5.1", "7.0.0 7.5.1", "7.5.2 6.9.9"),
        ("npm", "7.0 - 7.5", "7.5.9", "7.6.0"),
        ("npm", "^1.2.3 || ~2.1", "1.9.9 2.1.9", "1.2.2 2.0.0 2.2.0"),
        ("npm", "^0.2.3", "0.2.9", "0.3.0"),
        ("npm", "<=7.5", "7.5.9", "7.6.0"),
        ("npm", ">7.5", "7.6.0", "7.5.9"),
        ("npm", ">=1.0.0 <=1.2.3", "1.2.3+build.5", "1.2.4"),
        ("maven", "[2.0,2.17.1)", "2.14.1 2.0", "2.17.1 1.9 2.0-beta9"),
        ("maven", "(,1.0],[1.2,)", "0.1 1.0 1.2", "1.1"),
        ("maven", "[1.5]", "1.5.0", "1.5.1"),
        ("maven", "<=5.3", "5.3.RELEASE", "5.3.1.RELEASE"),
        ("nuget", "[3.10.1, 4)", "3.10.1 3.99", "4.0.0"),
        ("nuget", "< 13.0.1", "13.0.0.5", "13.0.1"),
        ("pypi", ">=1,<2,!=1.5", "1.4 1.5.post1", "1.5 2"),
        ("pypi", "~=1.4.5", "1.4.9", "1.4.4 1.5.0a1"),
        ("pypi", "==1.2.*", "1.2a1 1.2.9", "1.3.dev0 1.1"),
        ("pypi", "<=2.1.0", "2.1.0+cu118", "2.1.1"),
        ("gem", "~> 5.2.4, >= 5.2.4.3", "5.2.4.3 5.2.9", "5.2.4.2 5.3.0"),
        ("gem", "~> 2.2", "2.9", "3.0.0.pre 2.1"),
        ("composer", "~1.2", "1.9.0", "2.0.0"),
        ("composer", "~1.2.3", "1.2.9", "1.3.0"),
        ("composer", ">=5 <5.4.21 || >=6 <6.2.7", "v5.4.20 6.2.6 6.2.7-RC1", "5.4.21 5.4.21-p1"),
        ("cargo", "^0.3", "0.3.9", "0.4.0"),
        ("hex", "~> 1.2.0", "1.2.9", "1.3.0"),
        ("conan", "[>=1.0 <2.0]", "1.5", "2.0"),
        ("golang", "<v1.2.3", "v1.2.2 v0.0.0-20190101000000-abcdef", "v1.2.3+incompatible"),
        ("golang", "<1.21.3", "1.21 go1.21.2 go1.21rc2", "go1.21.3"),
        ("deb", "(>= 1:1.0~rc1-1)", "1:1.0-1", "1.0-1"),
        ("deb", "<< 1.0-2", "1.0-1", "1.0-2 1.0-3"),
        ("deb", "(>> 1.0-1, << 2.0)", "1.5", "1.0-1 2.0"),
        ("pypi", "===1.0", "1.0", "1.0.0 1.0+local 1.1"),
        ("pypi", "===2004d", "2004d 2004D", "2004 2005a"),
        ("pypi", ">=1.0, ===1.0+Local", "1.0+local", "1.0"),
        ("composer", "<>1.5.0", "1.4.9", "1.5.0"),
        ("deb", "=1.0-1", "1.0-1 0:1.0-01", "1.0-2"),
        ("rpm", ">=1:1.12.0 <1:1.12.20-9.el9", "1:1.12.20-8.el9", "1:1.12.20-9.el9 2.0-1"),
        ("rpm", "<=1.12.20", "1.12.20-8.el9", "1.12.21-1"),
        ("apk", "<1.2.5-r0", "1.2.4_git20230717-r4 1.2.5_rc1-r9", "1.2.5-r0 1.2.5_p1-r0"),
        ("apk", ">=1.9-r0", "1.10-r0 1.9a-r0", "1.09-r0 1.9_alpha2-r0"),
        ("alpm", "<1:1.0-2", "1:1.0-1 9.9-1", "1:1.0-2"),
        ("ebuild", ">=1.9-r1", "1.10 1.9-r2", "1.9"),
    ],
)
def test_ranges_follow_the_semantics_of_their_package_type(scheme: str, text: str, inside: str, outside: str) -> None:
    range_ = parse_range(text, SCHEMES[scheme])
    result = {version: range_.evaluate(version) for version in f"{inside} {outside}".split()}
    assert result == dict.fromkeys(inside.split(), InRange.YES) | dict.fromkeys(outside.split(), InRange.NO)


@pytest.mark.parametrize(
    ("scheme", "text", "place"),
    [
        ("npm", "before 1.2.3", "'before'"),
        ("npm", "1.2.3.4", "'1.2.3.4'"),
        ("npm", "<1.0.0 >2.0.0", "'>2.0.0' and '<1.0.0'"),
        ("npm", "<1.0.0 ||", "''"),
        ("npm", "^1.2-beta", "'1.2-beta'"),
        ("npm", ">=1.0.0 <1.1.0 | >=1.2.0", "'>=1.0.0<1.1.0'"),
        ("maven", "[1.0,2.0", "'[1.0,2.0'"),
        ("maven", "[1.0;2.0)", "'[1.0;2.0)'"),
        ("maven", "[2.0,1.0]", "'>=2.0' and '<=1.0'"),
        ("maven", "[1.0,2.0) or later", "'or later'"),
        ("pypi", "!=1.2.*", "'!=1.2.*'"),
        ("pypi", "<2; python_version<'3'", "'2;'"),
        ("cargo", "1.2.3", "'^1.2.3' or '=1.2.3'"),
        ("nuget", "1.2.3", "'>=1.2.3' or '=1.2.3'"),
        ("nuget", "1.*", "'1.*'"),
        ("deb", "^1.0", "'^'"),
        ("deb", "===1.0", "'==='"),
        ("npm", "<<1.0.0", "'<<'"),
        ("deb", "1.0 - 2.0", "'- 2.0'"),
    ],
)
def test_untranslatable_range_is_rejected_with_the_error_position(scheme: str, text: str, place: str) -> None:
    with pytest.raises(InvalidRange) as exc_info:
        parse_range(text, SCHEMES[scheme])
    assert place in str(exc_info.value)


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("<1.0|>=2.0|<2.3|>=3.0", "0.9 2.2 3.0 4", "1.0 1.5 2.3 2.9"),
        (">=2.0|<1.0", "0.9 2.0", "1.0"),
        ("1.0|1.2|!=1.1", "1.0 1.2", "1.1 1.3"),
        (">=1.0|!=1.5|<2.0", "1.4", "1.5 2.0"),
        ("!=1.5", "1.4 2", "1.5"),
        ("1.0%2Bb1", "1.0+b1", "1.0"),
    ],
)
def test_constraints_follow_the_vers_specification(text: str, inside: str, outside: str) -> None:
    range_ = parse_constraints(text, SCHEMES["deb"])
    assert {range_.evaluate(version) for version in inside.split()} == {InRange.YES}
    assert {range_.evaluate(version) for version in outside.split()} == {InRange.NO}


@pytest.mark.parametrize(
    ("text", "place"),
    [
        (">=1.0|>=2.0", "'>=1.0' is followed by '>=2.0'"),
        ("<1.0|<2.0", "'<1.0' is followed by '<2.0'"),
        ("<1.0|>=1.0", "'<1.0' and '>=1.0'"),
        ("1.0|<2.0", "'=1.0' is already included in '<2.0'"),
        ("1.0|*", "'*'"),
        ("~1.0|2.0", "'~1.0'"),
    ],
)
def test_invalid_vers_constraints_are_rejected_with_the_error_position(text: str, place: str) -> None:
    with pytest.raises(InvalidRange) as exc_info:
        parse_constraints(text, SCHEMES["deb"])
    assert place in str(exc_info.value)


@pytest.mark.parametrize(
    ("scheme", "version"),
    [("npm", "1.2"), ("npm", ""), ("composer", "dev-master"), ("apk", "1.2~abc"), ("deb", "master")],
)
def test_version_that_is_invalid_for_its_scheme_is_unknown(scheme: str, version: str) -> None:
    assert parse_range("<9.0.0", SCHEMES[scheme]).evaluate(version) is InRange.UNKNOWN


def test_an_error_marks_a_truncated_value() -> None:
    with pytest.raises(InvalidRange, match=r"x\.\.\. \(truncated\)"):
        parse_range("<" + "x" * 100, SCHEMES["npm"])
