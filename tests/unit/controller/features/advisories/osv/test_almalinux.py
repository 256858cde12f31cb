"""Tests AlmaLinux's records, abridged from github.com/AlmaLinux/osv-database at the commit that each test names."""

import pytest

from controller.features.advisories.osv.evaluation import MatchStatus, MatchVerdict, evaluate
from controller.features.advisories.osv.records import read_advisory
from controller.features.advisories.osv.severity import SeverityLevel
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.purls import Package
from tests.support.builders.advisories import osv_affected, osv_record


def evaluate_notice(id_: str, summary: str, name: str, fixed: str, installed: str) -> MatchVerdict:
    entry = osv_affected("AlmaLinux:9", name, f"introduced=0 fixed={fixed}")
    component = SbomComponent(Package("rpm", "almalinux", name), installed, distro_release="9.3")
    return evaluate(read_advisory(osv_record(id_, entry, summary=summary)), component)


@pytest.mark.parametrize(
    ("version", "status"),
    [("20.11.1", MatchStatus.AFFECTED), ("20.16.0", MatchStatus.NOT_AFFECTED), ("18.20.2", MatchStatus.UNKNOWN)],
)
def test_module_stream_in_the_summary_spans_minor_versions(version: str, status: MatchStatus) -> None:
    """Commit 1bd0b1e."""
    summary, fixed = "Important: nodejs:20 security update", "1:20.12.2-2.module_el9.4.0+100+71fc9528"
    verdict = evaluate_notice("ALSA-2024:2853", summary, "nodejs", fixed, f"1:{version}-1.module_el9.3.0")
    assert verdict.status is status


def test_bug_fix_notice_is_not_a_vulnerability() -> None:
    """Commit 746f577."""
    summary = "tzdata bug fix and enhancement update"
    verdict = evaluate_notice("ALBA-2022:1032", summary, "tzdata-java", "2022a-1.el9_0", "2021e-1.el9")
    assert verdict.status is MatchStatus.NOT_AFFECTED


def test_rated_bug_fix_notice_is_a_vulnerability() -> None:
    """Commit 289f3bd. The notice fixes CVE-2025-22247, although its `related` list is empty."""
    summary = "Moderate: open-vm-tools bug fix and enhancement update"
    verdict = evaluate_notice("ALBA-2025:20841", summary, "open-vm-tools", "13.0.0-1.el9_7.1", "12.5.0-1.el9")
    assert (verdict.status, verdict.severity.level) == (MatchStatus.AFFECTED, SeverityLevel.MEDIUM)
