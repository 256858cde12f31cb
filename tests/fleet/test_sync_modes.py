"""The sync mode decides when a zone connects to its parent."""

import asyncio
import time
from datetime import timedelta
from itertools import pairwise
from typing import Any
from unittest.mock import patch

import pytest

from controller.eventlog.sqlite_log import SqliteLeadershipLease, SqliteLog
from controller.sync.links import Links
from souverix.dial.contacts import CUT_OFF
from souverix.v1 import controller_pb2, job_pb2
from souverix.v1.connectivity_pb2 import SyncBacklog
from souverix.v1.controller_pb2 import PEER_STATE_DISCONNECTED, PEER_STATE_LIVE, PEER_STATE_SCHEDULED
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replication import count_unacknowledged, create_policy, only_peer, policy_versions
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas
from tests.support.fakes.memory_socket import MemorySocket


def add_zone(fleet: Fleet, *sync_options: str) -> Controller:
    """Adds a zone that learns its sync strategy during its first session."""
    zone = Controller(fleet, "zone", fleet.root)
    zone.install("join", fleet.root.create_token("--child", "zone"))
    fleet.root.ctl("set authority zone", *sync_options)
    fleet.launch(zone)
    return zone


def sync_now(zone: Controller) -> Any:
    """Starts a sync, and returns the stream of progress reports."""
    return zone.api.SyncNow(controller_pb2.SyncNowRequest(timeout=timedelta(seconds=20)))


def test_periodic_sessions_sync_both_directions_and_close(fleet: Fleet) -> None:
    root, zone = fleet.root, add_zone(fleet, "--sync=periodic", "--sync-frequency=1m")
    fleet.advance(seconds=10)

    for name in ("first", "second"):
        create_policy(zone, f"zone/{name}")
        create_policy(root, f"global/{name}")
        fleet.advance(seconds=30)
        assert name not in policy_versions(root, "zone") | policy_versions(zone, "global")
        fleet.advance(seconds=30)
        assert name in policy_versions(root, "zone")
        assert name in policy_versions(zone, "global")
        for peer in (only_peer(root), only_peer(zone)):
            assert peer.state == PEER_STATE_SCHEDULED
            assert peer.HasField("next_sync_time")
            assert not peer.last_error


@pytest.mark.smoke("Federation")
def test_a_periodic_zone_reports_its_backlog_and_syncs_on_request(fleet: Fleet) -> None:
    zone = add_zone(fleet, "--sync=periodic")
    assert only_peer(zone).state == PEER_STATE_SCHEDULED

    create_policy(zone, "zone/sip")
    fleet.advance(seconds=10)
    assert only_peer(zone).lag.backlog.policy_updates > 0
    assert policy_versions(fleet.root, "zone") == {}

    assert list(sync_now(zone))[-1].in_sync
    assert policy_versions(fleet.root, "zone") == {"sip": "v1"}
    fleet.advance(seconds=5)
    assert only_peer(zone).state == PEER_STATE_SCHEDULED
    assert only_peer(zone).lag.backlog.policy_updates == 0
    assert count_unacknowledged(zone) == 1  # The record of this sync.


def test_an_opportunistic_zone_syncs_whenever_it_has_a_link(fleet: Fleet) -> None:
    zone = add_zone(fleet, "--sync=opportunistic", "--sync-frequency=1h")

    fleet.partition(zone)
    create_policy(zone, "zone/offline")
    fleet.advance(seconds=5)
    assert only_peer(zone).HasField("next_attempt_time")
    assert policy_versions(fleet.root, "zone") == {}

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert policy_versions(fleet.root, "zone") == {"offline": "v1"}
    create_policy(fleet.root, "global/later")
    fleet.advance(seconds=3)
    assert policy_versions(zone, "global") == {"later": "v1"}
    assert only_peer(zone).state == PEER_STATE_LIVE


@pytest.mark.parametrize(("is_up", "options"), [(True, ""), (False, ""), (False, "--at-most-once")])
def test_only_the_nodes_of_an_opportunistic_zone_get_its_long_lifetime(fleet: Fleet, is_up: bool, options: str) -> None:
    root, zone = fleet.root, add_zone(fleet, "--sync=opportunistic", "--sync-frequency=6h")
    fleet.add_node("far", zone)
    fleet.add_node("near").stop()
    fleet.advance(seconds=10)
    fleet.partition(zone)
    if not is_up:
        fleet.advance(seconds=60)
    command_id = root.ctl(f"command ping far near {options} -o json").json["command"]["id"]

    fleet.clock.block(seconds=11 * 3600)
    fleet.heal(zone)
    fleet.advance(seconds=3 * RECONNECT_TIME_S)

    assert root.ctl("get command", command_id, "-o", "json").json["command"]["deliveries"] == {
        "succeeded": 1,
        "expired": 1,
    }


