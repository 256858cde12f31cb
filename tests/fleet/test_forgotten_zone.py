"""A parent is restored from a backup that was taken before one of its children joined."""

from pathlib import Path

import pytest

from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replacement import destroy
from tests.fleet.replication import (
    assert_log_verifies,
    audit_entries,
    create_policy,
    only_peer,
    open_conflicts,
    policy_versions,
    restore_snapshot,
    stream_heads,
    take_snapshot,
)

ADMIT = "confirm-membership --admit zone-control"


def forgotten_zone(fleet: Fleet) -> Controller:
    """Returns a zone with one policy, which has presented its grant to the restored root."""
    backup = fleet.root.back_up()
    zone = fleet.add_controller("zone")
    create_policy(zone, "zone/before", durable_at="global")
    fleet.root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)
    return zone


def test_both_sides_report_a_forgotten_zone_until_it_is_admitted(fleet: Fleet) -> None:
    root, zone = fleet.root, forgotten_zone(fleet)

    [at_root], [at_zone] = root.attention("CHILD_UNKNOWN"), zone.attention("UNKNOWN_TO_PARENT")
    assert ADMIT in at_root.next_step
    assert ADMIT in at_zone.cause
    assert ADMIT in only_peer(zone).last_error
    assert "zone" not in root.ctl("get domains").out
    assert ADMIT in root.ctl("create token global --child zone", code=4).err
    create_policy(zone, "zone/meanwhile")
    root.confirm_membership("--admit", "zone", "--dry-run")
    root.confirm_membership()
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert "zone" not in root.ctl("get domains").out

    root.confirm_membership("--admit", "zone-control")
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert policy_versions(root, "zone").keys() == {"before", "meanwhile"}
    assert len(audit_entries(root, "CreatePolicy", "zone")) == 2
    [admitted] = audit_entries(root, "controller.admitted")
    assert (admitted.record.principal, admitted.record.resource) == ("user:alice", "domains/zone")
    assert not root.attention("CHILD_UNKNOWN")
    assert not zone.attention("UNKNOWN_TO_PARENT")
    assert not open_conflicts(root)
    assert_log_verifies(root)


def test_an_excluded_zone_learns_that_it_is_retired(fleet: Fleet) -> None:
    root, zone = fleet.root, forgotten_zone(fleet)

    root.confirm_membership("--exclude", "zone", "--void-writes")
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert zone.attention("DOMAIN_RETIRED")
    assert not zone.attention("UNKNOWN_TO_PARENT")
    assert not root.attention("CHILD_UNKNOWN")
    assert "is retired" in root.confirm_membership("--admit", "zone", code=4).err


def test_a_sibling_reveals_offline_zones_and_a_late_one_is_admitted(fleet: Fleet) -> None:
    root = fleet.root
    fleet.add_controller("sibling")
    backup = root.back_up()
    late, gone, stolen = map(fleet.add_controller, ("late", "gone", "stolen"))
    late.change_key()
    for step in ("start", "switch", "finish"):
        root.ctl("pki rotation", step, "late")
        fleet.advance(seconds=5)
    root.ctl("federation retire stolen --reason stolen --yes --force")
    fleet.advance(seconds=3)
    late.stop()
    gone.stop()
    root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)

    reported = {item.resource.rpartition("/")[2] for item in root.attention("CHILD_UNKNOWN")}
    assert reported == {late.id, gone.id}
    assert "is retired" in root.confirm_membership("--admit", stolen.id, code=4).err
    assert "has not presented" in root.confirm_membership("--admit", late.id, code=4).err
    assert "recovery mode ended" in root.confirm_membership("--exclude", gone.id).out

    late.start()
    fleet.advance(seconds=3)
    root.confirm_membership("--admit", late.id)
    fleet.advance(seconds=10)
    create_policy(late, "late/sip", durable_at="global")
    assert not root.attention("CHILD_UNKNOWN")


def test_a_grant_reveals_a_disk_rollback(fleet: Fleet) -> None:
    snapshot = take_snapshot(fleet.root)
    zone = fleet.add_controller("zone")
    create_policy(zone, "zone/sip")
    restore_snapshot(fleet.root, snapshot)
    fleet.advance(seconds=10)

    fleet.root.confirm_membership("--admit", "zone")
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert policy_versions(fleet.root, "zone") == {"sip": "v1"}


