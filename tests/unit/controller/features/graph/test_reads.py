"""Tests fleet graph queries: neighbourhoods, edge health and failure impact."""

import asyncio
import time
from pathlib import Path
from typing import Any

import grpc
import pytest

from controller.fleet.state_view import timestamp
from federation.events.aspects import ACTUAL_STATE, LIFECYCLE, LINK_STATE
from federation.events.codec import ASPECTS
from federation.writes.domains import full_autonomy
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import connectivity_pb2, graph_pb2, lifecycle_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT, child_controller
from tests.unit.controller.features.graph.graph_steps import (
    CLUSTER,
    MEDIA,
    MEMBER,
    add_node,
    create_relationship,
    create_sample_fleet,
    relationship_spec,
    write_link_state,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, replicate_log, serve_zone

BYPASS = graph_pb2.EDGE_TYPE_BYPASS
OK, DEGRADED = graph_pb2.EDGE_HEALTH_STATE_OK, graph_pb2.EDGE_HEALTH_STATE_DEGRADED
DOWN, UNKNOWN = graph_pb2.EDGE_HEALTH_STATE_DOWN, graph_pb2.EDGE_HEALTH_STATE_UNKNOWN


async def around(controller: Controller, root: str = "", **fields: Any) -> graph_pb2.GetGraphResponse:
    reply: graph_pb2.GetGraphResponse = await controller.stub.GetGraph(graph_pb2.GetGraphRequest(root=root, **fields))
    return reply


def edges_of(reply: graph_pb2.GetGraphResponse) -> set[tuple[str, str, str]]:
    return {(getattr(e, "from"), e.to, graph_pb2.EdgeType.Name(e.type).removeprefix("EDGE_TYPE_")) for e in reply.edges}


async def health(controller: Controller, edge: graph_pb2.Relationship) -> graph_pb2.EdgeHealth:
    got = await controller.stub.GetRelationship(graph_pb2.GetRelationshipRequest(name=edge.name))
    found: graph_pb2.EdgeHealth = got.relationship.health
    return found


async def test_graph_contains_domains_controllers_nodes_and_trust_edges(root: Controller) -> None:
    await create_sample_fleet(root)
    reply = await around(root, depth=3)
    assert reply.vertices[0].name == "domains/global"
    kinds = {v.name: graph_pb2.VertexKind.Name(v.kind) for v in reply.vertices}
    assert kinds["controllers/global-control"] == "VERTEX_KIND_CONTROLLER"
    assert kinds["nodes/n1"] == "VERTEX_KIND_NODE"
    assert kinds["trust-domains/global"] == "VERTEX_KIND_TRUST_DOMAIN"
    assert {v.name: v.distance for v in reply.vertices}["nodes/n3"] == 2
    assert edges_of(reply) >= {
        ("domains/global", "domains/region-a", "CONTAINS"),
        ("domains/zone-1", "nodes/n1", "CONTAINS"),
        ("domains/global", "controllers/global-control", "CONTAINS"),
        ("nodes/n1", "controllers/global-control", "CONTROL"),
        ("domains/zone-1", "trust-domains/global", "TRUST"),
    }
    assert not reply.truncated
    assert reply.HasField("as_of_time")
    by_name = {v.name: v for v in reply.vertices}
    assert by_name["domains/cluster-x"].domain_kind == CLUSTER
    assert by_name["nodes/n1"].phase == lifecycle_pb2.LIFECYCLE_PHASE_PROVISIONING


async def test_graph_includes_declared_edges_and_can_be_filtered(root: Controller) -> None:
    await create_sample_fleet(root)
    await create_relationship(root, relationship_spec("n1", "n2"))
    await create_relationship(root, relationship_spec("n2", "n3", MEDIA))
    member = graph_pb2.RelationshipSpec(from_node="n3", to_domain="cluster-x", type=MEMBER)
    await create_relationship(root, member)
    declared = (graph_pb2.EDGE_TYPE_SIGNALING, graph_pb2.EDGE_TYPE_MEDIA, graph_pb2.EDGE_TYPE_MEMBER)
    reply = await around(root, "nodes/n1", depth=3, edge_types=declared)
    assert [(v.name, v.distance) for v in reply.vertices] == [
        ("nodes/n1", 0),
        ("nodes/n2", 1),
        ("nodes/n3", 2),
        ("domains/cluster-x", 3),
    ]
    assert [e.relationship.split("/")[1] for e in reply.edges] == ["zone-1", "region-a", "region-a"]
    outwards = await around(root, "nodes/n2", edge_types=declared, direction=graph_pb2.EDGE_DIRECTION_OUT, depth=1)
    assert [v.name for v in outwards.vertices] == ["nodes/n2", "nodes/n3"]
    no_nodes = await around(root, "domains/region-a", depth=3, vertex_kinds=[graph_pb2.VERTEX_KIND_DOMAIN])
    assert {v.kind for v in no_nodes.vertices} == {graph_pb2.VERTEX_KIND_DOMAIN}


async def test_pages_combine_into_the_full_graph(root: Controller) -> None:
    await create_sample_fleet(root)
    await create_relationship(root, relationship_spec("n1", "n3"))
    whole = await around(root, depth=5)
    vertices, edges, token = [], [], ""
    while True:
        page = await around(root, depth=5, page_size=2, page_token=token)
        assert len(page.vertices) <= 2
        vertices += list(page.vertices)
        edges += list(page.edges)
        token = page.next_page_token
        if not token:
            break
    assert vertices == list(whole.vertices)
    assert edges == list(whole.edges)
    error = await expect_rpc_error(around(root, depth=4, page_token=page.next_page_token or "x"))
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"root": "n1"}, "root"),
        ({"root": "policies/p1"}, "root"),
        ({"depth": 33}, "depth"),
        ({"edge_types": [0]}, "edge_types"),
        ({"edge_types": [99]}, "edge_types"),
        ({"vertex_kinds": [99]}, "vertex_kinds"),
        ({"direction": 9}, "direction"),
        ({"page_size": -1}, "page_size"),
    ],
)
async def test_invalid_queries_are_rejected(root: Controller, fields: dict[str, Any], field: str) -> None:
    error = await expect_rpc_error(around(root, **fields))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, field)


