"""A scripted controller that lists a few nodes."""

from datetime import UTC, datetime, timedelta

import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.v1 import connectivity_pb2, node_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController


def ago(**units: float) -> Timestamp:
    time = Timestamp()
    time.FromDatetime(datetime.now(UTC) - timedelta(**units))
    return time


def node(id: str, **facts: object) -> node_pb2.Node:
    live = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE)
    return node_pb2.Node(
        name=f"nodes/{id}",
        id=id,
        domain="edge-zone-a1",
        etag="e1",
        connectivity=connectivity_pb2.Connectivity(link=live),
        **facts,
    )


@pytest.fixture
async def address(serve: Serve, controller: ScriptedController) -> str:
    nodes = [
        node("n1", as_of_time=ago(hours=17, minutes=5)),
        node("n2", unconfirmed=True, conflicted_aspects=["desired_state"]),
        node("n\x1b[31m\x9b3"),
    ]
    controller.on(
        node_pb2.ListNodesRequest, node_pb2.ListNodesResponse(nodes=nodes, as_of_time=ago(minutes=3, seconds=5))
    )
    return await serve(controller)
