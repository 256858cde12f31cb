"""A revocation voids only what the operator asked for, even at a restored controller, and reports what it voids."""

from datetime import UTC, datetime

import pytest

from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.node_config import delivered_config
from tests.fleet.replacement import rebuild, replacement_token
from tests.fleet.replication import assert_log_verifies, audit_entries, create_policy, only_peer, policy_versions
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas

REVOKE_ZONE = "federation revoke-controller zone-control --reason stolen"


def restore_region(fleet: Fleet) -> tuple[Controller, Controller, str]:
    """Restores a partitioned region to before two writes of its stopped zone. Also returns a time between them."""
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    backup = region.back_up()
    create_policy(zone, "zone/first", durable_at="global", request_id="request-1")
    fleet.advance(seconds=2)
    between = datetime.now(UTC).isoformat()
    fleet.advance(seconds=2)
    create_policy(zone, "zone/second", durable_at="global", request_id="request-2")
    zone.stop()
    fleet.partition(region)
    region.restore(backup)
    fleet.advance(seconds=3)
    return region, zone, between


def voided_requests(at: Controller) -> set[str]:
    """Returns the request IDs in a controller's own reports."""
    return {
        name.partition(", request ")[2]
        for entry in audit_entries(at, "events.voided")
        if entry.record.principal == f"controller:{at.id}"
        for name in entry.record.details.values()
    } - {""}


@pytest.mark.parametrize("transport", ["session", "bundles"])
def test_a_restored_region_keeps_the_writes_that_are_durable_at_the_root(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, transport: str
) -> None:
    share_logs_between_replicas(monkeypatch)
    root = fleet.root
    region, _, _ = restore_region(fleet)

    assert "locked out" in region.ctl(REVOKE_ZONE).out
    if transport == "session":
        with fail_over_to_standby(region):
            fleet.advance(seconds=3)
        fleet.heal(region)
        fleet.advance(seconds=RECONNECT_TIME_S)
    else:
        for source, target in ((region, root), (root, region), (region, root)):
            source.send_bundle(target)
            fleet.advance(seconds=3)

    for controller in (root, region):
        assert policy_versions(controller, "zone").keys() == {"first", "second"}
        assert len(audit_entries(controller, "revocation.completed")) == 1
        assert not controller.attention("EVENTS_DROPPED")
        assert not controller.attention("STREAM_QUARANTINED")
    assert "revoked by user:" in root.attention("CONTROLLER_REVOKED")[0].cause
    assert_log_verifies(root)


@pytest.mark.smoke("Security")
def test_a_zone_is_locked_out_before_its_streams_end(fleet: Fleet) -> None:
    region, zone, _ = restore_region(fleet)
    region.ctl(REVOKE_ZONE)
    fleet.partition(zone)
    zone.start()
    create_policy(zone, "zone/late")
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert not policy_versions(region, "zone")

    fleet.heal(region)
    fleet.advance(seconds=RECONNECT_TIME_S)

    for controller in (fleet.root, region):
        assert policy_versions(controller, "zone").keys() == {"first", "second"}
        assert not controller.attention("STATE_MISMATCH")
    assert "revoked" in only_peer(zone).last_error
    assert not region.attention("STREAM_QUARANTINED")


@pytest.mark.parametrize("cut_by", ["confirmation", "void-since"])
def test_the_root_reports_what_an_early_cut_voids(fleet: Fleet, cut_by: str) -> None:
    region, _, _ = restore_region(fleet)
    if cut_by == "confirmation":
        region.ctl(REVOKE_ZONE)
        assert "completes the revocation of zone-control" in region.confirm_membership().err
    else:
        assert "even if they are durable upstream" in region.ctl(REVOKE_ZONE, "--void-since=1s").err

    fleet.heal(region)
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert policy_versions(fleet.root, "zone") == policy_versions(region, "zone") == {}
    assert voided_requests(fleet.root) == {"request-1", "request-2"}
    item, *_ = fleet.root.attention("EVENTS_DROPPED")
    assert "request-1" in fleet.root.ctl(item.next_step.removeprefix("souverixctl ")).out


@pytest.mark.parametrize("transport", ["session", "bundles"])
def test_recovered_events_keep_their_first_arrival_time(fleet: Fleet, transport: str) -> None:
    region, _, between = restore_region(fleet)
    if transport == "session":
        fleet.heal(region)
        fleet.advance(seconds=RECONNECT_TIME_S)
    else:
        fleet.root.send_bundle(region, "--full")

    region.ctl(REVOKE_ZONE, "--void-since", between)
    fleet.heal(region)
    fleet.advance(seconds=RECONNECT_TIME_S)

    for controller in (fleet.root, region):
        assert policy_versions(controller, "zone").keys() == {"first"}
        assert voided_requests(controller) == {"request-2"}