def test_a_zone_that_was_rebuilt_after_the_backup_displaces_its_old_host_again(fleet: Fleet) -> None:
    root, old = fleet.root, fleet.add_controller("zone")
    backup = root.back_up()
    new = Controller(fleet, "zone", root, host="new-host")
    new.install("join", root.create_token("--child", "zone", "--replace", "--reason", "stolen"))
    fleet.launch(new)
    fleet.advance(seconds=5)
    create_policy(new, "zone/genuine")
    create_policy(old, "zone/forged")
    root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert "REPLACED" in root.confirm_membership("--dry-run").out
    assert "--admit zone-control" in root.confirm_membership(code=4).err
    root.confirm_membership("--admit", "zone")
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert policy_versions(root, "zone").keys() == {"genuine"}
    assert "withdrawn" in only_peer(old).last_error


def test_join_with_a_new_token_explains_how_to_rejoin(fleet: Fleet) -> None:
    backup = fleet.root.back_up()
    zone = fleet.add_controller("zone")
    zone.stop()
    fleet.root.restore(backup)

    error = zone.install("join", fleet.root.create_token("--child", "zone"), code=1).err

    assert "the token was not used" in error
    assert ADMIT in error


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_an_air_gapped_zone_presents_its_grant_in_a_bundle(fleet: Fleet, tmp_path: Path, is_encrypted: bool) -> None:
    root, backup = fleet.root, fleet.root.back_up()
    zone = fleet.add_air_gapped_controller("zone")
    root.send_bundle(zone)
    create_policy(zone, "zone/before")
    zone.send_bundle(root)
    root.send_bundle(zone)
    zone.change_key(by_bundle=True)
    root.restore(backup)
    key = fleet.ctl("bundle", "new-key", tmp_path / "key.pem").out.strip()
    root.configure({"trust.bundle_key": str(tmp_path / "key.pem")})
    root.restart()

    [bundle] = zone.export_bundle(root, *(("--encrypt-to", key) if is_encrypted else ()))
    assert (b"joined with a token" in bundle.read_bytes()) != is_encrypted
    assert ADMIT in root.ctl("bundle import", bundle, code=4).err
    root.restart()
    fleet.advance(seconds=3)
    assert root.attention("CHILD_UNKNOWN")

    root.confirm_membership("--admit", "zone")
    zone.send_bundle(root, "--full")
    root.send_bundle(zone)
    zone.send_bundle(root)  # The zone has recorded the time of the root's bundle.

    assert policy_versions(root, "zone") == {"before": "v1"}
    assert stream_heads(zone, "zone", audit=False) == stream_heads(root, "zone", audit=False)


def test_an_air_gapped_zone_without_its_grant_asks_for_a_bundle_or_a_new_join(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.sync.dialer.FIRST_SYNC_WITHIN_S", 20)
    zone = fleet.add_air_gapped_controller("zone")
    fleet.advance(seconds=5)
    assert not zone.attention("UNKNOWN_TO_PARENT")
    fleet.advance(seconds=20)

    [item] = zone.attention("UNKNOWN_TO_PARENT")
    assert "join with a new token" in item.cause

    fleet.root.send_bundle(zone)
    fleet.advance(seconds=5)
    assert not zone.attention("UNKNOWN_TO_PARENT")


def test_a_bundle_with_an_unverifiable_grant_asks_for_a_new_join(fleet: Fleet) -> None:
    root, backup = fleet.root, fleet.root.back_up()
    root.change_key()
    zone = fleet.add_air_gapped_controller("zone")
    root.send_bundle(zone)
    root.restore(backup)
    root.confirm_membership()
    [bundle] = zone.export_bundle(root)
    assert "join with a new token" in root.ctl("bundle import", bundle, code=None).err
    fleet.advance(seconds=3)

    [item] = root.attention("CHILD_UNKNOWN")
    assert "join with a new token" in item.cause
    assert item.next_step == "souverixctl create token global --child zone"

    destroy(zone)
    zone.install("join", root.create_token("--child", "zone"))
    fleet.advance(seconds=3)
    assert not root.attention("CHILD_UNKNOWN")
