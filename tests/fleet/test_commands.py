"""Commands travel down the tree to real agents, subject to RBAC and partitions."""

import pytest

from souverix.v1.command_pb2 import DELIVERY_STATE_SUCCEEDED, ListDeliveriesRequest
from tests.fleet.fleet import Fleet


@pytest.mark.smoke("Commands")
def test_a_command_waits_for_a_partitioned_zone(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    fleet.add_node("edge-1", zone)
    fleet.add_node("edge-2", zone, relay=fleet.add_relay("relay-1", zone))

    fleet.partition(zone)
    issued = fleet.root.ctl("command", "ping", "edge-1", "edge-2", "-o", "json").json
    request = ListDeliveriesRequest(name=issued["command"]["name"])

    def succeeded() -> list[bool]:
        deliveries = fleet.root.api.ListDeliveries(request).deliveries
        return [delivery.state == DELIVERY_STATE_SUCCEEDED for delivery in deliveries]

    fleet.advance(seconds=10)
    assert succeeded() == [False, False]

    fleet.heal(zone)
    fleet.advance(seconds=30)
    assert succeeded() == [True, True]


def test_a_zone_operator_commands_only_the_nodes_of_that_zone(fleet: Fleet) -> None:
    fleet.add_node("edge-1", fleet.add_controller("zone"))
    fleet.add_node("core-1")
    bob = fleet.add_user("bob", "operator", "zone")

    assert "SUCCEEDED" in fleet.root.ctl("command", "ping", "edge-1", "--wait", user=bob).out
    assert fleet.root.ctl("command", "ping", "core-1", user=bob, code=None).code != 0
    assert "SUCCEEDED" in fleet.root.ctl("command", "ping", "core-1", "--wait").out


def test_an_air_gapped_zone_commands_its_own_nodes(fleet: Fleet) -> None:
    island, stick = fleet.add_air_gapped_controller("island"), fleet.directory / "stick"
    stick.mkdir()
    fleet.root.ctl("bundle", "export", "--to", island.id, "--out", stick)
    island.ctl("bundle", "import", *stick.iterdir())
    fleet.add_node("edge-1", island)

    assert "SUCCEEDED" in island.ctl("command", "ping", "edge-1", "--wait").out
    assert "edge-1" not in fleet.root.ctl("get", "nodes").out
