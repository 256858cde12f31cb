"""A running controller's signing key is changed, or revoked after a compromise."""

from datetime import UTC, datetime

import pytest

from federation.events.incarnations import is_valid_generation
from souverix.v1 import controller_pb2, signing_key_pb2
from tests.fleet.fleet import RECONNECT_TIME_S, Fleet
from tests.fleet.replacement import rebuild
from tests.fleet.replication import (
    audit_entries,
    continuous_writes,
    create_policy,
    get_incarnation,
    policy_versions,
    update_policy,
)


def test_key_change_under_load_neither_rejects_nor_loses_writes(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")

    with continuous_writes(zone, interval_s=0) as written:
        for number in (2, 3, 4):
            zone.grant_key(zone.ctl("federation change-key").out.strip())
            create_policy(zone, f"zone/key-{number}", durable_at="global")
    fleet.advance(seconds=3)

    assert policy_versions(root, "zone") == written | {"key-2": "v1", "key-3": "v1", "key-4": "v1"}
    streams = root.api.ListStreams(controller_pb2.ListStreamsRequest(domain="zone")).streams
    assert all(stream.received == stream.applied for stream in streams)
    assert len(audit_entries(zone, "key.retired")) == 3
    assert get_incarnation(zone) == "1"


def test_a_zone_administrator_cannot_grant_the_zones_key(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    user = fleet.add_user("zoe", "domain-admin", "zone")
    public_key = zone.ctl("federation change-key", user=user).out.strip()
    for controller in (zone, fleet.root):
        controller.ctl(f"federation change-key {zone.id} --grant {public_key}", user=user, code=5)


@pytest.mark.parametrize("has_next_key", [True, False])
def test_a_zone_loses_no_write_when_a_backup_from_before_the_change_is_restored(
    fleet: Fleet, has_next_key: bool
) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    if has_next_key:
        zone.ctl("federation change-key")
    backup = zone.back_up()
    create_policy(zone, "zone/old-key")
    zone.change_key()
    create_policy(zone, "zone/new-key", durable_at="global")

    fleet.partition(zone)
    zone.restore(backup)
    create_policy(zone, "zone/restored")
    fleet.heal(zone)
    fleet.advance(seconds=2 * RECONNECT_TIME_S)
    if not has_next_key:
        assert "restored" not in policy_versions(root, "zone")
        [item] = zone.attention("SIGNING_KEY_INACTIVE")
        assert "change-key" in item.cause
        zone.change_key()
        fleet.advance(seconds=2 * RECONNECT_TIME_S)

    create_policy(zone, "zone/last", durable_at="global")
    for controller in (root, zone):
        assert policy_versions(controller, "zone").keys() == {"old-key", "new-key", "restored", "last"}
    assert not root.attention("STREAM_QUARANTINED")


def test_a_compromised_zone_is_revoked_and_continues_with_a_new_key(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    create_policy(zone, "zone/sip", "honest")
    fleet.advance(seconds=3)
    compromised_at = datetime.now(UTC)
    fleet.advance(seconds=1)
    update_policy(zone, "zone/sip", "forged")
    fleet.advance(seconds=3)
    assert policy_versions(root, "zone") == {"sip": "forged"}

    revocation = signing_key_pb2.RevokeControllerRequest(
        controller=zone.id, reason="compromised", void_since=compromised_at
    )
    assert root.api.RevokeController(revocation).voided_event_count > 0
    update_policy(zone, "zone/sip", "too-late")
    fleet.advance(seconds=20)
    assert policy_versions(root, "zone") == {"sip": "honest"}
    batches = root.api.ListUnappliedBatches(controller_pb2.ListUnappliedBatchesRequest(domain="zone")).batches
    void = [batch for batch in batches if batch.state == controller_pb2.BATCH_STATE_VOID]
    assert {batch.reason for batch in void} == {"STREAM_REVOKED"}

    rebuild(fleet, zone)
    update_policy(zone, "zone/sip", "recovered")
    fleet.advance(seconds=3)
    assert policy_versions(root, "zone") == {"sip": "recovered"}
    assert get_incarnation(zone) > "1"
    assert is_valid_generation(get_incarnation(zone))
    assert audit_entries(root, "RevokeController")
    assert audit_entries(root, "controller.replaced")


def test_a_zone_returns_the_grant_that_its_region_and_the_root_have_lost(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    region.ctl("federation change-key")
    root_backup, region_backup = root.back_up(), region.back_up()
    region.change_key()
    create_policy(region, "region/lost")
    fleet.advance(seconds=3)

    region.stop()
    root.restore(root_backup)
    region.restore(region_backup)
    fleet.advance(seconds=4 * RECONNECT_TIME_S)

    for controller in (root, region, zone):
        assert policy_versions(controller, "region").keys() == {"lost"}
