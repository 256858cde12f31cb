"""A root controller creates its event log only once, after an explicit step."""

import shutil

import pytest

from controller.eventlog.errors import LogLost
from controller.eventlog.last_seen_head import LastSeenHead
from controller.eventlog.port import EMPTY_HASH, Head
from controller.replica.continuity import get_last_seen_head_file, permit_log_creation
from tests.fleet.fleet import Controller, Fleet


def lose_everything_but_the_keys(root: Controller) -> None:
    """In Kubernetes, the keys and the administrators' names survive outside the volumes."""
    root.configure({"access.admins": ["user:alice", "user:bob"]})
    root.stop()
    for path in root.data_dir.iterdir():
        if path.name not in ("keys", "format"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()


def test_a_root_that_has_lost_its_volumes_starts_only_after_a_restore(fleet: Fleet) -> None:
    root, bob, backup = fleet.root, fleet.add_user("bob"), fleet.directory / "global.backup"
    root.ctl("pki revoke user:bob --domain global --reason stolen")
    root.ctl("backup create --out", backup)
    lose_everything_but_the_keys(root)

    for _ in range(2):  # A supervisor restarts it.
        with pytest.raises(LogLost, match="souverix-controller restore"):
            root.start()

    root.run("restore", backup, "--key-file", fleet.offline_dir / "backup-key.txt", "--config", root.settings_file)
    root.start()
    assert "revoked" in root.ctl("create node n1", user=bob, code=None).err


def test_bootstrap_permits_one_log(fleet: Fleet) -> None:
    root = fleet.root
    lose_everything_but_the_keys(root)

    root.run("bootstrap", "--config", root.settings_file)
    root.start()
    fleet.advance(seconds=5)
    root.ctl("create node n1")
    root.stop()
    assert "has already run" in root.run("bootstrap", "--config", root.settings_file, code=1).err

    lose_everything_but_the_keys(root)
    with pytest.raises(LogLost, match="souverix-controller bootstrap"):
        root.start()


def test_a_permit_does_not_outweigh_a_run_that_was_too_short_to_record_its_head(fleet: Fleet) -> None:
    root = fleet.root
    root.stop()
    get_last_seen_head_file(root.data_dir).remove()

    assert "has already run" in root.run("bootstrap", "--config", root.settings_file, code=1).err

    permit_log_creation(root.data_dir)
    for file in root.data_dir.glob("log.sqlite*"):
        file.unlink()
    with pytest.raises(LogLost, match=r"has run before.*incarnation\.json"):
        root.start()

    (root.data_dir / "incarnation.json").unlink()
    root.run("bootstrap", "--config", root.settings_file)
    root.start()


def test_a_root_with_backups_explains_how_to_start_over(fleet: Fleet) -> None:
    root, backups = fleet.root, fleet.directory / "old-backups"
    backups.mkdir()
    (backups / "global-control-r1-20260101T000000Z.tar.age").touch()
    root.configure({"backup.directory": str(backups)})
    lose_everything_but_the_keys(root)

    with pytest.raises(LogLost, match=r"move the backups out of .* run `souverix-controller bootstrap"):
        root.start()


def test_a_root_whose_first_start_wrote_nothing_can_be_bootstrapped_again(fleet: Fleet) -> None:
    root = fleet.root
    lose_everything_but_the_keys(root)
    get_last_seen_head_file(root.data_dir).store(LastSeenHead("0" * 32, Head(0, EMPTY_HASH, bytes(16)), 0))

    root.run("bootstrap", "--config", root.settings_file)

    root.start()


def test_a_child_is_never_bootstrapped(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")

    assert "has a parent" in zone.run("bootstrap", "--config", zone.settings_file, code=1).err
