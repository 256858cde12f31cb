"""Tests that the grouped graph is consistent with the per-node graph."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from controller.features.graph import grouped as grouping
from controller.features.graph.topology import FleetTopology
from souverix.formatting import enum_field_name
from souverix.v1 import graph_pb2, node_pb2
from tests.unit.controller.features.graph.graph_steps import (
    MEDIA,
    SIGNALING,
    add_node,
    create_relationship,
    create_sample_fleet,
    relationship_spec,
    write_link_state,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import run_controller_tree
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

BYPASS, CONTROL = graph_pb2.EDGE_TYPE_BYPASS, graph_pb2.EDGE_TYPE_CONTROL
GATEWAYS, CORES = "groups/zone-1/r1/gateway", "groups/zone-2//core"


@pytest.fixture
async def fleet(root: Controller) -> Controller:
    """Three gateways behind r1 and one behind r2, of which some use the two cores of another zone."""
    await create_sample_fleet(root)
    for relay in ("r1", "r2"):
        await add_node(root, relay, "zone-1", kind=node_pb2.NODE_KIND_RELAY)
    for node, relay in (("g1", "r1"), ("g2", "r1"), ("g3", "r1"), ("g4", "r2")):
        await add_node(root, node, "zone-1", component_type="gateway")
        await write_link_state(root, node, "zone-1", "DISCONNECTED" if node == "g2" else "LIVE", relay)
    for node in ("c1", "c2"):
        await add_node(root, node, "zone-2", component_type="core")
        await write_link_state(root, node, "zone-2", "LIVE")
    for start, end in (("g1", "c1"), ("g2", "c2"), ("g4", "c1"), ("g4", "n2"), ("n1", "g3")):
        await create_relationship(root, relationship_spec(start, end))
    await create_relationship(root, relationship_spec("g1", "n2", BYPASS))
    await create_relationship(root, relationship_spec("g1", "r2", CONTROL))
    return root


async def get_grouped_graph(controller: Controller, **fields: Any) -> Any:
    return await controller.stub.GetGroupedGraph(graph_pb2.GetGroupedGraphRequest(include_subtree=True, **fields))


def healths(reply: Any, type_: int) -> dict[tuple[str, str], tuple[str, int]]:
    return {
        (getattr(edge, "from"), edge.to): (
            enum_field_name(edge.health, "state"),
            sum(count.edge_count for count in edge.counts),
        )
        for edge in reply.edges
        if edge.type == type_
    }


async def test_each_node_is_in_one_group_whose_filter_finds_it(fleet: Controller) -> None:
    found = {}
    for vertex in (await get_grouped_graph(fleet)).vertices:
        if vertex.HasField("group"):
            listed = await fleet.stub.ListNodes(node_pb2.ListNodesRequest(filter=vertex.group.filter))
            found[vertex.name] = [node.id for node in listed.nodes]
            assert vertex.group.node_count == len(listed.nodes)
    assert found == {
        "groups/zone-1//": ["n1", "n2"],
        GATEWAYS: ["g1", "g2", "g3"],
        "groups/zone-1/r2/gateway": ["g4"],
        "groups/zone-2//": ["n3"],
        CORES: ["c1", "c2"],
    }


async def test_merged_edge_between_groups_is_down_only_if_all_its_edges_are(fleet: Controller) -> None:
    reply = await get_grouped_graph(fleet)
    assert healths(reply, SIGNALING)[GATEWAYS, CORES] == ("DEGRADED", 2)
    assert healths(reply, CONTROL)[GATEWAYS, "nodes/r1"] == ("DEGRADED", 3)
    assert healths(reply, CONTROL)[CORES, "controllers/global-control"] == ("OK", 2)
    await write_link_state(fleet, "c1", "zone-2", "DISCONNECTED")
    assert healths(await get_grouped_graph(fleet, domain="zone-1"), SIGNALING)[GATEWAYS, "domains/zone-2"] == (
        "DOWN",
        2,
    )


async def test_failure_propagates_between_nodes_and_not_through_a_group(fleet: Controller) -> None:
    impacts = (await get_grouped_graph(fleet, failing_vertex=CORES)).impacts
    assert [(i.vertex, i.node_count, i.lost_node_count, i.bypass_node_count) for i in impacts] == [
        (GATEWAYS, 2, 2, 1),
        ("groups/zone-1/r2/gateway", 1, 0, 0),
    ]


async def test_no_path_or_bypass_remains_within_a_domain_that_fails(fleet: Controller) -> None:
    assert not (await get_grouped_graph(fleet, failing_vertex="domains/global")).impacts


async def test_grouped_impact_equals_the_sum_of_per_node_impact(fleet: Controller) -> None:
    for vertex in ("nodes/r1", "nodes/r2", "controllers/global-control", "domains/zone-2"):
        single = (await fleet.stub.GetImpact(graph_pb2.GetImpactRequest(vertex=vertex))).impacts
        sums = Counter[tuple[int, bool]]()
        for impact in (await get_grouped_graph(fleet, failing_vertex=vertex)).impacts:
            sums[impact.edge_type, True] += impact.lost_node_count
            sums[impact.edge_type, False] += impact.node_count - impact.lost_node_count
        assert single
        assert sums == Counter((impact.edge_type, impact.lost) for impact in single), vertex


async def test_nodes_without_a_relationship_are_not_read(fleet: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    read, node = set(), FleetTopology.node

    def noted(self: FleetTopology, vertex: str) -> Any:
        read.add(vertex)
        return node(self, vertex)

    monkeypatch.setattr(FleetTopology, "node", noted)
    await get_grouped_graph(fleet, failing_vertex="controllers/global-control")
    assert read & {"nodes/n2", "nodes/n3"} == {"nodes/n2"}


async def test_oversized_graph_is_flagged_as_truncated_and_has_no_dangling_edges(
    fleet: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not (await get_grouped_graph(fleet)).truncated
    monkeypatch.setattr(grouping, "MAX_PER_KIND", 2)
    reply = await get_grouped_graph(fleet, failing_vertex="controllers/global-control")
    assert reply.truncated
    ends = {end for edge in reply.edges for end in (getattr(edge, "from"), edge.to)}
    assert ends <= {vertex.name for vertex in reply.vertices}


async def test_a_zone_does_not_know_the_health_of_an_edge_to_its_neighbour(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, zone = tree.add("global"), tree.add("ours", "global")
        await tree.start()
        await until(zone.session_up, "the session")
        await create_sample_fleet(root)
        await create_relationship(root, graph_pb2.RelationshipSpec(from_domain="ours", to_node="n1", type=MEDIA))
        await until(lambda: len(zone.replica.nodes.graph.edges()), "the edge")
        assert healths(await get_grouped_graph(zone), MEDIA) == {("domains/ours", "nodes/n1"): ("UNKNOWN", 1)}


async def test_a_collapsed_domain_stands_in_for_its_contents(fleet: Controller) -> None:
    outline = {"collapsed": ["domains/zone-1"]}
    assert list(healths(await get_grouped_graph(fleet, outline=outline), SIGNALING)) == [("domains/zone-1", CORES)]
    for vertex in (CORES, "nodes/c1", "controllers/global-control"):
        whole = await get_grouped_graph(fleet, failing_vertex=vertex)
        folded = await get_grouped_graph(fleet, failing_vertex=vertex, outline=outline)
        names = {other_vertex.name for other_vertex in folded.vertices}
        assert not names & {GATEWAYS, "nodes/r1"}
        assert {impact.vertex for impact in folded.impacts} <= names
        node_count = sum(impact.node_count for impact in whole.impacts)
        assert sum(impact.node_count for impact in folded.impacts) == node_count > 0


async def test_a_large_group_lists_its_revealed_and_most_urgent_nodes(
    fleet: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.features.graph.node_counts.MAX_MEMBERS", 2)
    reply = await get_grouped_graph(fleet, outline={"revealed": ["nodes/g3"]})
    vertices = {vertex.name: vertex for vertex in reply.vertices}
    assert [member.name for member in vertices[GATEWAYS].group.members] == ["nodes/g2", "nodes/g3"]
    assert vertices["nodes/r1"].node.node_count == 1