async def test_an_unknown_vertex_is_not_found(root: Controller) -> None:
    for vertex in ("nodes/x", "domains/x", "controllers/x", "trust-domains/x"):
        error = await expect_rpc_error(around(root, vertex))
        assert (error.code, error.info.metadata["subject"]) == (grpc.StatusCode.NOT_FOUND, vertex)


async def test_edge_health_is_derived_from_both_endpoints(root: Controller) -> None:
    await create_sample_fleet(root)
    edge = await create_relationship(root, relationship_spec("n1", "n2"))
    never = await health(root, edge)
    assert (never.state, never.HasField("unreachable_since_time")) == (UNKNOWN, False)
    await write_link_state(root, "n1", "zone-1", "LIVE")
    await write_link_state(root, "n2", "zone-1", "LIVE")
    assert (await health(root, edge)).state == OK
    await write_link_state(root, "n2", "zone-1", "DELAYED")
    slow = await health(root, edge)
    assert (slow.state, slow.reason) == (DEGRADED, "nodes/n2 is DELAYED")
    await write_link_state(root, "n1", "zone-1", "AUTONOMOUS")
    away = await health(root, edge)
    assert away.state == UNKNOWN
    assert away.unreachable_since_time.ToMilliseconds() == 1_700_000_000_000
    await write_link_state(root, "n2", "zone-1", "DISCONNECTED")
    assert (await health(root, edge)).state == DOWN


async def test_node_reports_and_isolation_affect_edge_health(root: Controller) -> None:
    await create_sample_fleet(root)
    edge = await create_relationship(root, relationship_spec("n1", "n2"))
    for node in ("n1", "n2"):
        await write_link_state(root, node, "zone-1", "LIVE")

    async def report(value: int) -> None:
        actual = node_pb2.ActualState(runtime=node_pb2.RuntimeState(health=value))
        await root.replica.journal().submit(
            lambda p: p.write("zone-1", "nodes/n1", ACTUAL_STATE, actual, principal="x:y")
        )

    for inconclusive in (node_pb2.RUNTIME_HEALTH_UNSPECIFIED, node_pb2.RUNTIME_HEALTH_UNKNOWN):
        await report(inconclusive)
        assert (await health(root, edge)).state == UNKNOWN
    await report(node_pb2.RUNTIME_HEALTH_DEGRADED)
    assert (await health(root, edge)).state == DEGRADED
    await report(node_pb2.RUNTIME_HEALTH_FAILED)
    assert (await health(root, edge)).state == DOWN
    await report(node_pb2.RUNTIME_HEALTH_OK)
    assert (await health(root, edge)).state == OK
    quarantined = lifecycle_pb2.LifecycleState(phase=lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED)
    await root.replica.journal().submit(
        lambda p: p.write("zone-1", "nodes/n2", LIFECYCLE, quarantined, principal="user:a")
    )
    isolated = await health(root, edge)
    assert (isolated.state, isolated.reason) == (DOWN, "nodes/n2 is QUARANTINED")


