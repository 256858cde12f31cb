"""A controller is restored from a backup or a disk snapshot, and recovers its later writes from its peers."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from souverix.payloads.files import CHUNK_BYTES
from souverix.trust.documents import sha256_digest
from souverix.v1 import command_pb2
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replication import (
    assert_log_verifies,
    audit_entries,
    continuous_writes,
    count_incarnations,
    create_policy,
    open_conflicts,
    policy_versions,
    restore_snapshot,
    stream_heads,
    take_snapshot,
    update_policy,
)


def delivery(at: Controller, command: Any) -> tuple[int, str]:
    [only] = at.api.ListDeliveries(command_pb2.ListDeliveriesRequest(name=command["name"])).deliveries
    return only.state, only.reason


def assert_converged(first: Controller, second: Controller, domain: str) -> None:
    assert stream_heads(first, domain, audit=False) == stream_heads(second, domain, audit=False)
    assert_log_verifies(first)
    assert_log_verifies(second)


@pytest.mark.parametrize("domain", ["zone", "global"])
def test_writes_from_before_and_after_a_restore_are_merged(fleet: Fleet, domain: str) -> None:
    zone = fleet.add_controller("zone")
    restored, peer = (zone, fleet.root) if domain == "zone" else (fleet.root, zone)
    create_policy(restored, f"{domain}/sip", "v1")
    snapshot = take_snapshot(restored)
    forgotten = {f"forgotten-{number}": "v1" for number in range(20)}
    for name in forgotten:
        create_policy(restored, f"{domain}/{name}")
    update_policy(restored, f"{domain}/sip", "v2")
    fleet.advance(seconds=5)

    fleet.partition(zone)
    restore_snapshot(restored, snapshot)
    assert policy_versions(restored, domain) == {"sip": "v1"}
    create_policy(restored, f"{domain}/new")
    update_policy(restored, f"{domain}/sip", "v3")
    fleet.heal(zone)
    fleet.advance(seconds=20)

    # One incarnation ends when the restore is detected, and another when the diverged history is abandoned.
    assert count_incarnations(restored) == 3
    assert policy_versions(restored, domain) == policy_versions(peer, domain) == forgotten | {"sip": "v3", "new": "v1"}
    [conflict] = open_conflicts(restored)
    assert {write.value["version"] for write in conflict.values} == {"v2", "v3"}
    assert audit_entries(restored, "log.rolled_back", domain)
    create_policy(restored, f"{domain}/later")
    fleet.advance(seconds=3)
    assert "later" in policy_versions(peer, domain)
    assert_converged(restored, peer, domain)


@pytest.mark.smoke("Federation")
def test_a_zone_with_an_empty_log_recovers_its_writes_and_command_results(fleet: Fleet, tmp_path: Path) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    node = fleet.add_node("edge-1", zone)
    create_policy(zone, "zone/sip")
    command = root.ctl("command ping edge-1 --ttl 10s -o json").json["command"]
    fleet.advance(seconds=3)
    node.stop()
    zone.stop()
    fleet.advance(seconds=15)

    only_keys = shutil.copytree(zone.data_dir / "keys", tmp_path / "empty" / "keys").parent
    restore_snapshot(zone, only_keys)
    fleet.advance(seconds=20)

    assert count_incarnations(zone) == 2
    assert policy_versions(zone, "zone") == {"sip": "v1"}
    update_policy(zone, "zone/sip", "v2")
    undelivered = zone.ctl("command ping edge-1 --ttl 1s -o json").json["command"]
    fleet.advance(seconds=10)
    assert policy_versions(root, "zone") == {"sip": "v2"}
    assert_converged(root, zone, "zone")
    for controller in (root, zone):
        assert delivery(controller, command) == (command_pb2.DELIVERY_STATE_SUCCEEDED, "")
        assert delivery(controller, undelivered) == (command_pb2.DELIVERY_STATE_EXPIRED, "NOT_SENT")


def test_a_restored_air_gapped_zone_recovers_through_bundles(fleet: Fleet) -> None:
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    create_policy(island, "island/old")
    island.send_bundle(root)
    snapshot = take_snapshot(island)
    create_policy(island, "island/forgotten")
    island.send_bundle(root)

    restore_snapshot(island, snapshot)
    create_policy(island, "island/new")
    assert "LOG_ROLLED_BACK" in root.send_bundle(island, code=4).err
    fleet.advance(seconds=5)
    assert count_incarnations(island) == 2
    assert "LOG_ROLLED_BACK" in root.send_bundle(island, "--full", code=4).err
    fleet.advance(seconds=5)
    assert count_incarnations(island) == 3
    root.send_bundle(island, "--full")
    fleet.advance(seconds=5)
    island.send_bundle(root)
    # The root answers the island's recovery, and the island reports its end.
    for source, target in ((root, island), (island, root)):
        fleet.advance(seconds=1)
        source.send_bundle(target)

    for controller in (root, island):
        assert policy_versions(controller, "island") == {"old": "v1", "forgotten": "v1", "new": "v1"}
    assert_converged(root, island, "island")


def test_a_lost_controller_is_restored_on_an_empty_host(fleet: Fleet, tmp_path: Path) -> None:
    root, zone = fleet.root, fleet.add_controller("zone", settings={"log.budget_mib": 1})
    backup, key = tmp_path / "zone.tar.age", ("--key-file", fleet.offline_dir / "backup-key.txt")
    settings, payload = zone.settings_file.read_text(), tmp_path / "image"
    payload.write_bytes(bytes(3 * CHUNK_BYTES + 1))
    zone.ctl("create payload", payload)
    fleet.add_node("edge-1", zone).stop()
    blob = zone.node("edge-1").inventory.blobs[0]
    create_policy(zone, "zone/before-backup")
    with continuous_writes(zone, interval_s=0) as written:
        zone.grant_key(zone.ctl("federation change-key").out.strip())
        backed_up = {"before-backup", *written}
        zone.ctl("backup create --out", backup)
    create_policy(zone, "zone/after-backup", durable_at="global")
    fleet.advance(seconds=1)  # `durable_at` does not wait for the audit entry.
    assert "is intact" in fleet.ctl("backup", "verify", backup, *key).err

    fleet.partition(zone)
    zone.stop()
    shutil.rmtree(zone.directory)
    zone.run("restore", backup, "--config", zone.settings_file, *key)
    zone.start()

    assert zone.settings_file.read_text() == settings
    assert policy_versions(zone, "zone").keys() >= backed_up
    zone.ctl("get blob", blob.digest, "--out", tmp_path / "blob")
    assert sha256_digest((tmp_path / "blob").read_bytes()) == blob.digest
    status = zone.ctl("get payload", sha256_digest(payload.read_bytes()), "-o", "json").json["payload"]
    assert (status["state"], status["uploaded"]) == ("PAYLOAD_STATE_PRESENT", True)
    create_policy(zone, "zone/after-restore")

    fleet.heal(zone)
    fleet.advance(seconds=20)
    expected = {*written, "before-backup", "after-backup", "after-restore"}
    for controller in (root, zone):
        assert policy_versions(controller, "zone").keys() == expected
        controller.ctl("audit verify --all-lanes")


def test_corrupt_backup_or_wrong_key_changes_nothing(fleet: Fleet, tmp_path: Path) -> None:
    backup, settings = tmp_path / "backup.tar.age", tmp_path / "empty-host" / "global.toml"
    key, wrong_key = tmp_path / "key.txt", tmp_path / "wrong-key.txt"
    public_key = fleet.ctl("backup", "new-key", key).out.strip()
    fleet.ctl("backup", "new-key", wrong_key)
    assert "--key-file" in fleet.root.ctl("backup create --out", backup, "--encrypt-to", public_key).err
    assert "--key-file" in fleet.ctl("backup", "verify", backup, code=2).err
    intact = backup.read_bytes()
    damaged = bytearray(intact)
    damaged[-100] ^= 1

    for content, key_file, error in (
        (intact[:-10], key, "truncated"),
        (bytes(damaged), key, "corrupt"),
        (intact, wrong_key, "failed to decrypt the backup with the key"),
    ):
        backup.write_bytes(content)
        arguments = (backup, "--key-file", key_file)
        assert error in fleet.ctl("backup", "verify", *arguments, code=8).err
        assert error in fleet.root.run("restore", *arguments, "--config", settings, code=1).err
        assert not settings.parent.exists()


def test_a_backup_of_another_controller_is_rejected(fleet: Fleet, tmp_path: Path) -> None:
    root, backup = fleet.root, tmp_path / "zone.tar.age"
    fleet.add_controller("zone").ctl("backup create --out", backup)
    root.stop()

    options = ("--config", root.settings_file, "--key-file", fleet.offline_dir / "backup-key.txt")
    assert "use a matching backup" in root.run("restore", backup, *options, code=1).err


def test_outage_recovered_from_a_peer_does_not_mark_a_healthy_link_as_down(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone, node = fleet.add_controller("zone", region), fleet.add_node("edge-1", region)
    backup = region.back_up()
    zone.stop()
    node.stop()
    fleet.advance(seconds=60)
    assert fleet.root.attention("CONTROLLER_DISCONNECTED")

    # Both links are up again before the root returns the records of their outage.
    fleet.root.stop()
    region.restore(backup)
    zone.start()
    node.start()
    fleet.advance(seconds=5)
    fleet.root.start()
    fleet.advance(seconds=60)

    for controller in (fleet.root, region):
        assert controller.node_ids("mode = LIVE") == ["edge-1"]
        assert not controller.attention("CONTROLLER_DISCONNECTED")
