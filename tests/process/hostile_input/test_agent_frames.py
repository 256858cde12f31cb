"""An agent that sends invalid frames is disconnected with a reason."""

import uuid
from typing import Any

import grpc
import pytest

from souverix.agent.v1 import nodelink_pb2, nodelink_pb2_grpc
from tests.process.hostile_input.conftest import AttackedFederation
from tools.lab.waiting import DEADLINE_S


def _link(attacked: AttackedFederation, *requests: nodelink_pb2.ConnectRequest) -> nodelink_pb2.LinkGoodbye:
    """Sends these frames as an agent, and returns the goodbye that closes the stream."""
    with grpc.insecure_channel(attacked.address) as channel:
        stub = nodelink_pb2_grpc.NodeLinkServiceStub(channel)
        answers = list(stub.Connect(iter(requests), timeout=DEADLINE_S))
    assert answers
    last: nodelink_pb2.ConnectResponse = answers[-1]
    assert last.WhichOneof("kind") == "goodbye"
    return last.goodbye


def _hello(node: str, **fields: Any) -> nodelink_pb2.ConnectRequest:
    hello = nodelink_pb2.AgentHello(node=node, agent_version="0", source=uuid.uuid4().hex, **fields)
    return nodelink_pb2.ConnectRequest(hello=hello)


@pytest.mark.parametrize("node", ["", "../../etc", "a\x00b", "x" * 100_000, "UPPER", "nodes/n1"])
def test_agent_with_an_invalid_name_is_disconnected(attacked: AttackedFederation, node: str) -> None:
    goodbye = _link(attacked, _hello(node))
    assert goodbye.reason in (nodelink_pb2.LINK_END_PROTOCOL_ERROR, nodelink_pb2.LINK_END_UNKNOWN_NODE)
    assert goodbye.message


def test_agent_that_skips_the_hello_is_disconnected(attacked: AttackedFederation) -> None:
    for request in (
        nodelink_pb2.ConnectRequest(),
        nodelink_pb2.ConnectRequest(heartbeat=nodelink_pb2.AgentHeartbeat()),
        nodelink_pb2.ConnectRequest(report=nodelink_pb2.Report(sequence=1)),
        nodelink_pb2.ConnectRequest(chunk=nodelink_pb2.ValueChunk(digest="../x", data=b"x")),
    ):
        goodbye = _link(attacked, request)
        assert goodbye.reason == nodelink_pb2.LINK_END_PROTOCOL_ERROR
        assert goodbye.message
