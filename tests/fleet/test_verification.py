"""Tests that peers compare their states over links and bundles, report a mismatch, and recover from it."""

import asyncio
import time
from collections.abc import Callable

import pytest

from controller.eventlog.sqlite_log import SqliteLog
from federation.events.identifiers import Lane, StreamId
from federation.sync.link_scope import LinkScope
from federation.sync.verification import PeerVerification
from federation.writes.receive import ReceiveResult
from souverix.v1 import attention_pb2, controller_pb2, verification_pb2
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replacement import destroy, replacement_token
from tests.fleet.replication import (
    audit_entries,
    continuous_writes,
    create_nodes,
    create_policy,
    policy_versions,
    update_policy,
)
from tests.support.divergence import merge_bug, ranking_bug
from tests.unit.controller.telemetry.recorded import RecordingTelemetry

ROUND_S = 70

both_transports = pytest.mark.parametrize("transport", ["link", "bundles"])


def add_zone(fleet: Fleet, transport: str) -> tuple[Controller, Callable[[], None]]:
    """Adds a zone. Returns it, and a function that syncs it with the root until both have compared their states."""
    if transport == "link":
        return fleet.add_controller("zone"), lambda: fleet.advance(seconds=ROUND_S)
    root, zone = fleet.root, fleet.add_air_gapped_controller("zone")

    def exchange_bundles() -> None:
        for source, target in ((root, zone), (zone, root)) * 2:
            source.send_bundle(target)
            fleet.advance(seconds=3)

    root.send_bundle(zone)
    zone.admin = root.admin
    return zone, exchange_bundles


def verification(at: Controller, peer: Controller) -> verification_pb2.StateVerification:
    controllers = at.api.ListControllers(controller_pb2.ListControllersRequest()).controllers
    [listed] = [controller for controller in controllers if controller.id == peer.id]
    status: verification_pb2.StateVerification = listed.verification
    return status


def differences(at: Controller, peer: Controller) -> set[str]:
    diff = at.ctl("federation diff-state -o json", peer.id).json["diff"]
    assert not diff.get("incomplete")
    return {f"{entry['resource']} {entry['kind'].removeprefix('DIFFERENCE_KIND_')}" for entry in diff["differences"]}


def assert_both_verified(one: Controller, other: Controller, *, since_s: float) -> None:
    for at, peer in ((one, other), (other, one)):
        assert not at.attention("STATE_MISMATCH")
        assert verification(at, peer).verify_time.ToMilliseconds() >= int(since_s * 1000)


def assert_both_report(one: Controller, other: Controller, domain: str) -> None:
    for at, peer in ((one, other), (other, one)):
        assert verification(at, peer).mismatched_domains == [domain]
        [item] = at.attention("STATE_MISMATCH")
        assert item.severity == attention_pb2.ATTENTION_SEVERITY_CRITICAL
        assert item.next_step == f"souverixctl federation diff-state {peer.id}"


@both_transports
def test_a_merge_bug_is_reported_until_an_operator_replays_the_log(fleet: Fleet, transport: str) -> None:
    root, (zone, sync) = fleet.root, add_zone(fleet, transport)
    create_policy(root, "global/sip")
    with merge_bug(zone.id):
        update_policy(root, "global/sip", "v2")
        sync()

    # The wrong value is in the zone's checkpoint, so a restart does not help.
    zone.restart()
    fleet.advance(seconds=10)
    assert policy_versions(zone, "global") == {"sip": "v1"}
    assert_both_report(root, zone, "global")
    assert differences(root, zone) == differences(zone, root) == {"policies/sip VALUE"}
    assert "MISMATCH" in root.ctl("get controllers").out
    assert "policies/sip" in root.ctl("federation diff-state zone").out

    replay_s = time.time()
    assert "connect to it" in root.ctl("federation replay-log", zone.id, code=None).err
    zone.ctl("federation replay-log", zone.id)
    fleet.advance(seconds=5)
    sync()

    assert policy_versions(zone, "global") == {"sip": "v2"}
    assert_both_verified(root, zone, since_s=replay_s)
    assert len(audit_entries(root, "ReplayLog", "zone")) == 1


@both_transports
def test_a_ranking_bug_is_reported(fleet: Fleet, transport: str) -> None:
    root, (zone, sync) = fleet.root, add_zone(fleet, transport)
    create_policy(zone, "zone/sip")
    sync()
    with ranking_bug(zone.id):
        fleet.partition(zone)
        root.ctl("federation transfer-authority zone --force --reason drill --to", root.id)
        update_policy(root, "zone/sip", "root")
        update_policy(zone, "zone/sip", "zone")
        if transport == "link":
            fleet.heal(zone)
        sync()

        assert policy_versions(root, "zone") != policy_versions(zone, "zone")
        assert_both_report(root, zone, "zone")
        assert differences(zone, root) == {"policies/sip WINNER"}


