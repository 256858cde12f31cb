"""A parent is restored from a backup that was taken before one of its children joined."""

from __future__ import annotations

from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.replication import create_policy, only_peer

ADMIT = "confirm-membership --admit zone-control"


def forgotten_zone(fleet: Fleet) -> Controller:
    """Returns a zone with one policy, which has presented its grant to the restored root."""
    backup = fleet.root.back_up()
    zone = fleet.add_controller("zone")
    create_policy(zone, "zone/before", durable_at="global")
    fleet.root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)
    return zone


def test_both_sides_report_a_forgotten_zone_and_it_stays_locked_out(fleet: Fleet) -> None:
    root, zone = fleet.root, forgotten_zone(fleet)

    [at_root], [at_zone] = root.attention("CHILD_UNKNOWN"), zone.attention("UNKNOWN_TO_PARENT")
    assert ADMIT in at_root.next_step
    assert ADMIT in at_zone.cause
    assert ADMIT in only_peer(zone).last_error
    assert "zone" not in root.ctl("get domains").out
