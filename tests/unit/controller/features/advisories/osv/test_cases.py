"""Tests each advisory and SBOM in `tests/advisory_cases` against the outcomes listed in its README."""

import functools

import pytest

from controller.features.advisories.osv.evaluation import (
    NOT_AFFECTED,
    MatchStatus,
    MatchVerdict,
    UnknownReason,
    evaluate,
    find_metadata_gap,
)
from controller.features.advisories.osv.records import read_advisory
from controller.features.advisories.osv.severity import SeverityLevel, SeverityRating
from controller.features.advisories.osv.vulnerabilities import vulnerability_names
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.sbom import read_sbom
from tests.support.builders.advisories import CASES, read_case


def yes(fixed: str, level: SeverityLevel = SeverityLevel.UNKNOWN, score: float = 0) -> MatchVerdict:
    return MatchVerdict(MatchStatus.AFFECTED, fixed, SeverityRating(level, score))


def unknown(doubt: UnknownReason) -> MatchVerdict:
    return MatchVerdict(MatchStatus.UNKNOWN, unknown_reason=doubt)


OUTCOMES = {
    "debian-backport": {},
    "debian-source-version": {"debian-12 libalder1": yes("5.0-2+deb12u1")},
    "debian-same-flaw-again": {"debian-12 libalder1": yes("5.0-2+deb12u1")},
    "debian-unfixed": {"debian-12 birch": yes("", SeverityLevel.UNIMPORTANT)},
    "withdrawn": {},
    "ubuntu-purl-names-the-fix": {"ubuntu-22.04 libcedar2": yes("3.1-1ubuntu0.3", SeverityLevel.LOW)},
    "redhat-streams": {"rhel-9 elm-libs": yes("1:3.0.7-28.el9_4")},
    "alma-related": {"almalinux-9 elm-libs": yes("1:3.0.7-28.el9_4")},
    "alma-other-module-stream": {"almalinux-9 fir": unknown(UnknownReason.OTHER_STREAM)},
    "maven-three-entries": {"image logger-core": yes("2.15.0", SeverityLevel.CRITICAL, 10.0)},
    "go-zero-is-no-version": {"image hazel": yes("0.17.0")},
    "go-custom-ranges": {"image ivy": unknown(UnknownReason.CUSTOM_RANGE)},
    "pypi-unsorted": {"image juniper-tools": yes("2.15.9")},
    "pypi-bound-is-no-version": {"image juniper-tools": unknown(UnknownReason.BAD_RANGE)},
}


@functools.cache
def components() -> dict[str, SbomComponent]:
    return {
        f"{path.stem.removeprefix('sbom-')} {component.package.name}": component
        for path in CASES.glob("sbom-*")
        for component in read_sbom(path.read_bytes()).components
    }


@pytest.mark.parametrize("name", sorted(path.stem for path in CASES.glob("osv-*")))
def test_case_has_the_expected_outcome_and_affects_nothing_else(name: str) -> None:
    advisory = read_advisory(read_case(name))
    verdicts = {where: evaluate(advisory, component) for where, component in components().items()}
    found = {where: verdict for where, verdict in verdicts.items() if verdict != NOT_AFFECTED}
    assert found == OUTCOMES[name.removeprefix("osv-")]


def test_all_components_of_the_cases_can_be_matched() -> None:
    assert set(map(find_metadata_gap, components().values())) == {None}


def test_vulnerabilities_are_grouped_by_cve() -> None:
    names = ("debian-source-version", "debian-same-flaw-again", "alma-related", "redhat-streams")
    assert vulnerability_names([read_advisory(read_case(f"osv-{name}")) for name in names]) == {
        "x_TEST-02": ("CVE-2099-0002",),
        "x_TEST-03": ("CVE-2099-0002",),
        "x_TEST-07": ("CVE-2099-0007",),
        "x_TEST-08": ("CVE-2099-0007", "CVE-2099-0008"),
    }
