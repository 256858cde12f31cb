"""Tests version ranges, distribution releases, update streams and package names that the sample cases do not cover."""

from typing import Any

import pytest

from controller.features.advisories.osv.evaluation import MatchStatus, UnknownReason, evaluate, find_metadata_gap
from controller.features.advisories.osv.records import read_advisory
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.sbom import read_contents
from tests.support.builders.advisories import osv_affected, osv_record

NO, UNFIXED = "not affected", ""


def component(purl: str) -> SbomComponent:
    sbom = read_contents({}, [{"purl": f"pkg:{purl}"}])
    return (sbom.components + sbom.incomplete)[0]


def answer(purl: str, *entries: dict[str, Any]) -> str:
    """Returns `NO`, a doubt, or the fixed version."""
    verdict = evaluate(read_advisory(osv_record("x_1", *entries)), component(purl))
    return NO if verdict.status is MatchStatus.NOT_AFFECTED else verdict.unknown_reason or verdict.fixed_version


@pytest.mark.parametrize(
    ("events", "answers"),
    [
        ("introduced=1 fixed=2", {"0.9": NO, "1.0": "2", "2rc1": "2", "2.0": NO}),
        ("introduced=0 last_affected=2", {"2": UNFIXED, "2%2Bcpu": UNFIXED, "2.post1": NO}),
        ("last_affected=2 introduced=2", {"1": NO, "2": UNFIXED, "3": NO}),
        ("introduced=2 fixed=3 introduced=1 fixed=2.0", {"1": "3", "2": "3", "3": NO}),
        ("introduced=2 fixed=2", {"2": NO, "3": NO}),
        ("introduced=0 fixed=0", {"0.dev1": NO, "1": NO}),
        ("introduced=1 limit=2 limit=3", {"2": UNFIXED, "3": NO}),
        ("introduced=1 limit=2 limit=*", {"3": UNFIXED}),
        ("introduced=0", {"latest": UNFIXED, "": UNFIXED}),
        ("introduced=0 fixed=2", {"latest": UnknownReason.BAD_VERSION, "": UnknownReason.BAD_VERSION}),
        ("fixed=2", {"1": UnknownReason.BAD_RANGE}),
    ],
)
def test_range_events_determine_affected_versions(events: str, answers: dict[str, str]) -> None:
    entry = osv_affected("PyPI", "oak", events)
    assert {version: answer(f"pypi/oak@{version}", entry) for version in answers} == answers


def test_listed_version_is_affected_regardless_of_ranges() -> None:
    entry = osv_affected("PyPI", "oak", "introduced=0 fixed=soon", versions=["old", "3.0"])
    answers = [answer(f"pypi/oak@{version}", entry) for version in ("3.0.0", "old", "4")]
    assert answers == [UNFIXED, UNFIXED, UnknownReason.BAD_RANGE]


def test_equivalent_version_spellings_are_the_same_range_bound() -> None:
    entry = osv_affected("Debian:12", "oak", "introduced=1.02 fixed=3 introduced=0 fixed=1.2")
    assert answer("deb/debian/oak@2?distro=debian-12", entry) == "3"


def test_commit_ranges_alone_are_inconclusive() -> None:
    entry = osv_affected("PyPI", "oak", "", ranges=[{"type": "GIT", "events": [{"introduced": "0"}]}])
    assert answer("pypi/oak@1", entry) == UnknownReason.BAD_RANGE
    assert answer("pypi/oak@1", entry | {"versions": ["2"]}) == NO


@pytest.mark.parametrize(("events", "fixed"), [("introduced=2 fixed=4", "4"), ("introduced=2", "")])
def test_version_affected_by_another_entry_is_not_a_fix(events: str, fixed: str) -> None:
    entries = osv_affected("PyPI", "oak", "introduced=0 fixed=3"), osv_affected("PyPI", "oak", events)
    assert answer("pypi/oak@1", *entries) == fixed