def test_the_default_deadline_of_a_job_allows_for_an_opportunistic_link(fleet: Fleet) -> None:
    add_zone(fleet, "--sync=opportunistic", "--sync-frequency=3d")
    spec: dict[str, object] = {"action": {"ping": {}}}

    job = fleet.root.api.CreateJob(job_pb2.CreateJobRequest(domain="global", job_id="ping", spec=spec)).job

    assert job.spec.ttl.ToTimedelta() == timedelta(days=7 + 2 * 3)


@pytest.mark.parametrize("gap_s", [11, 37, 61.5, 200])
def test_an_opportunistic_zone_reconnects_within_two_seconds_of_a_silent_gap(fleet: Fleet, gap_s: float) -> None:
    """The session is still open after the shortest gap. After the longer ones, attempts have timed out as well."""
    zone = add_zone(fleet, "--sync=opportunistic")
    fleet.advance(seconds=RECONNECT_TIME_S)
    for number in range(3):
        with zone.gap():
            create_policy(fleet.root, f"global/p{number}")
            fleet.advance(seconds=gap_s)
        assert len(policy_versions(zone, "global")) == number
        fleet.advance(seconds=2.1)
        assert len(policy_versions(zone, "global")) == number + 1


def test_an_opportunistic_zone_reports_a_gap_and_backs_off_from_a_parent_that_refuses(fleet: Fleet) -> None:
    zone = add_zone(fleet, "--sync=opportunistic")
    fleet.advance(seconds=RECONNECT_TIME_S)
    with zone.gap():
        fleet.advance(seconds=30)
        assert only_peer(zone).last_error == CUT_OFF
        fleet.root.stop()
    fleet.advance(seconds=60)

    attempt_times_ms = set()
    for _ in range(60):
        fleet.advance(seconds=1)
        attempt_times_ms.add(only_peer(zone).next_attempt_time.ToMilliseconds())
    delays_ms = [later - earlier for earlier, later in pairwise(sorted(attempt_times_ms))]
    assert "Connection refused" in only_peer(zone).last_error
    assert len(set(delays_ms)) >= 3
    assert all(7_500 <= delay_ms <= 15_000 for delay_ms in delays_ms)


def test_a_zone_that_becomes_manual_in_a_gap_does_not_use_the_next_contact(fleet: Fleet) -> None:
    zone = add_zone(fleet, "--sync=opportunistic")
    fleet.advance(seconds=RECONNECT_TIME_S)
    with zone.gap():
        fleet.advance(seconds=30)
        fleet.root.ctl("set authority zone --sync=manual")
        fleet.root.send_bundle(zone)
        fleet.advance(seconds=5)

    create_policy(zone, "zone/private")
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert policy_versions(fleet.root, "zone") == {}
    assert only_peer(zone).state == PEER_STATE_DISCONNECTED


def add_zone_that_renews_often(fleet: Fleet) -> Controller:
    """Adds an opportunistic zone whose certificate lasts a minute."""
    return fleet.add_controller(
        "zone", settings={"ca": {"controller_lifetime_h": 1 / 60}, "sync": {"mode": "opportunistic"}}
    )


def test_renewals_in_a_gap_do_not_double_the_probes(fleet: Fleet) -> None:
    zone = add_zone_that_renews_often(fleet)
    with zone.gap():
        fleet.advance(seconds=30)
        with patch.object(MemorySocket, "connect", wraps=MemorySocket.connect) as connect:
            fleet.advance(seconds=120)
    assert 60 <= connect.call_count <= 65


