"""Reads a node watch up to its first bookmark."""

from souverix.v1 import node_pb2
from tests.unit.controller.harness import Controller


async def catch_up(root: Controller, token: str = "") -> tuple[list[node_pb2.Node], str]:
    """Returns the nodes that a new or resumed watch sends first, and the token to resume it."""
    stream, nodes = root.stub.WatchNodes(node_pb2.WatchNodesRequest(resume_token=token)), []
    while not (reply := await stream.read()).bookmark:
        nodes.append(reply.changed)
    stream.cancel()
    return nodes, reply.resume_token
