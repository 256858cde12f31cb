"""Controllers converge although a restore or revocation has removed a record that other events depend on."""

from __future__ import annotations

from souverix.v1.node_pb2 import MoveNodeRequest
from tests.fleet.fleet import Fleet
from tests.fleet.replacement import rebuild
from tests.fleet.replication import create_nodes, create_policy, policies

SETTLE_S = 70


def test_a_voided_transfer_does_not_hide_the_writes_of_an_honest_zone(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    fleet.advance(seconds=30)
    for master in (region, zone):
        region.ctl("federation transfer-authority zone --reason drill --wait --to", master.id)
    fleet.advance(seconds=3)
    create_policy(zone, "zone/before", durable_at="global")

    root.ctl("federation revoke-controller region-control --reason drill --void-since 20s")
    rebuild(fleet, region)
    fleet.advance(seconds=SETTLE_S)
    create_policy(zone, "zone/after", durable_at="global")

    assert [sorted(policies(each, "zone")) for each in (root, region, zone)] == [
        ["after", "before"]
    ] * 3


def test_bundles_return_root_events_that_only_a_grandchild_has(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_air_gapped_controller("zone", region)
    region.send_bundle(zone)
    zone.admin = root.admin
    backups = root.back_up(), region.back_up()
    create_policy(root, "global/sip")
    fleet.advance(seconds=3)
    region.send_bundle(zone)

    region.stop()
    root.restore(backups[0])
    region.restore(backups[1])
    fleet.advance(seconds=10)
    root.confirm_membership()
    for source, target in ((zone, region), (region, zone)) * 3:
        source.send_bundle(target, "--full", code=None)
        fleet.advance(seconds=10)

    assert [policies(each, "global") for each in (root, zone)] == [{"sip": "v1"}] * 2


def test_a_node_survives_a_restore_that_recovers_half_of_its_move(fleet: Fleet) -> None:
    root, source, target = fleet.root, fleet.add_controller("a"), fleet.add_controller("b")
    create_nodes(source, "n", 1)
    fleet.advance(seconds=3)
    backup = root.back_up()
    fleet.partition(target)
    fleet.advance(seconds=20)
    root.api.MoveNode(MoveNodeRequest(name="nodes/n-0", domain="b", reason="relocated"))
    fleet.advance(seconds=3)

    root.restore(backup)
    fleet.heal(target)
    fleet.advance(seconds=SETTLE_S)
    root.confirm_membership()
    fleet.advance(seconds=10)

    assert root.node_ids() == ["n-0"]
    assert target.node_ids() == ["n-0"]
