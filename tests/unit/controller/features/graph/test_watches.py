"""Tests the initial state, updates and resumption of fleet graph watches."""

from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from controller.features.graph import watches as graph_watches
from souverix.v1 import graph_pb2
from tests.unit.controller.features.graph.graph_steps import (
    create_relationship,
    create_sample_fleet,
    relationship_spec,
    write_link_state,
)
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error

Steps = AsyncIterator[graph_pb2.WatchGraphResponse]


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(graph_watches, "POLL_INTERVAL_S", 0.01)


def watch_graph(controller: Controller, token: str = "", **fields: Any) -> Steps:
    request = graph_pb2.WatchGraphRequest(**{"root": "nodes/n1", "resume_token": token, **fields})
    stream: Steps = controller.stub.WatchGraph(request, timeout=20)
    return stream


async def until_bookmark(steps: Steps) -> list[graph_pb2.WatchGraphResponse]:
    received = []
    async for step in steps:
        received.append(step)
        if step.HasField("bookmark"):
            break
    return received


def edges_in(steps: list[graph_pb2.WatchGraphResponse]) -> dict[str, int]:
    return {
        graph_pb2.EdgeType.Name(s.edge.type).removeprefix("EDGE_TYPE_"): s.edge.health.state
        for s in steps
        if s.HasField("edge")
    }


async def test_health_change_is_sent_without_an_edge_write(root: Controller) -> None:
    await create_sample_fleet(root)
    await create_relationship(root, relationship_spec("n1", "n2"))
    for node in ("n1", "n2"):
        await write_link_state(root, node, "zone-1", "LIVE")
    steps = watch_graph(root, depth=1)
    first = await until_bookmark(steps)
    assert first[0].vertex.name == "nodes/n1"
    assert edges_in(first)["SIGNALING"] == graph_pb2.EDGE_HEALTH_STATE_OK
    await write_link_state(root, "n2", "zone-1", "DISCONNECTED")
    received = await until_bookmark(steps)
    assert [s.vertex.name for s in received if s.HasField("vertex")] == ["nodes/n2"]
    assert edges_in(received) == {"SIGNALING": graph_pb2.EDGE_HEALTH_STATE_DOWN}
    assert received[-2].edge.health.reason == "nodes/n2 is DISCONNECTED"


async def test_removed_edges_are_sent_before_their_vertices(root: Controller) -> None:
    await create_sample_fleet(root)
    edge = await create_relationship(root, relationship_spec("n1", "n2"))
    steps = watch_graph(root, depth=1, edge_types=[graph_pb2.EDGE_TYPE_SIGNALING])
    first = await until_bookmark(steps)
    assert len(first) == 4
    await root.stub.DeleteRelationship(graph_pb2.DeleteRelationshipRequest(name=edge.name))
    received = await until_bookmark(steps)
    assert [s.WhichOneof("step") for s in received] == ["removed_edge", "removed_vertex", "bookmark"]
    assert received[0].removed_edge.relationship == edge.name
    assert not received[0].removed_edge.HasField("health")
    assert received[1].removed_vertex == "nodes/n2"


async def test_resumed_watch_sends_a_bookmark_if_unchanged_and_restarts_otherwise(root: Controller) -> None:
    await create_sample_fleet(root)
    await create_relationship(root, relationship_spec("n1", "n2"))
    first = await until_bookmark(watch_graph(root))
    token = first[-1].bookmark.resume_token
    again = await until_bookmark(watch_graph(root, token))
    assert [s.WhichOneof("step") for s in again] == ["bookmark"]
    assert again[0].bookmark.resume_token == token
    await write_link_state(root, "n2", "zone-1", "DELAYED")
    anew = await until_bookmark(watch_graph(root, token))
    assert len(anew) == len(first)
    assert anew[-1].bookmark.resume_token != token


async def test_tokens_from_other_watches_are_rejected(root: Controller) -> None:
    await create_sample_fleet(root)
    first = await until_bookmark(watch_graph(root))
    token = first[-1].bookmark.resume_token
    error = await expect_rpc_error(until_bookmark(watch_graph(root, token, depth=3)))
    assert (error.code, error.info.reason) == (grpc.StatusCode.OUT_OF_RANGE, "RESUME_TOKEN_EXPIRED")
    error = await expect_rpc_error(until_bookmark(watch_graph(root, "bogus")))
    assert (error.code, error.info.metadata["field"]) == (grpc.StatusCode.INVALID_ARGUMENT, "resume_token")
    error = await expect_rpc_error(until_bookmark(watch_graph(root, root="nodes/nobody")))
    assert error.code == grpc.StatusCode.NOT_FOUND


async def test_large_graph_is_truncated_and_flagged(root: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(graph_watches, "MAX_WATCHED_VERTICES", 2)
    await create_sample_fleet(root)
    first = await until_bookmark(watch_graph(root, depth=3))
    assert sum(s.HasField("vertex") for s in first) == 2
    assert first[-1].bookmark.truncated
    assert first[-1].bookmark.HasField("as_of_time")
