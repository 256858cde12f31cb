"""Graph commands: queries, text and Graphviz output, and relationship changes."""

import json
import re
from typing import Any

import grpc
import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli.commands.fleet.graph_drawing import quote_dot_string, render_dot
from souverix.cli.exit_codes import ExitCode
from souverix.v1 import connectivity_pb2, domain_pb2, graph_pb2
from souverix.v1.receipt_pb2 import WriteReceipt
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, ScriptedController, ctl

RECEIPT = WriteReceipt(domain="a1", controller="a1-control", durable_at=["a1"])
HOSTILE = 'x"];\n"evil" -> "y\\'


def edge(start: str, end: str, kind: str, state: str = "", reason: str = "") -> graph_pb2.Edge:
    edge = graph_pb2.Edge(to=end, type=f"EDGE_TYPE_{kind}")
    setattr(edge, "from", start)
    if state:
        health = graph_pb2.EdgeHealth(state=f"EDGE_HEALTH_STATE_{state}", reason=reason)
        edge.health.CopyFrom(health)
    return edge


def answer() -> graph_pb2.GetGraphResponse:
    return graph_pb2.GetGraphResponse(
        vertices=[
            graph_pb2.Vertex(
                name="domains/a1", kind=graph_pb2.VERTEX_KIND_DOMAIN, domain_kind=domain_pb2.DOMAIN_KIND_EDGE_ZONE
            ),
            graph_pb2.Vertex(
                name="nodes/n1",
                kind=graph_pb2.VERTEX_KIND_NODE,
                distance=1,
                display_name=HOSTILE,
                mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE,
            ),
            graph_pb2.Vertex(
                name="nodes/n2", kind=graph_pb2.VERTEX_KIND_RELAY, distance=1, unreachable_since_time=Timestamp()
            ),
        ],
        edges=[
            edge("domains/a1", "nodes/n1", "CONTAINS"),
            edge("domains/a1", "nodes/n2", "CONTAINS"),
            edge("nodes/n1", "nodes/n2", "SIGNALING", "DOWN", "nodes/n2 is DISCONNECTED"),
        ],
        as_of_time=Timestamp(seconds=1),
    )


