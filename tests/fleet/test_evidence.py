"""LIVE and "current" need evidence from the node or controller that they describe, and carry its age."""

import re
import shutil
import time
from unittest import mock

import pytest

from controller.eventlog.archive.archived_log import LogStorage
from controller.eventlog.errors import LogUnavailable
from controller.eventlog.sqlite_log import SqliteLog
from controller.nodelink.connectivity_history import TRANSITIONS_BURST, TRANSITIONS_PER_S
from controller.replica.replica import Replica
from tests.fleet.console import console_page
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replacement import destroy, rebuild, replacement_token
from tests.fleet.runtime import Host
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas
from tests.support.fakes.memory_channel import current_machine


@pytest.fixture
def region(fleet: Fleet) -> Controller:
    return fleet.add_controller("region", level="regional")


@pytest.fixture
def zone(fleet: Fleet, region: Controller) -> Controller:
    return fleet.add_controller("zone", region)


@pytest.fixture
def node(fleet: Fleet, zone: Controller) -> Host:
    """The node `n1` in the zone, which the root shows as LIVE."""
    node = fleet.add_node("n1", zone)
    fleet.advance(seconds=15)
    assert is_live(fleet.root)
    return node


def is_live(controller: Controller) -> bool:
    return controller.node_ids("mode = LIVE") == ["n1"]


def can_read_current(controller: Controller, domain: str = "zone") -> bool:
    return controller.ctl(f"--current get policies --domain {domain}", code=None).code == 0


def test_a_node_is_not_live_at_a_controller_that_it_has_not_reached(fleet: Fleet, node: Host) -> None:
    fleet.add_controller("other").stop()
    fleet.root.ctl("set placement n1 --domain other")

    last_known = fleet.root.node("n1").connectivity.last_known
    assert last_known.evidence == "the node has not connected to other yet"
    assert last_known.last_seen_time.seconds == pytest.approx(time.time(), abs=20)


def test_a_node_stays_live_when_it_moves_within_its_controller(fleet: Fleet, zone: Controller, node: Host) -> None:
    zone.ctl("create domain rack --parent zone --kind cluster")
    zone.ctl("set placement n1 --domain rack")
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert is_live(fleet.root)


def test_a_dead_node_is_not_live_after_its_zone_is_rebuilt(fleet: Fleet, zone: Controller, node: Host) -> None:
    zone.stop()
    node.stop()
    rebuild(fleet, zone)
    assert not is_live(zone)
    assert not is_live(fleet.root)
    assert can_read_current(fleet.root)


def test_a_dead_node_is_not_live_after_a_long_controller_outage(fleet: Fleet, zone: Controller, node: Host) -> None:
    fleet.advance(seconds=100)
    zone.stop()
    node.stop()
    stop_s = time.time()
    fleet.advance(seconds=60)
    zone.start()
    fleet.advance(seconds=1)
    assert not is_live(zone)
    assert stop_s - 40 <= zone.node("n1").connectivity.link.last_seen_time.seconds <= stop_s