async def test_an_edge_to_a_deleted_node_is_down_and_the_vertex_missing(root: Controller) -> None:
    await create_sample_fleet(root)
    await create_relationship(root, relationship_spec("n1", "n2"))
    await root.stub.DeleteNode(node_pb2.DeleteNodeRequest(name="nodes/n2"))
    reply = await around(root, "nodes/n1", depth=1, edge_types=[graph_pb2.EDGE_TYPE_SIGNALING])
    assert [(v.name, v.missing) for v in reply.vertices] == [("nodes/n1", False), ("nodes/n2", True)]
    (edge,) = reply.edges
    assert edge.health.state == DOWN
    assert "deleted" in edge.health.reason


async def test_relayed_node_is_controlled_through_its_relay(root: Controller) -> None:
    await create_sample_fleet(root)
    await add_node(root, "relay-1", "zone-1", kind=node_pb2.NODE_KIND_RELAY)
    await write_link_state(root, "relay-1", "zone-1", "LIVE")
    await write_link_state(root, "n1", "zone-1", "LIVE", relay="relay-1")
    reply = await around(root, "nodes/relay-1", depth=1, edge_types=[graph_pb2.EDGE_TYPE_CONTROL])
    assert edges_of(reply) == {
        ("nodes/n1", "nodes/relay-1", "CONTROL"),
        ("nodes/relay-1", "controllers/global-control", "CONTROL"),
    }
    assert reply.vertices[0].kind == graph_pb2.VERTEX_KIND_RELAY
    impact = await root.stub.GetImpact(graph_pb2.GetImpactRequest(vertex="nodes/relay-1"))
    ((lost),) = impact.impacts
    assert (lost.vertex, lost.edge_type, lost.lost, lost.via) == (
        "nodes/n1",
        graph_pb2.EDGE_TYPE_CONTROL,
        True,
        "nodes/relay-1",
    )


async def test_impact_distinguishes_lost_vertices_from_those_with_an_alternative_path(root: Controller) -> None:
    await create_sample_fleet(root)
    await add_node(root, "core", "zone-2")
    await create_relationship(root, relationship_spec("n1", "core"))
    await create_relationship(root, relationship_spec("n2", "core"))
    await create_relationship(root, relationship_spec("n2", "n3"))
    await create_relationship(root, relationship_spec("n3", "core", MEDIA))
    await create_relationship(root, relationship_spec("n1", "n3", BYPASS))
    reply = await root.stub.GetImpact(graph_pb2.GetImpactRequest(vertex="nodes/core"))
    impacts = [(i.vertex, graph_pb2.EdgeType.Name(i.edge_type), i.lost, i.remaining, i.bypasses) for i in reply.impacts]
    assert impacts == [
        ("nodes/n1", "EDGE_TYPE_SIGNALING", True, 0, 0),
        ("nodes/n2", "EDGE_TYPE_SIGNALING", False, 1, 0),
        ("nodes/n3", "EDGE_TYPE_MEDIA", True, 0, 0),
    ]
    only = graph_pb2.GetImpactRequest(vertex="nodes/core", edge_types=[graph_pb2.EDGE_TYPE_SIGNALING], page_size=1)
    first = await root.stub.GetImpact(only)
    assert [(i.vertex, i.bypasses) for i in first.impacts] == [("nodes/n1", 1)]
    only.page_token = first.next_page_token
    second = await root.stub.GetImpact(only)
    assert [i.vertex for i in second.impacts] == ["nodes/n2"]
    assert not second.next_page_token
    error = await expect_rpc_error(
        root.stub.GetImpact(graph_pb2.GetImpactRequest(vertex="nodes/core", edge_types=[graph_pb2.EDGE_TYPE_CONTAINS]))
    )
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "edge_types")


