"""A fix, a deletion or a retirement closes an attention item. A partition or a failover does not."""

from pathlib import Path

import pytest

from controller.eventlog.disk import DiskSpace, get_disk_space
from souverix.v1 import node_pb2
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.pager import ALERT_TIME_S, Pager
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas, share_replica_registry

CLOCK_SKEW = "CONTROLLER_CLOCK_SKEW", "controllers/zone-control"


@pytest.fixture
def pager(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Pager:
    share_logs_between_replicas(monkeypatch)
    return Pager(fleet.root, monkeypatch)


@pytest.fixture
def skewed_zone(fleet: Fleet, pager: Pager) -> Controller:
    """A zone whose clock is wrong, and which was partitioned after the root had raised the alert."""
    zone = fleet.add_controller("zone")
    zone.clock_skew_s = 40
    fleet.advance(seconds=ALERT_TIME_S)
    assert CLOCK_SKEW in pager.open
    fleet.partition(zone)
    fleet.advance(seconds=ALERT_TIME_S)
    return zone


def test_a_problem_that_is_out_of_sight_stays_open_until_it_is_seen_to_be_fixed(
    fleet: Fleet, pager: Pager, skewed_zone: Controller
) -> None:
    assert fleet.root.attention("CONTROLLER_CLOCK_SKEW")
    with fail_over_to_standby(fleet.root):
        fleet.advance(seconds=1)
    skewed_zone.clock_skew_s = 0
    fleet.advance(seconds=ALERT_TIME_S)
    assert not pager.ended

    fleet.heal(skewed_zone)
    fleet.advance(seconds=RECONNECT_TIME_S + ALERT_TIME_S)

    assert not pager.open


@pytest.mark.usefixtures("skewed_zone")
def test_a_retirement_closes_the_items_of_a_disconnected_site(fleet: Fleet, pager: Pager) -> None:
    assert CLOCK_SKEW in pager.open

    fleet.root.ctl("federation retire zone --reason closed --force --yes")
    fleet.advance(seconds=ALERT_TIME_S)

    assert not fleet.root.attention("CONTROLLER_CLOCK_SKEW")
    assert not pager.open


def test_an_overdue_air_gap_stays_open_when_a_nearer_link_fails(fleet: Fleet, pager: Pager) -> None:
    region = fleet.add_controller("region", level="regional")
    island = fleet.add_air_gapped_controller("island", region)
    region.ctl("set authority island --sync manual --sync-frequency 1m")
    region.send_bundle(island)
    island.send_bundle(region)
    fleet.advance(seconds=120 + ALERT_TIME_S)
    assert ("CONTROLLER_DISCONNECTED", "controllers/island-control") in pager.open

    fleet.partition(region)
    fleet.advance(seconds=2 * ALERT_TIME_S)

    assert not pager.ended
    assert len(fleet.root.attention("CONTROLLER_DISCONNECTED")) == 2


def test_a_failover_does_not_close_the_item_of_a_caller_that_has_backed_off(fleet: Fleet, pager: Pager) -> None:
    node = fleet.add_node("n1")
    fleet.root.ctl("pki revoke node:n1 --domain global --reason stolen")
    node.restart()
    fleet.advance(seconds=ALERT_TIME_S)
    assert (alert := ("REVOKED_CALLER", "nodes/n1")) in pager.open

    node.stop()
    with fail_over_to_standby(fleet.root):
        fleet.advance(seconds=1)
    fleet.advance(seconds=ALERT_TIME_S)
    assert alert in pager.open

    fleet.clock.block(seconds=900)
    fleet.advance(seconds=ALERT_TIME_S)
    assert alert in pager.ended


def test_a_full_disk_stays_open_after_a_failover_until_its_replica_is_deleted(
    fleet: Fleet, pager: Pager, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, alert = fleet.root, ("DISK_FULL", "controllers/global-control")

    def measure(directory: Path) -> DiskSpace:
        free_bytes = 2**29 if directory == root.data_dir else 2**39
        return get_disk_space(directory)._replace(free_bytes=free_bytes, total_bytes=2**40)

    monkeypatch.setattr("controller.features.attention.probes.storage.get_disk_space", measure)
    share_replica_registry(monkeypatch)
    root.restart()
    fleet.advance(seconds=ALERT_TIME_S)
    assert alert in pager.open

    with fail_over_to_standby(root):
        fleet.advance(seconds=1)
    fleet.advance(seconds=ALERT_TIME_S)
    assert not pager.ended
    [item] = root.attention("DISK_FULL")
    assert item.cause.endswith("(reported by replica r1)")

    root.ctl("delete replica r1")
    fleet.advance(seconds=ALERT_TIME_S)
    assert alert in pager.ended


def test_a_periodic_sync_shows_that_a_clock_was_fixed(fleet: Fleet, pager: Pager, skewed_zone: Controller) -> None:
    fleet.root.ctl("set authority zone --sync periodic --sync-frequency 2m")
    fleet.heal(skewed_zone)
    fleet.advance(seconds=RECONNECT_TIME_S + 120)
    assert CLOCK_SKEW not in pager.ended

    skewed_zone.clock_skew_s = 0
    fleet.advance(seconds=120 + ALERT_TIME_S)

    assert CLOCK_SKEW in pager.ended


@pytest.mark.parametrize("is_retired", [False, True], ids=["moved", "retired"])
def test_an_offline_node_is_awaited_while_this_controller_serves_it(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, is_retired: bool
) -> None:
    def list_resources() -> list[str]:
        return [item.resource for item in fleet.root.attention("CERTIFICATE_EXPIRING")]

    fleet.root.ctl("create domain zone --parent global")
    node = fleet.add_node("n1")
    fleet.root.api.MoveNode(node_pb2.MoveNodeRequest(name="nodes/n1", domain="zone"))
    with monkeypatch.context() as patch:
        patch.setattr("controller.features.attention.probes.credentials.RENEWAL_OVERDUE_FRACTION", 1)
        fleet.advance(seconds=ALERT_TIME_S)
        assert "nodes/n1" in list_resources()
        node.stop()
    fleet.advance(seconds=ALERT_TIME_S)
    assert "nodes/n1" in list_resources()

    if is_retired:
        fleet.root.ctl("federation retire zone --reason closed --force --yes")
    else:
        fleet.add_controller("other")
        fleet.root.api.MoveNode(node_pb2.MoveNodeRequest(name="nodes/n1", domain="other"))
    fleet.advance(seconds=ALERT_TIME_S)

    assert "nodes/n1" not in list_resources()