def test_a_restart_or_failover_records_no_transition(
    fleet: Fleet, zone: Controller, node: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = zone.node("n1").connectivity.link
    zone.restart()
    fleet.advance(seconds=30)
    share_logs_between_replicas(monkeypatch)
    with fail_over_to_standby(zone):
        fleet.advance(seconds=1)
    fleet.advance(seconds=30)
    assert zone.node("n1").connectivity.link == link


def test_a_revoked_controller_is_reported_and_not_current_until_it_is_rebuilt(
    fleet: Fleet, region: Controller, zone: Controller, node: Host
) -> None:
    region.ctl("federation revoke-controller zone-control --reason stolen")
    fleet.advance(seconds=5)
    for controller in (fleet.root, region):
        assert not is_live(controller)
        assert not can_read_current(controller)
    fleet.advance(seconds=30)
    assert "revoked" in fleet.root.ctl("--current get nodes --domain zone", code=None).err
    assert "revoked" in fleet.root.ctl("get controllers").out
    assert "controller revoked" in fleet.root.ctl("get domains").out
    [item] = fleet.root.attention("CONTROLLER_REVOKED")
    assert "stolen" in item.cause
    assert "--replace" in item.next_step
    assert not fleet.root.attention("CONTROLLER_DISCONNECTED")
    assert (
        "CONNECTIVITY_MODE_DISCONNECTED" in fleet.root.ctl("get domain zone -o json").json["domain"]["controllerMode"]
    )

    rebuild(fleet, zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert is_live(fleet.root)
    assert not fleet.root.attention("CONTROLLER_REVOKED")


def test_a_revoked_region_is_no_evidence_for_its_zones(
    fleet: Fleet, region: Controller, zone: Controller, node: Host
) -> None:
    # A stolen controller keeps its session open, and does not admit that its events are rejected.
    with mock.patch.object(Replica, "is_stalled", new=False):
        fleet.root.ctl("federation revoke-controller region-control --reason stolen")
        zone.stop()
        stop_s = time.time()
        fleet.advance(seconds=40)
        assert not is_live(fleet.root)
        assert fleet.root.node("n1").as_of_time.seconds <= stop_s
        assert "revoked" in fleet.root.ctl("--current get nodes --domain zone", code=None).err

    zone.start()
    rebuild(fleet, region)
    fleet.advance(seconds=2 * RECONNECT_TIME_S)
    assert is_live(fleet.root)


def test_an_open_link_is_no_evidence_while_reports_are_throttled(fleet: Fleet, region: Controller, node: Host) -> None:
    region.ctl("set domain region --child-limit 'zone events=1'")
    fleet.record_reports(node, count=3)
    node.stop()
    fleet.advance(seconds=30)
    assert not can_read_current(region)
    assert not can_read_current(fleet.root)

    region.ctl("set domain region --child-limit none")
    fleet.advance(seconds=30)
    assert can_read_current(fleet.root)


def test_an_open_link_is_no_evidence_while_the_zone_cannot_write(
    fleet: Fleet, region: Controller, zone: Controller, node: Host
) -> None:
    append = SqliteLog.append

    def fail_in_zone(*arguments: object) -> object:
        if current_machine.get() is zone:
            raise LogUnavailable("the disk is full")
        return append(*arguments)

    with mock.patch.object(SqliteLog, "append", fail_in_zone):
        node.stop()
        fleet.advance(seconds=35)
        assert not any(map(is_live, (fleet.root, region, zone)))

    node.start()
    fleet.advance(seconds=30)
    assert is_live(fleet.root)


def test_other_events_do_not_make_paused_reports_look_newer(
    fleet: Fleet, region: Controller, zone: Controller, node: Host
) -> None:
    other_node, pause_s = fleet.add_node("n2", zone), time.time()
    full_in_zone = property(lambda _: 0.99 if current_machine.get() is zone else 0.1)
    with mock.patch.object(LogStorage, "used_fraction", full_in_zone):
        fleet.advance(seconds=60)
        other_node.stop()
        fleet.advance(seconds=5)
        for controller in (zone, region, fleet.root):
            assert controller.node("n1").last_known_time.seconds == pytest.approx(pause_s, abs=10)


def test_the_heat_map_does_not_rule_out_drift_on_unknown_nodes(fleet: Fleet, zone: Controller, node: Host) -> None:
    fleet.add_node("n2", zone).stop()
    fleet.advance(seconds=5)
    page = console_page(fleet, "/domains/zone").text
    assert set(re.findall(r'"heat note">([^<]*)', page)) == {"none known"}
    assert "The drift of some nodes is unknown." in page


def test_a_standby_knows_that_a_full_log_pauses_reports(
    fleet: Fleet, zone: Controller, node: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    share_logs_between_replicas(monkeypatch)
    with fail_over_to_standby(zone) as standby, mock.patch.object(zone, "address", standby):
        fleet.advance(seconds=5)
        assert is_live(zone)
        with mock.patch.object(LogStorage, "used_fraction", 0.99):
            assert not is_live(zone)
            assert not can_read_current(zone)


@pytest.mark.parametrize("is_partitioned", [False, True])
def test_a_standby_does_not_trust_link_records_from_before_an_outage(
    fleet: Fleet,
    region: Controller,
    zone: Controller,
    node: Host,
    monkeypatch: pytest.MonkeyPatch,
    is_partitioned: bool,
) -> None:
    region.stop()
    if is_partitioned:
        fleet.partition(zone)
    fleet.advance(seconds=120)
    share_logs_between_replicas(monkeypatch)
    region.start()

    with fail_over_to_standby(region) as standby, mock.patch.object(region, "address", standby):
        claims = []
        for _ in range(10):
            fleet.advance(seconds=3)
            claims.append((is_live(region), can_read_current(region)))

    if is_partitioned:
        assert set(claims) == {(False, False)}
    else:
        assert claims[-1] == (True, True)


def test_data_is_as_old_as_the_bundle_that_carried_it(fleet: Fleet, region: Controller) -> None:
    island = fleet.add_air_gapped_controller("island", region)
    region.send_bundle(island)
    fleet.add_node("n1", island)
    files, export_s = island.export_bundle(region), time.time()
    fleet.advance(seconds=100)
    region.ctl("bundle import", *files)
    fleet.advance(seconds=3)

    for controller in (fleet.root, region):
        assert export_s - 5 <= controller.node("n1").as_of_time.seconds <= export_s
        past = controller.node("n1", as_of_time={"seconds": int(time.time()) - 1})
        assert export_s - 5 <= past.connectivity.unreachable_since_time.seconds <= export_s


def test_a_bundle_does_not_make_a_zone_that_never_connected_current(fleet: Fleet, region: Controller) -> None:
    zone = Controller(fleet, "zone", region)
    zone.admin = "zone-admin"
    zone.join_by_files(region.create_token("--child", "zone", "--level", "local"))
    fleet.partition(zone)
    fleet.launch(zone)
    fleet.advance(seconds=20)
    assert not can_read_current(fleet.root)

    region.send_bundle(zone)
    fleet.add_node("n1", zone)
    zone.send_bundle(region)
    fleet.advance(seconds=3)
    assert not is_live(fleet.root)


def test_a_domain_that_never_synced_is_unreachable_since_its_creation(
    fleet: Fleet, region: Controller, node: Host
) -> None:
    root = fleet.root
    fleet.add_air_gapped_controller("new", region)
    fleet.advance(seconds=70)
    root.ctl("set placement n1 --domain new")

    domain = root.ctl("get domain new -o json").json["domain"]
    assert domain["unreachableSinceTime"] == domain["createTime"]
    assert "asOfTime" not in domain
    assert "1970-" not in root.ctl("get graph --depth 4 -o json").out
    assert "was AUTONOMOUS 1m ago" in root.ctl("get nodes").out
    page = console_page(fleet, "/domains/new").text
    assert "Nothing received yet" in page
    assert "air-gapped, nothing received yet" in page


def test_the_domain_tree_shows_a_revoked_controller(fleet: Fleet, region: Controller, zone: Controller) -> None:
    region.ctl("federation revoke-controller zone-control --reason stolen")
    fleet.advance(seconds=5)
    assert "controller revoked" in fleet.root.ctl("federation status").out
    assert ">controller revoked<" in console_page(fleet, "/domains/region").text


def test_a_flapping_node_is_not_live_once_it_stops(fleet: Fleet) -> None:
    node = fleet.add_node("n1")
    for _ in range(TRANSITIONS_BURST):
        node.stop()
        fleet.advance(seconds=2)
        node.start()
        fleet.advance(seconds=2)
    fleet.advance(seconds=1 / TRANSITIONS_PER_S / 2)
    assert is_live(fleet.root)

    node.stop()
    fleet.advance(seconds=2)

    assert not is_live(fleet.root)


@pytest.mark.parametrize("grant_delay_s", [6, 62])
def test_a_dead_node_is_not_current_after_a_rebuilt_island_imports_an_old_bundle(
    fleet: Fleet, grant_delay_s: int
) -> None:
    """The old bundle returns a LIVE record, but not the grant of the key with which the island could correct it."""
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    node = fleet.add_node("n1", island)
    island.send_bundle(root)
    old_bundle, stop_s = root.export_bundle(island, "--full"), time.time()
    destroy(island)
    node.stop()
    shutil.rmtree(fleet.credentials_of(island.admin))
    island.join_by_files(replacement_token(island))
    island.start()
    fleet.advance(seconds=120)
    island.ctl("bundle import", *old_bundle)
    fleet.advance(seconds=grant_delay_s)

    root.send_bundle(island, "--full")
    fleet.advance(seconds=1)
    island.send_bundle(root)

    for controller in (island, root):
        assert 0 < controller.node("n1").last_known_time.seconds <= stop_s


def test_a_rebuilt_island_confirms_nothing_before_its_first_import(fleet: Fleet) -> None:
    """The island knows no nodes yet, but its bundle has the audit events of its administrator's requests."""
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    node = fleet.add_node("n1", island)
    island.send_bundle(root)
    stop_s = time.time()
    destroy(island)
    node.stop()
    fleet.advance(seconds=120)
    shutil.rmtree(fleet.credentials_of(island.admin))
    island.join_by_files(replacement_token(island))
    island.start()
    fleet.advance(seconds=120)

    island.send_bundle(root)
    fleet.advance(seconds=15)

    assert 0 < root.node("n1").last_known_time.seconds <= stop_s
    assert len(root.attention("CONTROLLER_REVOKED")) == 1


def test_an_island_whose_key_grant_was_lost_asks_to_be_joined_again(fleet: Fleet) -> None:
    """The parent is restored before any bundle has carried the grant, so no controller has a copy."""
    root, island = fleet.root, fleet.add_air_gapped_controller("island")

    def join_again() -> None:
        destroy(island)
        shutil.rmtree(fleet.credentials_of(island.admin))
        island.join_by_files(replacement_token(island))
        island.start()

    backup = root.back_up()
    join_again()
    root.restore(backup)
    fleet.advance(seconds=5)
    root.confirm_membership()
    root.send_bundle(island, "--full")
    fleet.advance(seconds=5)

    [item] = island.attention("SIGNING_KEY_INACTIVE")
    assert "create token global --child island --replace" in item.next_step
    assert "reports are not being recorded (affects island)" in island.ctl("get nodes").err

    join_again()
    root.send_bundle(island, "--full")
    fleet.advance(seconds=5)
    assert not island.attention("SIGNING_KEY_INACTIVE")
    island.send_bundle(root)


def test_agents_accept_a_controller_that_is_restored_twice_from_one_backup(fleet: Fleet) -> None:
    """Ground-truth seed 6232 restores an air-gapped zone twice, with a failover in between."""
    root = fleet.root
    node, backup = fleet.add_node("n1"), root.back_up()
    root.restore(backup)
    fleet.advance(seconds=30)
    root.restart()
    fleet.advance(seconds=30)

    root.restore(backup)
    fleet.advance(seconds=30)

    assert "stale fence" not in node.log
    assert is_live(root)


def test_a_node_stays_known_if_only_its_former_domain_remembers_its_move(fleet: Fleet) -> None:
    """Ground-truth seed 7004 moves a node, and then restores both the root and the destination."""
    root, source, destination = fleet.root, fleet.add_controller("a"), fleet.add_controller("b")
    fleet.add_node("n1", source)
    fleet.advance(seconds=5)
    root_backup, destination_backup = root.back_up(), destination.back_up()
    root.ctl("set placement n1 --domain b")
    fleet.advance(seconds=5)

    root.stop()
    destination.restore(destination_backup)
    root.restore(root_backup)
    fleet.advance(seconds=60)

    assert "n1" in root.ctl("get nodes").out