def test_a_cutoff_older_than_the_retention_period_is_rejected(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")

    output = fleet.root.ctl(REVOKE_ZONE, "--void-since=31d", code=None)

    assert "30-day history retention of domain zone" in output.err
    create_policy(zone, "zone/sip", durable_at="global")


@pytest.mark.parametrize("is_paused_locally", [False, True])
def test_nodes_leave_voided_revisions_and_one_edit_reaches_them(fleet: Fleet, is_paused_locally: bool) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    region.ctl("create policy region/sip --config app:port=1 --soak-time 1s --yes")
    node = fleet.add_node("n1", zone)
    fleet.advance(seconds=10)
    theft = datetime.now(UTC).isoformat()
    for port in (2, 3, 4):
        region.ctl(f"set policy region/sip --config app:port={port} --yes")
    fleet.advance(seconds=15)
    assert delivered_config(node)["port"] == 4
    if is_paused_locally:
        zone.ctl("rollout pause region/sip --in zone --reason suspicious")

    region.stop()
    fleet.root.ctl("federation revoke-controller region-control --reason stolen --void-since", theft)
    fleet.advance(seconds=5)
    rebuild(fleet, region)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert is_paused_locally or delivered_config(node)["port"] == 1

    region.ctl("set policy region/sip --config app:port=5 --yes")
    fleet.advance(seconds=15)
    assert delivered_config(node)["port"] == 5
    assert "COMPLETED" in region.ctl("rollout status region/sip").out


@pytest.mark.parametrize("was_rebuilt", [False, True], ids=["known host", "forgotten host"])
def test_a_zone_is_replaced_in_recovery_mode(fleet: Fleet, was_rebuilt: bool) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    old = fleet.add_controller("zone", region)
    old_token, backup = replacement_token(old), region.back_up()
    if was_rebuilt:
        rebuild(fleet, old)
    create_policy(old, "zone/durable", durable_at="global")
    old.stop()
    fleet.partition(region)
    region.restore(backup)
    fleet.advance(seconds=3)
    new = Controller(fleet, "zone", region, host="new-host")

    assert "was restored" in new.install("join", old_token, code=1).err
    new.install("join", replacement_token(old))
    fleet.launch(new)
    create_policy(new, "zone/new", durable_at="region")
    fleet.heal(region)
    fleet.advance(seconds=RECONNECT_TIME_S)
    fleet.partition(old)
    old.start()
    create_policy(old, "zone/stolen")
    create_policy(root, "global/confidential")
    fleet.heal(old)
    fleet.advance(seconds=2 * RECONNECT_TIME_S)

    for controller in (root, region, new):
        assert policy_versions(controller, "zone").keys() == {"durable", "new"}
        assert not controller.attention("STATE_MISMATCH")
    assert audit_entries(root, "revocation.completed")
    assert not policy_versions(old, "global")


def test_a_replacement_outranks_a_lost_ca_record_despite_a_slow_clock(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    old = fleet.add_controller("zone", region)
    backup = region.back_up()
    fleet.advance(seconds=60)
    region.ctl("pki rotation start zone")
    fleet.advance(seconds=5)
    old.stop()
    fleet.partition(region)
    region.clock_skew_s = -50
    region.restore(backup)
    fleet.advance(seconds=3)
    new = Controller(fleet, "zone", region, host="new-host")
    new.install("join", replacement_token(old))
    fleet.launch(new)

    region.clock_skew_s = 0
    fleet.heal(region)
    fleet.advance(seconds=RECONNECT_TIME_S)

    for controller in (root, region, new):
        assert "ROTATION_PHASE_FINISHED" in controller.ctl("get rotation zone -o json").out
    create_policy(new, "zone/new", durable_at="global")


def test_a_report_says_where_to_find_the_writes_that_it_omits(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("federation.state.dropped_events.MAX_LISTED_BYTES", 1)
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    fleet.advance(seconds=5)
    theft = datetime.now(UTC).isoformat()
    for name in ("private-1", "private-2"):
        create_policy(region, f"region/{name}", durable_at="global", request_id=name)
    fleet.advance(seconds=3)

    root.ctl("federation revoke-controller region-control --reason stolen --void-since", theft)
    fleet.advance(seconds=5)
    rebuild(fleet, region)
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert voided_requests(root) == {"private-2"}
    assert "private" not in zone.ctl("get attention --domain zone -o json").out
    assert "private" not in zone.ctl("get audit --domain zone -o json").out
    for at in (root, zone):
        [message] = {
            entry.record.message
            for entry in audit_entries(at, "events.voided")
            if entry.record.resource == "domains/region" and entry.record.message.endswith(at.id)
        }
        command = message.split("`")[1]
        assert any(command in item.cause for item in at.attention("EVENTS_DROPPED"))
        rows = at.ctl(command.removeprefix("souverixctl ")).out.splitlines()
        assert any("private-1" in row and "VOID" in row for row in rows)


def test_a_revocation_in_recovery_mode_covers_a_host_that_the_backup_lacks(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    backup = region.back_up()
    rebuild(fleet, zone)
    create_policy(zone, "zone/durable", durable_at="global")
    fleet.partition(zone)
    fleet.partition(region)
    region.restore(backup)
    create_policy(zone, "zone/stolen")
    fleet.advance(seconds=3)

    region.ctl(REVOKE_ZONE)
    for controller in (region, zone):
        fleet.heal(controller)
        fleet.advance(seconds=2 * RECONNECT_TIME_S)

    assert policy_versions(root, "zone").keys() == policy_versions(region, "zone").keys() == {"durable"}


def test_the_root_shows_a_loss_once_although_every_ancestor_reports_it(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    fleet.advance(seconds=5)
    theft = datetime.now(UTC).isoformat()
    create_policy(zone, "zone/forged", durable_at="global", request_id="request-1")
    zone.stop()
    fleet.advance(seconds=3)

    region.ctl(REVOKE_ZONE, "--void-since", theft)
    fleet.advance(seconds=RECONNECT_TIME_S)

    for controller in (root, region):
        assert voided_requests(controller) == {"request-1"}
        [item] = controller.attention("EVENTS_DROPPED")
        assert "request-1" in item.cause
