"""Membership changes and revocations trigger backups between the scheduled ones."""

from pathlib import Path
from unittest import mock

import pytest

from controller.eventlog.child_process import ChildFailed
from controller.features.backup import schedule
from tests.fleet.fleet import Fleet
from tests.fleet.replication import create_policy

DELAY_S, RETRY_S, INTERVAL_S = 10, 20, 90


@pytest.fixture
def drill(monkeypatch: pytest.MonkeyPatch) -> mock.AsyncMock:
    """Replaces the test restore, which needs a child process."""
    monkeypatch.setattr(schedule, "run_module", replacement := mock.AsyncMock())
    return replacement


@pytest.fixture
def directory(fleet: Fleet, drill: mock.AsyncMock, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The root's backup directory, one second after its first scheduled backup."""
    monkeypatch.setattr(schedule, "RESERVED_BYTES", 0)
    monkeypatch.setattr(schedule, "CHANGE_DELAY_S", DELAY_S)
    monkeypatch.setattr(schedule, "RETRY_S", RETRY_S)
    path = fleet.directory / "backups"
    fleet.root.configure({"backup.directory": str(path), "backup.keep": 1, "backup.interval_h": INTERVAL_S / 3600})
    restart(fleet)
    return path


def restart(fleet: Fleet) -> None:
    fleet.root.stop()
    fleet.root.start()
    fleet.advance(seconds=1)


def revoke(fleet: Fleet, user: str) -> None:
    fleet.root.ctl(f"pki revoke user:{user} --domain global --reason stolen")


def change_backups(directory: Path) -> set[Path]:
    return set(directory.glob("*-change.tar.age"))


@pytest.mark.parametrize("with_restart", [False, True])
def test_each_membership_change_is_backed_up_once(fleet: Fleet, directory: Path, *, with_restart: bool) -> None:
    root = fleet.root
    for change, expected_backups in (
        (lambda: fleet.add_controller("zone").stop(), 1),
        (lambda: root.ctl("federation revoke-controller zone-control --reason stolen"), 1),
        (lambda: root.ctl("federation retire zone --reason closed --force --yes"), 1),
        (lambda: revoke(fleet, "eve"), 1),
        (lambda: root.grant_key(root.ctl("federation change-key").out.strip()), 1),
        (lambda: create_policy(root, "global/ordinary"), 0),
    ):
        before = change_backups(directory)
        change()
        if with_restart:
            restart(fleet)
        assert change_backups(directory) == before
        fleet.advance(seconds=DELAY_S + 1)
        assert len(change_backups(directory) - before) == expected_backups


def test_constant_changes_neither_postpone_backups_nor_disturb_the_schedule(fleet: Fleet, directory: Path) -> None:
    [scheduled] = directory.iterdir()
    seen: set[Path] = set()
    for number in range(12):
        revoke(fleet, f"user-{number}")
        fleet.advance(seconds=4)
        seen |= change_backups(directory)
    assert len(seen) == 4
    assert sorted(directory.iterdir()) == [scheduled, *sorted(seen)[-2:]]

    fleet.advance(seconds=INTERVAL_S - 12 * 4)
    [next_scheduled] = directory.iterdir()
    assert next_scheduled != scheduled
    assert not change_backups(directory)


def test_a_failed_change_backup_raises_an_alert_and_is_retried(
    fleet: Fleet, directory: Path, drill: mock.AsyncMock
) -> None:
    drill.side_effect = [ChildFailed("no space"), b""]
    revoke(fleet, "eve")
    fleet.advance(seconds=DELAY_S + 5)
    assert fleet.root.attention("BACKUP_OVERDUE")

    fleet.advance(seconds=RETRY_S)
    assert not fleet.root.attention("BACKUP_OVERDUE")
    [backup] = change_backups(directory)
    fleet.root.restore(backup)
    assert "eve" in fleet.root.ctl("get revocations").out