async def test_domain_failure_includes_all_its_members(root: Controller) -> None:
    await create_sample_fleet(root)
    await create_relationship(root, relationship_spec("n1", "n3"))
    await create_relationship(root, relationship_spec("n1", "n2"))
    reply = await root.stub.GetImpact(graph_pb2.GetImpactRequest(vertex="domains/zone-2"))
    assert [(i.vertex, i.lost, i.remaining) for i in reply.impacts] == [("nodes/n1", False, 1)]
    whole = await root.stub.GetImpact(graph_pb2.GetImpactRequest(vertex="controllers/global-control"))
    assert {i.vertex for i in whole.impacts} == {"nodes/n1", "nodes/n2", "nodes/n3"}


async def test_vertices_beyond_a_lost_link_report_when_they_became_unreachable(tmp_path: Path) -> None:
    async with serve_zone(tmp_path, full_autonomy()) as (zone, top):

        def write(p: Proposal) -> None:
            for aspect, body in (
                ("existence", records_pb2.Existence(exists=True)),
                ("placement", records_pb2.Placement(domain=ROOT, epoch=1)),
                ("node_spec", node_pb2.NodeSpec()),
            ):
                p.write(ROOT, "nodes/far", ASPECTS[aspect], body, principal="user:a")
            live = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE)
            p.write(ROOT, "nodes/far", LINK_STATE, live, principal="user:a")

        top.submit(write)
        child_controller(top, "edge-b1-control", "edge-b1")
        await replicate_log(top, zone)
        zone.scripted.up.add(top.name)
        reply = await around(zone, "domains/global", depth=2)
        states = {(getattr(e, "from"), e.to): e.health for e in reply.edges}
        session = ("controllers/edge-a1-control", "controllers/global-control")
        assert states[session].state == OK
        assert states["nodes/far", "controllers/global-control"].state == OK
        zone.scripted.up.clear()
        zone.scripted.known_s[top.name] = time.monotonic()
        cut_s = time.time()
        reply = await around(zone, "domains/global", depth=2)
        states = {(getattr(e, "from"), e.to): e.health for e in reply.edges}
        assert states[session].state == DOWN
        delivery = states["nodes/far", "controllers/global-control"]
        assert delivery.state == UNKNOWN
        assert abs(delivery.unreachable_since_time.ToMilliseconds() / 1000 - cut_s) < 1
        assert ("controllers/edge-b1-control", "controllers/global-control") not in states
        (far,) = (v for v in reply.vertices if v.name == "nodes/far")
        assert far.mode == connectivity_pb2.CONNECTIVITY_MODE_UNSPECIFIED
        assert far.HasField("unreachable_since_time")


async def test_adjacency_index_reflects_later_writes(root: Controller) -> None:
    await create_sample_fleet(root)
    signaling = [graph_pb2.EDGE_TYPE_SIGNALING]
    assert not (await around(root, "nodes/n1", edge_types=signaling)).edges
    made = await asyncio.gather(
        create_relationship(root, relationship_spec("n1", "n2")),
        create_relationship(root, relationship_spec("n1", "n3")),
    )
    assert len((await around(root, "nodes/n1", edge_types=signaling)).edges) == 2
    await root.stub.DeleteRelationship(graph_pb2.DeleteRelationshipRequest(name=made[0].name))
    reply = await around(root, "nodes/n1", edge_types=signaling)
    assert [e.relationship for e in reply.edges] == [made[1].name]


async def test_historical_graph_matches_its_state_at_that_time(root: Controller) -> None:
    await create_sample_fleet(root)
    edge = await create_relationship(root, relationship_spec("n1", "n2"))
    for node in ("n1", "n2"):
        await write_link_state(root, node, "zone-1", "LIVE")
    before = await around(root, f"domains/{ROOT}", depth=32)
    await root.clock.advance(seconds=0.01)
    then = timestamp(time.time_ns() // 1_000_000)
    await root.clock.advance(seconds=0.01)
    await root.stub.DeleteRelationship(graph_pb2.DeleteRelationshipRequest(name=edge.name))
    await root.stub.DeleteNode(node_pb2.DeleteNodeRequest(name="nodes/n2"))
    await add_node(root, "later", "zone-1")

    past = await around(root, f"domains/{ROOT}", depth=32, as_of_time=then)
    assert past.as_of_time == then
    assert list(past.vertices) == list(before.vertices)
    assert list(past.edges) == list(before.edges)
    of_node = await around(root, "nodes/n2", depth=1, as_of_time=then)
    assert ("nodes/n1", "nodes/n2", "SIGNALING") in edges_of(of_node)
    error = await expect_rpc_error(around(root, "domains/nowhere", as_of_time=then))
    assert error.code is grpc.StatusCode.NOT_FOUND
