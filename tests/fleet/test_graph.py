"""Graph edges replicate between levels, and their health follows the nodes and the links between controllers."""

import itertools
from typing import Any

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import connectivity_pb2, graph_pb2
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet


def test_edges_between_and_within_zones_during_a_partition(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    east, west = fleet.add_controller("east", region), fleet.add_controller("west", region)
    fleet.add_node("east-1", east)
    fleet.add_node("west-1", west)

    spec = graph_pb2.RelationshipSpec(from_node="east-1", to_node="west-1", type=graph_pb2.EDGE_TYPE_SIGNALING)
    created = root.api.CreateRelationship(graph_pb2.CreateRelationshipRequest(spec=spec))
    assert (created.relationship.domain, created.receipt.controller) == ("region", region.id)

    def edge_at(controller: Controller) -> Any:
        request = graph_pb2.GetRelationshipRequest(name=created.relationship.name)
        return controller.api.GetRelationship(request).relationship

    fleet.advance(seconds=10)
    assert edge_at(root).health.state == graph_pb2.EDGE_HEALTH_STATE_OK
    assert edge_at(east).spec == edge_at(west).spec == spec

    fleet.partition(east)
    fleet.advance(seconds=15)
    for controller in (root, region):
        assert edge_at(controller).health.state == graph_pb2.EDGE_HEALTH_STATE_UNKNOWN
    assert edge_at(root).health.HasField("unreachable_since_time")
    edges = root.ctl("get graph domains/region -o json").json["edges"]
    session = next(edge for edge in edges if edge["from"] == "controllers/east-control")
    assert session["health"]["state"] == "EDGE_HEALTH_STATE_DOWN"

    east.ctl("create relationship east-1 domains/east --type media --id local")
    east.ctl("create relationship east-1 west-1 --type signaling", code=ExitCode.NOT_FOUND)

    fleet.heal(east)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert edge_at(root).health.state == graph_pb2.EDGE_HEALTH_STATE_OK
    assert "domains/east/relationships/local" in root.ctl("get relationships --subtree -o name").out


def test_the_cli_draws_the_graph_and_finds_impact(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge-1", zone)
    fleet.add_node("edge-2", zone)
    root.ctl("create relationship edge-2 edge-1 --type media --id trunk")
    fleet.advance(seconds=1)

    vertices = root.api.GetGraph(graph_pb2.GetGraphRequest(root="domains/global", depth=4)).vertices
    modes = {vertex.name: vertex.mode for vertex in vertices}
    assert modes["nodes/edge-1"] == connectivity_pb2.CONNECTIVITY_MODE_LIVE
    tree = root.ctl("get graph global --depth 4").out
    for vertex in ("domains/zone", "nodes/edge-1", "controllers/zone-control"):
        assert vertex in tree
    dot = root.ctl("get graph --depth 4 --dot").out
    assert dot.startswith("digraph fleet {")
    assert '"nodes/edge-2" -> "nodes/edge-1" [label="media"' in dot
    impact = root.ctl("get impact edge-1 --type media").out
    assert "nodes/edge-2" in impact
    assert "yes" in impact

    root.ctl("delete relationship zone/trunk --reason rewired")
    fleet.advance(seconds=1)
    assert "trunk" not in root.ctl("get relationships --subtree").out


def test_a_stopped_node_takes_its_edges_down(fleet: Fleet) -> None:
    node = fleet.add_node("edge-1", fleet.add_controller("zone"))
    request = graph_pb2.WatchGraphRequest(root="nodes/edge-1", depth=1, edge_types=[graph_pb2.EDGE_TYPE_CONTROL])
    watch = fleet.root.api.WatchGraph(request, timeout=10)
    snapshot = itertools.takewhile(lambda change: not change.HasField("bookmark"), watch)
    [edge] = [change.edge for change in snapshot if change.HasField("edge")]
    assert edge.health.state == graph_pb2.EDGE_HEALTH_STATE_OK

    node.stop()

    edge = next(change.edge for change in watch if change.HasField("edge"))
    assert edge.health.state == graph_pb2.EDGE_HEALTH_STATE_DOWN
    assert edge.health.reason == "nodes/edge-1 is DISCONNECTED"


def test_a_viewer_of_subtrees_is_told_to_pick_a_domain(fleet: Fleet) -> None:
    root = fleet.root
    for domain in ("east", "west"):
        root.ctl(f"create domain {domain} --parent global")
    viewer = fleet.add_user("vera", "viewer", "east")
    root.ctl("create role-binding west --role viewer --member user:vera")

    for command in ("get graph", "get graph east", "get graph --grouped"):
        assert "get graph DOMAIN --grouped" in root.ctl(command, user=viewer, code=None).err

    assert "east" in root.ctl("get graph east --grouped", user=viewer).out
