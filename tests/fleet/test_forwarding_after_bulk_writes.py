"""A write that is forwarded upstream sees the earlier writes that the links are still batching."""

import pytest

from federation.sync.pacing import BURST
from souverix.v1.node_pb2 import CreateNodeRequest, MoveNodeRequest
from tests.fleet.fleet import Fleet


@pytest.mark.parametrize("master_of_record", ["region-control", "global-control"])
def test_a_new_node_can_be_moved_at_once(fleet: Fleet, master_of_record: str) -> None:
    region = fleet.add_controller("region")
    zone = fleet.add_controller("zone", region)
    fleet.use_local_admin(zone)
    zone.ctl("create domain site --parent zone")
    region.ctl("federation transfer-authority zone --to", master_of_record)
    fleet.advance(seconds=5)
    for number in range(2 * BURST + 1):
        node = zone.api.CreateNode(CreateNodeRequest(node_id=f"n{number}", domain="site")).node
    assert node.id not in region.node_ids()

    reply = zone.api.MoveNode(MoveNodeRequest(name=node.name, domain="zone"))

    assert (reply.receipt.controller, reply.node.domain) == (master_of_record, "zone")
