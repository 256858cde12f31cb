"""A controller repairs a damaged checkpoint by itself, and reports a damaged log."""

import shutil
import sqlite3
from contextlib import closing
from unittest.mock import patch

import grpc
import pytest

from controller.eventlog.errors import LogCorrupt
from controller.eventlog.sqlite_log import SqliteLog
from controller.readmodel.store.connections import StoreFileCorrupt
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replication import assert_log_verifies, create_nodes, create_policy, policy_versions, raises_rpc_error


def damage_stored_nodes(controller: Controller) -> None:
    with closing(sqlite3.connect(controller.data_dir / "store.sqlite")) as store, store:
        store.execute("UPDATE subjects SET aspects = x'00' WHERE NOT pinned")


def test_flipped_bit_in_the_checkpoint_is_repaired_at_startup(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    create_policy(fleet.root, "global/sip", "release-AAAA")
    fleet.advance(seconds=10)
    zone.stop()
    checkpoint = zone.data_dir / "store.sqlite"
    checkpoint.write_bytes(checkpoint.read_bytes().replace(b"release-AAAA", b"release-AAAC"))
    fleet.partition(zone)

    zone.start()

    assert policy_versions(zone, "global") == {"sip": "release-AAAA"}
    assert "state store is corrupt" in zone.log
    assert_log_verifies(zone)


def test_running_controller_repairs_its_checkpoint_but_does_not_loop(fleet: Fleet) -> None:
    root = fleet.root
    create_nodes(root, "n", 1)
    fleet.advance(seconds=6)

    damage_stored_nodes(root)
    with raises_rpc_error(grpc.StatusCode.INTERNAL, "CORRUPT_STORE"):
        assert_log_verifies(root)
    fleet.advance(seconds=10)
    assert root.node("n-0").id == "n-0"
    assert_log_verifies(root)

    damage_stored_nodes(root)
    with raises_rpc_error(grpc.StatusCode.INTERNAL, "CORRUPT_STORE"):
        assert_log_verifies(root)
    with pytest.raises(StoreFileCorrupt):
        fleet.advance(seconds=10)


def test_replay_of_a_damaged_log_is_rejected_and_the_state_is_kept(fleet: Fleet) -> None:
    root = fleet.root
    create_policy(root, "global/sip", "release-AAAA")
    create_nodes(root, "n", 1)
    fleet.advance(seconds=10)
    root.stop()
    log = root.data_dir / "log.sqlite"
    log.write_bytes(log.read_bytes().replace(b"release-AAAA", b"release-AAAC"))
    root.start()

    assert "CORRUPT_LOG" in root.ctl("federation replay-log", root.id, code=None).err
    fleet.advance(seconds=10)

    assert policy_versions(root, "global") == {"sip": "release-AAAA"}
    assert "log-damaged" in root.ctl("get attention").out
    assert "found 2 integrity errors" in root.ctl("audit verify", code=8).err


def test_log_damage_is_reported_until_the_log_verifies(fleet: Fleet) -> None:
    root = fleet.root
    create_policy(root, "global/sip")
    fleet.advance(seconds=10)

    with patch.object(SqliteLog, "read", side_effect=LogCorrupt("bad sector")):
        root.ctl("audit verify", code=8)
    root.ctl("get audit")
    fleet.advance(seconds=10)
    [item] = root.attention("LOG_DAMAGED")
    assert "bad sector" in item.cause
    assert "restore a backup" in item.cause

    root.ctl(item.next_step.removeprefix("souverixctl "))
    fleet.advance(seconds=10)
    assert not root.attention("LOG_DAMAGED")


def test_commit_lost_from_the_wal_is_reported_before_the_last_seen_head_includes_it(fleet: Fleet) -> None:
    root = fleet.root
    wal = root.data_dir / "log.sqlite-wal"
    intact_bytes = wal.stat().st_size
    create_policy(root, "global/sip")
    crashed = shutil.copytree(root.data_dir, root.directory / "crashed")
    root.stop()
    shutil.rmtree(root.data_dir)
    crashed.rename(root.data_dir)
    wal.write_bytes(wal.read_bytes()[:intact_bytes])

    root.start()
    fleet.advance(seconds=3)

    assert root.attention("LOG_ROLLED_BACK")