@pytest.mark.parametrize(
    ("ecosystem", "name", "purl"),
    [
        ("npm", "@Oak/core", "npm/%40oak/core@{}"),
        ("Go", "example.org/Oak/v2", "golang/example.org/Oak@v{}#v2"),
        ("Go", "stdlib", "golang/stdlib@go{}"),
        ("Maven", "org.example:Oak", "maven/org.example/Oak@{}"),
        ("NuGet", "Oak.Core", "nuget/oak.core@{}"),
        ("Packagist", "oak/core", "composer/oak/core@v{}"),
        ("RubyGems", "oak", "gem/oak@{}"),
        ("crates.io", "oak", "cargo/oak@{}"),
        ("Hex", "oak", "hex/oak@{}"),
        ("Alpine:v3.19", "oak", "apk/alpine/liboak@{}-r1?distro=alpine-3.19.1&upstream=oak"),
        ("Red Hat:enterprise_linux:10.0", "Oak", "rpm/redhat/Oak@{}-1?distro=rhel-10.1"),
    ],
)
def test_each_ecosystem_finds_its_packages(ecosystem: str, name: str, purl: str) -> None:
    entry = osv_affected(ecosystem, name, "fixed=2.10.0 introduced=2.1.0", versions=["2.2.0"])
    answers = [answer(purl.format(version), entry) for version in ("2.0.0", "2.9.0", "2.10.0")]
    assert answers == [NO, "2.10.0", NO]


def test_match_is_inconclusive_without_the_distribution_release() -> None:
    entry = osv_affected("Debian:12", "oak", "introduced=0 fixed=2")
    assert answer("deb/debian/oak@1", entry) == UnknownReason.NO_RELEASE
    assert answer("deb/debian/oak@1?distro=debian-11", entry) == NO


@pytest.mark.parametrize(
    ("purl", "doubt"),
    [
        ("conda/oak@1", UnknownReason.NO_ECOSYSTEM),
        ("deb/raspbian/oak@1?distro=raspbian-12", UnknownReason.NO_ECOSYSTEM),
        ("deb/debian/liboak@1?distro=debian-12", UnknownReason.NO_SOURCE),
        ("deb/debian/liboak@1?upstream=oak", UnknownReason.NO_RELEASE),
        ("maven/oak@1", UnknownReason.NO_NAMESPACE),
    ],
)
def test_incomplete_component_metadata_is_reported_as_a_gap(purl: str, doubt: UnknownReason) -> None:
    assert find_metadata_gap(component(purl)) is doubt


def test_update_stream_build_is_evaluated_against_its_own_stream() -> None:
    entries = (
        osv_affected("Red Hat:enterprise_linux:9::baseos", "oak", "introduced=0 fixed=0:3-28.el9_4"),
        osv_affected("Red Hat:rhel_eus:9.2::baseos", "oak", "introduced=0 fixed=0:3-18.el9_2"),
    )
    builds = ("17.el9_2", "18.el9_2", "27.el9")
    answers = [answer(f"rpm/redhat/oak@3-{build}?distro=rhel-9.2", *entries) for build in builds]
    assert answers == ["0:3-18.el9_2", NO, "0:3-28.el9_4"]


def test_ubuntu_pro_fixes_apply_to_the_base_release_and_fips_is_separate() -> None:
    purl = "deb/ubuntu/oak@{}?distro=ubuntu-22.04"
    unfixed = osv_affected("Ubuntu:22.04:LTS", "oak", "introduced=0")
    pro = osv_affected("Ubuntu:Pro:22.04:LTS", "oak", "introduced=0 fixed=1-1ubuntu0.1~esm1")
    fips = osv_affected("Ubuntu:Pro:FIPS-updates:22.04:LTS", "oak", "introduced=0")
    assert answer(purl.format("1-1"), unfixed, pro) == "1-1ubuntu0.1~esm1"
    assert answer(purl.format("1-1ubuntu0.1~esm1"), unfixed, pro, fips) == NO
    assert [answer(purl.format(version), fips) for version in ("1-1", "1-1.Fips1")] == [NO, UNFIXED]


def test_advisory_for_a_layered_product_is_inconclusive() -> None:
    entry = osv_affected("Red Hat:openshift:4.14::el9", "oak", "introduced=0 fixed=2-1.el9")
    assert answer("rpm/redhat/oak@1-1?distro=rhel-9.4", entry) == UnknownReason.OTHER_STREAM
    assert answer("rpm/redhat/oak@1-1?distro=rhel-8.9", entry) == NO


def test_only_a_fix_of_the_same_module_series_is_certain() -> None:
    entry = osv_affected("AlmaLinux:9", "oak", "introduced=0 fixed=8.2.9-1.module_el9")
    builds = ("8.2.1-1.module_el9", "8.1.1-1.module_el9", "8.0.1-1.el9")
    answers = [answer(f"rpm/almalinux/oak@{build}?distro=almalinux-9.4", entry) for build in builds]
    assert answers == ["8.2.9-1.module_el9", UnknownReason.OTHER_STREAM, UnknownReason.OTHER_STREAM]
