"""A parent recovers events from its children after a lost key change, a log rollback or a second restore."""

import shutil
from pathlib import Path

import pytest

from tests.fleet.fleet import ADMIN, JOIN_TIME_S, RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replication import (
    assert_log_verifies,
    create_policy,
    policy_versions,
    restore_snapshot,
    stream_heads,
    take_snapshot,
)

ADVICE = "a backup from after the key change"


def restore_with_keys(fleet: Fleet, controller: Controller, backup: Path) -> None:
    controller.stop()
    keys = shutil.move(controller.data_dir / "keys", fleet.directory / "kept-keys")
    shutil.rmtree(controller.data_dir)
    controller.data_dir.mkdir(mode=0o700)
    shutil.move(keys, controller.data_dir / "keys")
    key_file = fleet.offline_dir / "backup-key.txt"
    controller.run("restore", backup, "--config", controller.settings_file, "--key-file", key_file)
    controller.start()


def carry(fleet: Fleet, exporter: Controller, importer: Controller) -> None:
    """Imports a bundle like an operator who follows the advice in the error messages."""
    bundle = exporter.export_bundle(importer)
    for _ in range(4):
        error = importer.ctl("bundle import", *bundle, code=None).err
        if "LOG_ROLLED_BACK" in error:
            fleet.advance(seconds=JOIN_TIME_S)
        elif "--full" in error:
            bundle = exporter.export_bundle(importer, "--full")
        else:
            break
    importer.ctl("bundle import", *bundle)


def exchange(fleet: Fleet, parent: Controller, *children: Controller) -> None:
    for child in children:
        carry(fleet, child, parent)
    for child in children:
        carry(fleet, parent, child)


def assert_converged(parent: Controller, peers: list[Controller], *expected: str) -> None:
    heads = stream_heads(parent, parent.name, audit=False)
    for controller in (parent, *peers):
        controller.admin = ADMIN  # The administrator of an air-gapped zone may not read its parent.
        assert policy_versions(controller, parent.name).keys() == set(expected)
        assert stream_heads(controller, parent.name, audit=False) == heads
        assert_log_verifies(controller)


@pytest.mark.parametrize("level", ["root", "region"])
def test_a_parent_with_its_keys_recovers_from_a_backup_before_two_key_changes(fleet: Fleet, level: str) -> None:
    parent = fleet.root if level == "root" else fleet.add_controller("region", level="regional")
    zones = [fleet.add_controller(f"knows-{count}", parent) for count in range(3)]
    backup = parent.back_up()
    for zone in zones[:2]:
        zone.stop()
        parent.change_key()
        fleet.advance(seconds=JOIN_TIME_S)
    create_policy(parent, f"{parent.name}/lost")
    fleet.advance(seconds=JOIN_TIME_S)
    zones[2].stop()

    restore_with_keys(fleet, parent, backup)
    fleet.advance(seconds=RECONNECT_TIME_S)
    create_policy(parent, f"{parent.name}/new")
    for zone in zones:
        zone.start()
        fleet.advance(seconds=JOIN_TIME_S)
        assert "new" in policy_versions(zone, parent.name)
    parent.confirm_membership()
    parent.change_key()
    create_policy(parent, f"{parent.name}/last")
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert_converged(parent, [*zones, fleet.root], "lost", "new", "last")


@pytest.mark.parametrize("is_delivered", [True, False])
def test_root_recovers_a_lost_key_change_from_bundles(fleet: Fleet, is_delivered: bool) -> None:
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    backup = root.back_up()
    root.change_key()
    create_policy(root, "global/lost")
    if is_delivered:
        root.send_bundle(island)

    restore_with_keys(fleet, root, backup)
    fleet.advance(seconds=JOIN_TIME_S)
    create_policy(root, "global/new")
    root.send_bundle(island)
    exchange(fleet, root, island)

    assert_converged(root, [island], "new", *["lost"] * is_delivered)


def test_a_root_without_its_key_asks_for_a_later_backup_and_recovers_from_it(fleet: Fleet) -> None:
    root = fleet.root
    informed, uninformed = fleet.add_controller("informed"), fleet.add_controller("uninformed")
    early = root.back_up()
    uninformed.stop()
    root.change_key()
    late = root.back_up()
    create_policy(root, "global/lost")
    fleet.advance(seconds=JOIN_TIME_S)
    informed.stop()

    root.restore(early)
    create_policy(root, "global/old-key")
    for zone in (uninformed, informed):
        zone.start()
        fleet.advance(seconds=JOIN_TIME_S)
    assert ADVICE in root.log
    assert "old-key" not in policy_versions(informed, "global")

    root.restore(late)
    create_policy(root, "global/new")
    fleet.advance(seconds=2 * RECONNECT_TIME_S)

    assert_converged(root, [informed, uninformed], "new", "lost")


def test_bundle_sync_requests_a_newer_backup_and_succeeds_after_its_restore(fleet: Fleet) -> None:
    root = fleet.root
    informed, uninformed = fleet.add_air_gapped_controller("informed"), fleet.add_air_gapped_controller("uninformed")
    early = root.back_up()
    root.change_key()
    late = root.back_up()
    create_policy(root, "global/lost")
    root.send_bundle(informed)

    root.restore(early)
    create_policy(root, "global/old-key")
    root.send_bundle(uninformed)
    assert ADVICE in informed.send_bundle(root, "--full", code=4).err

    root.restore(late)
    create_policy(root, "global/new")
    for _ in range(2):
        exchange(fleet, root, uninformed, informed)

    assert_converged(root, [informed, uninformed], "lost", "new")


@pytest.mark.parametrize("disaster", ["rollback", "second-restore"])
@pytest.mark.parametrize("depth", [1, 2])
def test_bundles_merge_the_two_histories_of_a_root(fleet: Fleet, disaster: str, depth: int) -> None:
    root = fleet.root
    parent = root if depth == 1 else fleet.add_controller("region", level="regional")
    first = fleet.add_air_gapped_controller("first")
    second = fleet.add_air_gapped_controller("second", parent)
    saved = take_snapshot(root) if disaster == "rollback" else root.back_up()

    def set_back() -> None:
        if disaster == "rollback":
            restore_snapshot(root, saved)
        else:
            root.restore(saved)

    parent.stop()
    set_back()
    create_policy(root, "global/lost")
    root.send_bundle(first)
    set_back()
    if depth == 2:
        parent.start()
    create_policy(root, "global/new")
    fleet.advance(seconds=JOIN_TIME_S)
    parent.send_bundle(second)

    if disaster == "second-restore":
        # Nothing has forked. As after any restore, the child learns from a bundle which events to return.
        root.send_bundle(first)
    exchange(fleet, root, first)
    fleet.advance(seconds=2 * RECONNECT_TIME_S)
    exchange(fleet, parent, second)
    exchange(fleet, root, first)

    assert root.attention("RECOVERY_MODE")
    assert_converged(root, [first, second], "lost", "new")