async def test_the_tree_shows_each_vertex_once_and_edges_with_their_health(
    controller: ScriptedController, serve: Serve
) -> None:
    controller.on(graph_pb2.GetGraphRequest, answer())
    result = await ctl(
        "get", "graph", "domains/a1", "--depth", "3", "--type", "signaling", "--kind", "node",
        "--direction", "out", "--server", await serve(controller),
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK
    lines = result.out.splitlines()
    assert lines[0].startswith("domains/a1  EDGE_ZONE")
    assert sum("nodes/n1" in line for line in lines) == 1
    (signaling,) = (line for line in lines if "signaling" in line)
    assert "DOWN (nodes/n2 is DISCONNECTED) nodes/n2" in signaling
    assert any("nodes/n2" in line and "(last known)" in line for line in lines)
    assert "as of" in result.err
    (request,) = controller.requests(graph_pb2.GetGraphRequest)
    assert (request.root, request.depth) == ("domains/a1", 3)
    assert list(request.edge_types) == [graph_pb2.EDGE_TYPE_SIGNALING]
    assert list(request.vertex_kinds) == [graph_pb2.VERTEX_KIND_NODE]
    assert request.direction == graph_pb2.EDGE_DIRECTION_OUT


async def test_bare_name_resolves_to_a_domain_before_a_node(controller: ScriptedController, serve: Serve) -> None:
    missing = ErrorReply(grpc.StatusCode.NOT_FOUND, reason="NOT_FOUND")
    controller.on(graph_pb2.GetGraphRequest, missing, answer())
    result = await ctl("get", "graph", "n1", "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK
    roots = [request.root for request in controller.requests(graph_pb2.GetGraphRequest)]
    assert roots == ["domains/n1", "nodes/n1"]


async def test_pages_are_joined_up_to_the_limit(controller: ScriptedController, serve: Serve) -> None:
    first, second = answer(), answer()
    del first.vertices[2:]
    del first.edges[1:]
    first.next_page_token = "t1"
    del second.vertices[:2]
    del second.edges[:1]
    second.truncated = True
    controller.on(graph_pb2.GetGraphRequest, first, second)
    result = await ctl("get", "graph", "domains/a1", "-o", "json", "--server", await serve(controller))
    shown = json.loads(result.out)
    assert [v["name"] for v in shown["vertices"]] == ["domains/a1", "nodes/n1", "nodes/n2"]
    assert len(shown["edges"]) == 3
    assert "the result is truncated" in result.err
    assert controller.requests(graph_pb2.GetGraphRequest)[1].page_token == "t1"


QUOTED = r'"(?:[^"\\]|\\.)*"'
ATTRIBUTES = rf"\[(?:\w+=(?:{QUOTED}|\w+))(?:, \w+=(?:{QUOTED}|\w+))*\]"
STATEMENT = re.compile(rf"  (?:rankdir=LR|{QUOTED}(?: -> {QUOTED})? {ATTRIBUTES});")


def test_dot_output_is_valid_for_arbitrary_names() -> None:
    lines = list(render_dot(answer()))
    assert lines[0] == "digraph fleet {"
    assert lines[-1] == "}"
    assert all(STATEMENT.fullmatch(line) for line in lines[1:-1]), lines
    assert sum(" -> " in re.sub(QUOTED, '""', line) for line in lines) == 3


@pytest.mark.parametrize("text", [HOSTILE, "\\", '"', "a\nb", "\x1b[31m", "", "\\n"])
def test_dot_strings_are_fully_escaped(text: str) -> None:
    assert re.fullmatch(QUOTED, quote_dot_string(text))
    assert all(character.isprintable() for character in quote_dot_string(text))


async def test_dot_is_printed_line_by_line(controller: ScriptedController, serve: Serve) -> None:
    controller.on(graph_pb2.GetGraphRequest, answer())
    address = await serve(controller)
    result = await ctl("get", "graph", "domains/a1", "--dot", "--server", address)
    assert result.out.splitlines() == list(render_dot(answer()))


def _step(**fields: Any) -> graph_pb2.WatchGraphResponse:
    return graph_pb2.WatchGraphResponse(**fields)


def _level(token: str) -> graph_pb2.WatchGraphResponse:
    return _step(bookmark=graph_pb2.GraphBookmark(resume_token=token))


async def test_a_watch_draws_the_graph_and_then_each_change(controller: ScriptedController, serve: Serve) -> None:
    drawn, again = answer(), answer()
    healed = edge("nodes/n1", "nodes/n2", "SIGNALING", "OK")
    controller.on(graph_pb2.GetGraphRequest, answer())
    controller.on(
        graph_pb2.WatchGraphRequest,
        [
            *(_step(vertex=vertex) for vertex in drawn.vertices),
            *(_step(edge=edge) for edge in drawn.edges),
            _level("t1"),
            _step(edge=healed),
            _level("t2"),
        ],
        # The controller cannot resume, so it resends everything, without the second node.
        [
            *(_step(vertex=vertex) for vertex in again.vertices[:2]),
            *(_step(edge=edge) for edge in again.edges[:1]),
            _level("t3"),
        ],
        ErrorReply(grpc.StatusCode.PERMISSION_DENIED),
    )
    result = await ctl("get", "graph", "a1", "--watch", "--server", await serve(controller))
    lines = result.out.splitlines()
    assert lines[0].startswith("domains/a1  EDGE_ZONE")
    assert [line for line in lines if line[0] in "+-~"] == [
        "~ nodes/n1 → nodes/n2  signaling DOWN → OK",
        "- domains/a1 → nodes/n2  contains",
        "- nodes/n1 → nodes/n2  signaling",
        "- nodes/n2  RELAY  (last known)",
    ]
    asked = controller.requests(graph_pb2.WatchGraphRequest)
    assert [(request.root, request.resume_token) for request in asked] == [
        ("domains/a1", ""),
        ("domains/a1", "t2"),
        ("domains/a1", "t3"),
    ]


async def test_dot_output_cannot_be_watched(controller: ScriptedController, serve: Serve) -> None:
    result = await ctl("get", "graph", "--watch", "--dot", "--server", await serve(controller))
    assert result.exit_code == ExitCode.USAGE


async def test_impact_lists_the_affected_vertices(controller: ScriptedController, serve: Serve) -> None:
    impact = graph_impact()
    controller.on(graph_pb2.GetImpactRequest, impact)
    result = await ctl("get", "impact", "nodes/r1", "--type", "control", "--server", await serve(controller))
    assert re.search(r"nodes/n1 +CONTROL +yes +1 +nodes/r1 +0 +2", result.out)
    (request,) = controller.requests(graph_pb2.GetImpactRequest)
    assert (request.vertex, list(request.edge_types)) == ("nodes/r1", [graph_pb2.EDGE_TYPE_CONTROL])


def graph_impact() -> graph_pb2.GetImpactResponse:
    return graph_pb2.GetImpactResponse(
        impacts=[
            graph_pb2.Impact(
                vertex="nodes/n1", edge_type=graph_pb2.EDGE_TYPE_CONTROL, distance=1, via="nodes/r1",
                lost=True, bypasses=2,
            )
        ],
        as_of_time=Timestamp(seconds=1),
    )  # fmt: skip


def build_relationship() -> graph_pb2.Relationship:
    return graph_pb2.Relationship(
        name="domains/a1/relationships/r1",
        id="r1",
        domain="a1",
        etag="e1",
        spec=graph_pb2.RelationshipSpec(from_node="n1", to_domain="c1", type=graph_pb2.EDGE_TYPE_MEMBER, tags=["t"]),
    )


async def test_a_relationship_is_created_between_nodes_and_domains(
    controller: ScriptedController, serve: Serve
) -> None:
    controller.on(
        graph_pb2.CreateRelationshipRequest,
        graph_pb2.CreateRelationshipResponse(relationship=build_relationship(), receipt=RECEIPT),
    )
    result = await ctl(
        "create", "relationship", "nodes/n1", "domains/c1", "--type", "member", "--id", "r1",
        "--tag", "t", "--server", await serve(controller),
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK
    assert "relationship a1/r1 created" in result.out
    (request,) = controller.requests(graph_pb2.CreateRelationshipRequest)
    assert request.spec == build_relationship().spec
    assert request.relationship_id == "r1"
    assert request.request_id


async def test_update_mask_lists_the_changed_fields(controller: ScriptedController, serve: Serve) -> None:
    controller.on(
        graph_pb2.UpdateRelationshipRequest,
        graph_pb2.UpdateRelationshipResponse(relationship=build_relationship(), receipt=RECEIPT),
    )
    address = await serve(controller)
    result = await ctl("set", "relationship", "a1/r1", "--description", "", "--etag", "e0", "--server", address)
    assert result.exit_code == ExitCode.OK
    (request,) = controller.requests(graph_pb2.UpdateRelationshipRequest)
    assert request.relationship.name == "domains/a1/relationships/r1"
    assert list(request.update_mask.paths) == ["spec.description"]
    assert request.relationship.etag == "e0"
    result = await ctl("set", "relationship", "a1/r1", "--server", address)
    assert result.exit_code == ExitCode.USAGE
    result = await ctl("set", "relationship", "r1", "--description", "x", "--server", address)
    assert result.exit_code == ExitCode.USAGE


async def test_relationships_are_listed_watched_and_deleted(controller: ScriptedController, serve: Serve) -> None:
    controller.on(
        graph_pb2.ListRelationshipsRequest, graph_pb2.ListRelationshipsResponse(relationships=[build_relationship()])
    )
    controller.on(
        graph_pb2.WatchRelationshipsRequest,
        [
            graph_pb2.WatchRelationshipsResponse(changed=build_relationship()),
            graph_pb2.WatchRelationshipsResponse(deleted="domains/a1/relationships/r1"),
            ErrorReply(grpc.StatusCode.PERMISSION_DENIED),
        ],
    )
    controller.on(graph_pb2.DeleteRelationshipRequest, graph_pb2.DeleteRelationshipResponse(receipt=RECEIPT))
    address = await serve(controller)
    result = await ctl("get", "relationships", "--at", "n1", "--type", "member", "--server", address)
    assert re.search(r"a1/r1 +n1 +domains/c1 +MEMBER", result.out)
    (request,) = controller.requests(graph_pb2.ListRelationshipsRequest)
    assert (request.vertex, list(request.types)) == ("nodes/n1", [graph_pb2.EDGE_TYPE_MEMBER])
    result = await ctl("get", "relationships", "-w", "--server", address)
    assert re.search("n1 +domains/c1 +MEMBER", result.out)
    assert re.search("removed +a1/r1", result.out)
    result = await ctl("delete", "relationship", "a1/r1", "--reason", "gone", "--server", address)
    assert result.exit_code == ExitCode.OK
    (gone,) = controller.requests(graph_pb2.DeleteRelationshipRequest)
    assert (gone.name, gone.reason) == ("domains/a1/relationships/r1", "gone")
