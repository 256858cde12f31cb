"""Tests attention items for scheduled backups."""

import pytest

from controller.features.attention.probes.storage import BACKUP_OVERDUE, check_backups
from controller.fleet.attention.signals import BackupSignal

DAY_S = 86_400.0
NOW_S = 1_800_000_000.0


@pytest.mark.parametrize(
    ("backups", "expected_text"),
    [
        (BackupSignal(None, DAY_S), ""),
        (BackupSignal(NOW_S - DAY_S - 60, DAY_S), ""),
        (BackupSignal(NOW_S - 1.5 * DAY_S, DAY_S), "several hours overdue"),
        (BackupSignal(None, DAY_S, "the disk is full"), "failed: the disk is full"),
        (BackupSignal(NOW_S, DAY_S, "the disk is full"), "failed: the disk is full"),
    ],
)
def test_failed_and_overdue_backups_raise_items(backups: BackupSignal, expected_text: str) -> None:
    found = list(check_backups("a-control", "a", backups, int(NOW_S * 1000)))
    assert bool(found) == bool(expected_text)
    for condition in found:
        assert (condition.kind, condition.subject) == (BACKUP_OVERDUE, "controllers/a-control")
        assert expected_text in condition.message
