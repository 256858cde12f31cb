"""A fix, a deletion or a retirement closes an attention item. A partition or a failover does not."""

import pytest

from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.pager import ALERT_TIME_S, Pager
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas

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