@both_transports
def test_events_that_sync_never_sends_are_reported(
    fleet: Fleet, transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_sent = LinkScope.is_sent

    def omit_root_state(scope: LinkScope, stream: StreamId) -> bool:
        return is_sent(scope, stream) and (stream.domain, stream.lane) != ("global", Lane.STATE)

    monkeypatch.setattr(LinkScope, "is_sent", omit_root_state)
    root, (zone, sync) = fleet.root, add_zone(fleet, transport)
    create_nodes(root, "n", 1)
    sync()

    assert_both_report(root, zone, "global")
    assert "nodes/n-0 MISSING_AT_PEER" in differences(root, zone)
    assert "nodes/n-0 MISSING_HERE" in differences(zone, root)


def test_a_mismatch_is_reported_while_the_peer_is_unreachable(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    root, zone, telemetry = fleet.root, fleet.add_controller("zone"), RecordingTelemetry()
    create_policy(zone, "zone/sip")
    with merge_bug(root.id), continuous_writes(zone, interval_s=0.2):
        update_policy(zone, "zone/sip", "v2")
        fleet.advance(seconds=20)
        assert_both_report(root, zone, "zone")
        assert differences(root, zone) == {"policies/sip VALUE"}

    zone.stop()
    monkeypatch.setattr("controller.app.start_telemetry", lambda _: telemetry)
    root.restart()
    fleet.advance(seconds=20)

    assert list(telemetry.gauges["souverix.sync.mismatched_domains"]()) == [(1, zone.id)]
    assert "is not connected" in root.ctl("federation diff-state zone").out


def test_diff_state_says_who_can_list_the_differences(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone, user = fleet.add_controller("zone", region), fleet.add_user("bob", "viewer", "zone")
    create_policy(root, "global/sip")
    with merge_bug(zone.id):
        update_policy(root, "global/sip", "v2")
        fleet.advance(seconds=ROUND_S)

    output = zone.ctl("federation diff-state region", user=user)
    assert "ask a user with access" in output.out
    assert "no differing resources" not in output.err
    assert "its parent, region-control" in root.ctl("federation diff-state zone", code=None).err


def test_the_verification_time_advances_only_while_the_peer_is_connected(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.advance(seconds=2 * ROUND_S)
    assert_both_verified(root, zone, since_s=time.time() - ROUND_S)

    zone.stop()
    stop_s = time.time()
    fleet.advance(seconds=2 * ROUND_S)

    assert 0 < verification(root, zone).verify_time.seconds <= stop_s


@pytest.mark.parametrize(("is_periodic", "is_wide"), [(True, False), (True, True), (False, True)])
def test_periodic_sessions_and_wide_rounds_verify_the_state(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, is_periodic: bool, is_wide: bool
) -> None:
    if is_wide:
        monkeypatch.setattr("federation.sync.verification.DOMAINS_PER_FRAME", 1)
    root, zone = fleet.root, fleet.add_controller("zone")
    if is_periodic:
        root.ctl("set authority zone --sync periodic --sync-frequency 30s")
    fleet.advance(seconds=ROUND_S)
    start_s = time.time()
    create_policy(root, "global/sip")
    create_policy(zone, "zone/sip")

    fleet.advance(seconds=2 * ROUND_S)

    assert_both_verified(root, zone, since_s=start_s)


def test_an_air_gap_is_verified_although_both_sides_write_between_bundles(fleet: Fleet) -> None:
    root, (zone, _) = fleet.root, add_zone(fleet, "bundles")
    [old_bundle] = root.export_bundle(zone)
    start_s = time.time()
    for trip, (source, target) in enumerate(((root, zone), (zone, root)) * 2):
        for controller in (root, zone):
            create_policy(controller, f"{controller.name}/trip-{trip}")
        fleet.advance(seconds=ROUND_S)
        source.send_bundle(target)
    zone.ctl("bundle import", old_bundle)
    fleet.advance(seconds=3)

    assert_both_verified(root, zone, since_s=start_s)


def test_events_that_the_peer_rejects_are_reported(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    root, (zone, sync) = fleet.root, add_zone(fleet, "link")
    monkeypatch.setattr("controller.sync.driver.receive_on_link", lambda *_: ReceiveResult.QUARANTINED)
    create_policy(zone, "zone/sip")
    sync()

    assert_both_report(root, zone, "zone")


def test_batching_and_data_policies_raise_no_alarm(fleet: Fleet) -> None:
    region = fleet.add_controller(
        "region", level="regional", settings={"downstream": {"mode": "batch", "frequency_s": 200}}
    )
    root, zone = fleet.root, fleet.add_controller("zone", region)
    region.ctl("set domain region --restrict-data observations")
    fleet.add_node("n1", zone)
    create_nodes(root, "n", 1)
    start_s = time.time()

    for _ in range(4):
        fleet.advance(seconds=ROUND_S)
        assert not region.attention("STATE_MISMATCH")

    assert_both_verified(root, region, since_s=start_s)
    assert_both_verified(region, zone, since_s=start_s)


def test_the_verification_time_is_unknown_after_the_clock_is_set_back(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.advance(seconds=2 * ROUND_S)
    zone.stop()
    assert verification(root, zone).HasField("verify_time")

    root.clock_skew_s = -ROUND_S

    assert not verification(root, zone).HasField("verify_time")


def test_a_former_leader_shows_no_verdict_until_it_leads_again(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    lease_lost, may_lead, campaign = asyncio.Event(), asyncio.Event(), SqliteLog.campaign

    async def campaign_later(log: SqliteLog, name: str, ttl_s: float) -> object:
        lease_lost.clear()
        await may_lead.wait()
        return await campaign(log, name, ttl_s)

    telemetry = RecordingTelemetry()
    monkeypatch.setattr("controller.app.start_telemetry", lambda _: telemetry)
    monkeypatch.setattr("controller.eventlog.sqlite_log.SqliteLeadershipLease.lost", lambda _: lease_lost.wait())
    root, (zone, sync) = fleet.root, add_zone(fleet, "bundles")
    create_policy(root, "global/sip")
    with merge_bug(zone.id):
        update_policy(root, "global/sip", "v2")
        sync()
    read_gauge = telemetry.gauges["souverix.sync.mismatched_domains"]
    assert list(read_gauge()) == [(1, root.id)]
    monkeypatch.setattr(SqliteLog, "campaign", campaign_later)

    lease_lost.set()
    fleet.advance(seconds=20)
    assert not list(read_gauge())

    may_lead.set()
    fleet.advance(seconds=5)
    assert_both_report(root, zone, "global")
    assert differences(zone, root) == {"policies/sip VALUE"}


def test_a_new_bundle_discards_the_differences_of_the_previous_one(fleet: Fleet) -> None:
    root, (zone, sync) = fleet.root, add_zone(fleet, "bundles")
    create_policy(zone, "zone/sip")
    create_policy(root, "global/sip")
    with merge_bug(root.id):
        update_policy(zone, "zone/sip", "v2")
        sync()
    root.ctl("federation replay-log", root.id)
    fleet.advance(seconds=5)
    zone.send_bundle(root)
    with merge_bug(zone.id):
        update_policy(root, "global/sip", "v2")
        root.send_bundle(zone)

    assert verification(zone, root).mismatched_domains == ["global"]
    assert "has not listed its resources" in zone.ctl("federation diff-state", root.id).out


@pytest.mark.parametrize("action", ["revoked", "replaced"])
def test_a_mismatch_ends_with_the_childs_key(fleet: Fleet, action: str) -> None:
    root, (zone, sync) = fleet.root, add_zone(fleet, "link")
    create_policy(root, "global/sip")
    with merge_bug(zone.id):
        update_policy(root, "global/sip", "v2")
        sync()
    assert root.attention("STATE_MISMATCH")

    if action == "revoked":
        root.ctl("federation revoke-controller --reason lying", zone.id)
        assert "is revoked" in root.ctl("federation diff-state zone").out
    else:
        destroy(zone)
        zone.install("join", replacement_token(zone))

    for _ in range(2):
        sync()
        assert not root.attention("STATE_MISMATCH")
        assert not verification(root, zone).HasField("verify_time")
        root.restart()


def test_a_data_policy_that_starts_during_an_export_raises_no_alarm(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, (zone, sync) = fleet.root, add_zone(fleet, "bundles")
    sync()
    fleet.add_node("n1", zone)
    fleet.advance(seconds=5)
    root.send_bundle(zone)
    build_report = PeerVerification.build_bundle_report

    with monkeypatch.context() as patch:

        def restrict_observations(peer: PeerVerification, scope: LinkScope, now_ms: int) -> object:
            patch.setattr("federation.sync.link_scope.restricting_domain", lambda *_: "zone")
            return build_report(peer, scope, now_ms)

        patch.setattr(PeerVerification, "build_bundle_report", restrict_observations)
        zone.send_bundle(root)

    assert not verification(root, zone).mismatch


@pytest.mark.parametrize("remedy", ["replay", "revocation"])
def test_the_root_reports_a_mismatch_between_a_region_and_its_zone(fleet: Fleet, remedy: str) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    create_policy(root, "global/sip")
    with merge_bug(zone.id):
        update_policy(root, "global/sip", "v2")
        fleet.advance(seconds=ROUND_S)
    region.restart()
    fleet.advance(seconds=30)

    assert_both_report(region, zone, "global")
    [item] = root.attention("STATE_MISMATCH")
    assert item.name == region.attention("STATE_MISMATCH")[0].name
    assert f"{region.id} and {zone.id} disagree" in item.cause

    if remedy == "replay":
        zone.ctl("federation replay-log", zone.id)
    else:
        region.ctl("federation revoke-controller --reason lying", zone.id)
    fleet.advance(seconds=ROUND_S)
    assert not root.attention("STATE_MISMATCH")