def test_a_former_leader_abandons_the_switch_to_a_renewed_certificate(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease_lost = asyncio.Event()
    monkeypatch.setattr(SqliteLeadershipLease, "lost", lambda _: lease_lost.wait())  # The root is already waiting.
    add_zone_that_renews_often(fleet)

    async def lose_leadership(*_: object) -> None:
        lease_lost.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(Links, "wait_until_drained", lose_leadership)
    monkeypatch.setattr(SqliteLog, "campaign", lambda *_: asyncio.Event().wait())
    fleet.advance(seconds=60)

    assert lease_lost.is_set()
    assert only_peer(fleet.root).state != PEER_STATE_LIVE


@pytest.mark.parametrize("gap_s", [11, 61.5, 200])
def test_an_opportunistic_agent_reconnects_within_two_seconds_of_a_silent_gap(fleet: Fleet, gap_s: float) -> None:
    node = fleet.add_node("tram", settings={"opportunistic": True})
    for _ in range(3):
        with node.gap():
            fleet.advance(seconds=gap_s)
        link_count = node.log.count("linked")
        fleet.advance(seconds=2.1)
        assert node.log.count("linked") == link_count + 1


def test_opportunistic_links_survive_renewals_and_a_failover(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    share_logs_between_replicas(monkeypatch)
    lifetimes = {"machine_lifetime_h": 1 / 60, "controller_lifetime_h": 1 / 60}
    region = fleet.add_controller("region", settings={"ca": lifetimes})
    zone = fleet.add_controller("zone", region, settings={"ca": lifetimes, "sync": {"mode": "opportunistic"}})
    node = fleet.add_node("tram", region, settings={"opportunistic": True})

    fleet.advance(seconds=100)
    assert zone.log.count("switched the parent link to the renewed certificate") >= 2
    assert "not connected to the parent" not in zone.log
    assert node.log.count("linked") >= 3

    with fail_over_to_standby(region):
        fleet.advance(seconds=1)
    create_policy(fleet.root, "global/later")
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert policy_versions(zone, "global") == {"later": "v1"}
    assert region.node_ids("mode = LIVE") == ["tram"]


def test_a_manual_zone_syncs_only_on_request(fleet: Fleet) -> None:
    zone = add_zone(fleet, "--sync=manual")
    create_policy(zone, "zone/sip")
    fleet.clock.block(seconds=3600)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert policy_versions(fleet.root, "zone") == {}

    first, *_, last = sync_now(zone)
    assert first.parent.lag.backlog.policy_updates > 0
    # At most the record of this sync remains.
    assert last.parent.lag.backlog in (SyncBacklog(), SyncBacklog(messages=1))
    assert last.in_sync
    assert policy_versions(fleet.root, "zone") == {"sip": "v1"}
    fleet.advance(seconds=5)
    assert only_peer(zone).state == PEER_STATE_DISCONNECTED


def test_a_change_to_manual_mode_is_not_reported_as_a_link_error(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")

    fleet.root.ctl("set authority zone --sync=manual")
    fleet.advance(seconds=10)

    for peer in (only_peer(fleet.root), only_peer(zone)):
        assert (peer.state, peer.last_error) == (PEER_STATE_DISCONNECTED, "")


@pytest.mark.parametrize("first_sync", ["import", "sync-now"])
@pytest.mark.parametrize(("level", "state"), [("autonomous", PEER_STATE_DISCONNECTED), ("local", PEER_STATE_LIVE)])
def test_a_zone_that_joined_by_files_waits_for_its_first_sync_and_then_follows_its_mode(
    fleet: Fleet, first_sync: str, level: str, state: int
) -> None:
    root, zone = fleet.root, Controller(fleet, "zone", fleet.root)
    create_policy(root, "global/unreviewed")
    zone.admin = "ida"
    zone.join_by_files(root.create_token("--child", "zone", "--level", level))
    assert "[sync]" not in zone.settings_file.read_text()
    fleet.launch(zone)
    zone.stop()
    zone.start()
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert not only_peer(root).HasField("last_seen_time")
    assert "unreviewed" not in zone.ctl("get policies --domain global", code=None).out

    if first_sync == "import":
        assert "ALREADY_APPLIED" not in root.send_bundle(zone).out
    else:
        assert list(sync_now(zone))[-1].in_sync
    fleet.advance(seconds=5)
    assert policy_versions(zone, "global") == {"unreviewed": "v1"}
    assert (only_peer(zone).state, only_peer(zone).last_error) == (state, "")

    zone.stop()
    zone.start()
    create_policy(root, "global/later")
    fleet.advance(seconds=5)
    assert ("later" in policy_versions(zone, "global")) == (state == PEER_STATE_LIVE)


def test_a_failed_first_sync_is_not_retried_after_its_timeout(fleet: Fleet) -> None:
    zone = fleet.add_air_gapped_controller("zone")
    assert not list(sync_now(zone))[-1].in_sync

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert not only_peer(fleet.root).HasField("last_seen_time")


def test_a_requested_sync_retries_until_its_timeout(fleet: Fleet) -> None:
    zone = add_zone(fleet, "--sync=manual")
    fleet.partition(zone)
    create_policy(zone, "zone/sip")
    assert not list(sync_now(zone))[-1].in_sync

    progress = sync_now(zone)
    fleet.advance(seconds=5)
    assert not next(progress).in_sync
    fleet.heal(zone)
    assert list(progress)[-1].in_sync
    assert policy_versions(fleet.root, "zone") == {"sip": "v1"}


def test_a_continuous_zone_reconnects_with_exponential_backoff(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.root.stop()
    fleet.advance(seconds=0.01)

    delays_s = []
    for _ in range(5):
        delays_s.append(only_peer(zone).next_attempt_time.ToMilliseconds() / 1000 - time.time())
        fleet.advance(seconds=delays_s[-1] + 0.01)
    assert delays_s[-1] > 4 * delays_s[0] > 0

    fleet.root.start()
    create_policy(zone, "zone/sip")
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert policy_versions(fleet.root, "zone") == {"sip": "v1"}


def test_a_zone_tries_the_next_parent_address_when_the_first_is_dead(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone", settings={"parent.addresses": ["127.0.0.1:1", fleet.root.address]})

    create_policy(zone, "zone/sip", durable_at="global")

    assert policy_versions(fleet.root, "zone") == {"sip": "v1"}
    assert only_peer(zone).address == fleet.root.address


def test_sync_setting_mismatch_raises_an_attention_item(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone", settings={"sync.mode": "continuous"})
    assert "CONFIG_MISMATCH" not in zone.ctl("get attention -o json").out

    fleet.root.ctl("set authority zone --sync=manual")
    fleet.advance(seconds=30)

    assert "CONFIG_MISMATCH" in zone.ctl("get attention -o json").out
