"""Issues commands, and follows their deliveries."""

import asyncio
from typing import Any

from google.protobuf.duration_pb2 import Duration
from google.protobuf.struct_pb2 import Struct

from souverix.agent.v1 import nodelink_pb2
from souverix.v1 import command_pb2
from tests.unit.controller.harness import Controller

PENDING = command_pb2.DELIVERY_STATE_PENDING
SUCCEEDED = command_pb2.DELIVERY_STATE_SUCCEEDED
EXPIRED = command_pb2.DELIVERY_STATE_EXPIRED
AT_MOST_ONCE = command_pb2.DELIVERY_SEMANTICS_AT_MOST_ONCE


def command_request(*nodes: str, **fields: Any) -> command_pb2.IssueCommandRequest:
    action = command_pb2.Action(ping=command_pb2.Ping(payload="hello"))
    targets = command_pb2.Targets(nodes=nodes)
    return command_pb2.IssueCommandRequest(**{"targets": targets, "action": action, **fields})


def duration(seconds: float) -> Duration:
    ttl = Duration()
    ttl.FromMilliseconds(int(seconds * 1000))
    return ttl


async def issue_command(controller: Controller, *nodes: str, **fields: Any) -> Any:
    return (await controller.stub.IssueCommand(command_request(*nodes, **fields))).command


async def get_command(controller: Controller, name: str) -> Any:
    request = command_pb2.GetCommandRequest(name=name)
    return (await controller.stub.GetCommand(request)).command


async def list_deliveries(controller: Controller, name: str) -> list[Any]:
    request = command_pb2.ListDeliveriesRequest(name=name)
    return list((await controller.stub.ListDeliveries(request)).deliveries)


async def wait_for_delivery(controller: Controller, name: str, state: int, node: str = "n1") -> Any:
    """Waits until a delivery reaches a state, and returns it."""
    async with asyncio.timeout(60):
        while True:
            for delivery in await list_deliveries(controller, name):
                if delivery.node == node and delivery.state == state:
                    return delivery
            await asyncio.sleep(0.02)


def success_result(command_id: str, **output: Any) -> nodelink_pb2.CommandResult:
    given = Struct()
    given.update(output)
    return nodelink_pb2.CommandResult(command_id=command_id, state=SUCCEEDED, output=given)
