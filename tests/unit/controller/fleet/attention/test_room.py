"""Full disks as items of attention."""

from __future__ import annotations

import pytest

from controller.fleet.attention.conditions import Kind, Severity
from controller.fleet.attention.controllers import RoomSignal, check_disk_space

GIB = 1024**3
TOTAL = 100 * GIB


@pytest.mark.parametrize(
    ("disk", "severity", "words"),
    [
        (RoomSignal(0, TOTAL, "make room"), Severity.CRITICAL, "make room"),
        (RoomSignal(50 * GIB, TOTAL, "read-only"), Severity.CRITICAL, "read-only"),
        (RoomSignal(GIB // 2, TOTAL), Severity.HIGH, "less than 1 % left"),
        (RoomSignal(GIB // 20, GIB), Severity.HIGH, "less than 5 % left"),
    ],
)
def test_disk_that_is_full_or_soon_will_be_is_told_of(
    disk: RoomSignal, severity: Severity, words: str
) -> None:
    [found] = check_disk_space("zone-control", "zone", disk, 7)
    assert (found.kind, found.severity) == (Kind.DISK_FULL, severity)
    assert words in found.message


@pytest.mark.parametrize("disk", [RoomSignal(2 * GIB, TOTAL), RoomSignal(GIB // 2, GIB)])
def test_disk_with_room_is_not_told_of(disk: RoomSignal) -> None:
    assert not list(check_disk_space("zone-control", "zone", disk, 7))


def test_store_of_the_log_speaks_for_itself() -> None:
    disk = RoomSignal(2 * GIB, TOTAL, log_refusal="its etcd has no room")
    [found] = check_disk_space("zone-control", "zone", disk, 7)
    assert found.subject == "controllers/zone-control/log"
    assert "its etcd has no room" in found.message
