"""Tests how a node's connection schedule affects a new command."""

from unittest.mock import patch

from controller.fleet.state_view import timestamp
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import LINK_STATE
from federation.events.identifiers import Key
from souverix.v1 import command_pb2, connectivity_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller

INTERVAL_S = 6 * 3600


async def test_command_waits_for_a_schedule_that_the_node_index_has_not_read_yet(root: Controller) -> None:
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n1"))
    await root.replica.nodes.catch_up()
    return_ms = wall_clock_ms() + INTERVAL_S * 1000
    link = connectivity_pb2.LinkState(
        mode=connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED,
        last_seen_time=timestamp(wall_clock_ms() - 1000),
        return_time=timestamp(return_ms),
        sync_interval={"seconds": INTERVAL_S},
    )

    with patch.object(root.replica.nodes, "refresh_slice", return_value=False):
        await root.write(Key(ROOT, "nodes/n1", LINK_STATE), link)
        request = command_pb2.IssueCommandRequest(targets={"nodes": ["n1"]}, action={"ping": {}})
        command = (await root.stub.IssueCommand(request)).command

    assert command.expire_time.ToMilliseconds() > return_ms
    assert [(wait.node_count, wait.delivery_time.ToMilliseconds()) for wait in command.waits] == [(1, return_ms)]
