"""Tests attention items for low disk space and etcd quota."""

import pytest

from controller.eventlog.port import StoreUsage
from controller.features.attention.probes.storage import DISK_FULL, DiskSignal, check_disk, check_quota
from controller.fleet.attention.rules import Severity

GIB = 1024**3
TOTAL = 100 * GIB


@pytest.mark.parametrize(
    ("disk", "severity", "words"),
    [
        (DiskSignal(0, TOTAL, "make room"), Severity.CRITICAL, "make room"),
        (DiskSignal(50 * GIB, TOTAL, "read-only"), Severity.CRITICAL, "read-only"),
        (DiskSignal(GIB // 2, TOTAL), Severity.HIGH, "less than 1% free space"),
        (DiskSignal(GIB // 20, GIB), Severity.HIGH, "less than 5% free space"),
    ],
)
def test_full_or_nearly_full_disk_is_reported(disk: DiskSignal, severity: Severity, words: str) -> None:
    [found] = check_disk("zone-control", "zone", disk, 7)
    assert (found.kind, found.severity) == (DISK_FULL, severity)
    assert words in found.message


@pytest.mark.parametrize("disk", [DiskSignal(2 * GIB, TOTAL), DiskSignal(GIB // 2, GIB)])
def test_disk_with_free_space_is_not_reported(disk: DiskSignal) -> None:
    assert not list(check_disk("zone-control", "zone", disk, 7))


def test_etcd_quota_warning_counts_free_pages() -> None:
    [found] = check_quota("zone-control", "zone", StoreUsage(7 * GIB, 6 * GIB, "", 8 * GIB), 2, 7)
    assert (found.kind, found.severity) == (DISK_FULL, Severity.HIGH)
    assert "80% of its quota" in found.message


@pytest.mark.parametrize(
    "store",
    [StoreUsage(6 * GIB, 0, "", 8 * GIB), StoreUsage(7 * GIB, 0), StoreUsage(8 * GIB, 0, "full", 8 * GIB)],
    ids=["enough space", "no quota", "already reported as full"],
)
def test_no_etcd_quota_warning(store: StoreUsage) -> None:
    assert not list(check_quota("zone-control", "zone", store, 2, 7))


def test_default_quota_is_assumed_if_etcd_reports_none() -> None:
    store = StoreUsage(int(1.7 * GIB), 0, is_quota_unknown=True)
    [found] = check_quota("zone-control", "zone", store, 2.0, 7)
    assert "80% of an assumed quota of 2 GiB (set log.assumed_quota_gib" in found.message
    assert not list(check_quota("zone-control", "zone", store, 8.0, 7))


def test_log_store_error_is_reported_even_with_free_disk_space() -> None:
    disk = DiskSignal(2 * GIB, TOTAL, log_error="its etcd has no room")
    [found] = check_disk("zone-control", "zone", disk, 7)
    assert found.subject == "controllers/zone-control/log"
    assert "its etcd has no room" in found.message
