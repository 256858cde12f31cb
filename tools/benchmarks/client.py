"""A lightweight client, because it shares CPU cores with the system under test.

Requests are serialized before the measurement, and responses are parsed after it.
"""

import asyncio
import time
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import grpc

from souverix.trust.channels import ClientTls
from souverix.v1 import node_pb2
from tools.lab.channels import open_channel

#: Maximum size of a batch in the API.
BATCH_ITEMS = 500

SET_DESIRED_STATE = "/souverix.v1.NodeService/UpdateNode"
CREATE_NODE = "/souverix.v1.NodeService/CreateNode"
BATCH_CREATE_NODES = "/souverix.v1.NodeService/BatchCreateNodes"

Call = grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]

_OPTIONS = [("grpc.max_receive_message_length", 4 * 1024 * 1024)]


def node_ids(count: int) -> list[str]:
    """Returns the ids of the nodes to which benchmarks write."""
    return [f"bench-n{number}" for number in range(count)]


def desired_state(version: str) -> node_pb2.DesiredState:
    """Returns a desired state of realistic size."""
    body = node_pb2.DesiredState(
        components={"gateway": node_pb2.ComponentSpec(target_version=version)},
        constraints=node_pb2.Constraints(maintenance_window="Sun 02:00-04:00 UTC", min_battery_pct=30),
    )
    body.components["gateway"].configuration.update({"upstreams": ["10.0.0.1:5060", "10.0.0.2:5060"], "limit": 400})
    return body


def declaration(node_id: str, version: str) -> bytes:
    """Returns an `UpdateNode` request."""
    return node_pb2.UpdateNodeRequest(
        node=node_pb2.Node(name=f"nodes/{node_id}", desired_state=desired_state(version))
    ).SerializeToString()


async def create_nodes(address: str, ids: Sequence[str]) -> None:
    """Registers nodes with a controller. Raises `RuntimeError` if one is rejected."""
    requests = [
        node_pb2.BatchCreateNodesRequest(
            items=[
                node_pb2.CreateNodeRequest(node_id=node_id, spec=node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_EDGE))
                for node_id in ids[at : at + BATCH_ITEMS]
            ]
        ).SerializeToString()
        for at in range(0, len(ids), BATCH_ITEMS)
    ]
    answered = await call_all(address, BATCH_CREATE_NODES, requests, callers=1)
    check_batches(answered.replies)


class Answered(NamedTuple):
    """Replies and their latencies in any order, and the total duration."""

    replies: list[bytes]
    latencies_s: list[float]
    took_s: float


async def call_all(
    address: str, method: str, requests: Sequence[bytes], callers: int, tls: ClientTls | None = None
) -> Answered:
    """Sends all calls from concurrent clients, each with one call in flight. Raises `grpc.RpcError`."""
    async with open_channel(address, _OPTIONS, tls) as channel:
        await channel.channel_ready()
        call: Call = channel.unary_unary(method)
        waiting = iter(requests)
        replies: list[bytes] = []
        latencies_s: list[float] = []

        async def caller() -> None:
            for request in waiting:
                sent_s = time.perf_counter()
                replies.append(await call(request))
                latencies_s.append(time.perf_counter() - sent_s)

        began_s = time.perf_counter()
        await asyncio.gather(*(caller() for _ in range(callers)))
        return Answered(replies, latencies_s, time.perf_counter() - began_s)


def check_batches(replies: Iterable[bytes]) -> None:
    """Raises `RuntimeError` if an item of a batch was rejected."""
    for reply in replies:
        for result in node_pb2.BatchUpdateNodesResponse.FromString(reply).results:
            if result.status.code != 0:
                raise RuntimeError(f"{result.name} was refused: {result.status.message}")
