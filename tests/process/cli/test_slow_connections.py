"""The Python client over slow and silent TCP connections."""

from souverix.client import AsyncClient, Context
from souverix.v1 import node_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController
from tools.lab.tcp_proxy import TcpProxy


async def test_high_latency_controller_is_reached_on_the_first_attempt(
    serve: Serve, controller: ScriptedController
) -> None:
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=node_pb2.Node(id="n1")))
    port = int((await serve(controller)).rpartition(":")[2])
    async with TcpProxy("127.0.0.1", port) as link:
        link.delay(round_trip_s=0.6)
        async with AsyncClient(Context(server=link.endpoint, retry_for_s=0)) as client:
            assert (await client.call(node_pb2.GetNodeRequest(name="nodes/n1"))).node.id == "n1"


async def test_unresponsive_address_leaves_time_to_try_the_next(serve: Serve, controller: ScriptedController) -> None:
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=node_pb2.Node(id="n1")))
    address = await serve(controller)
    async with TcpProxy("127.0.0.1", int(address.rpartition(":")[2])) as silent:
        silent.swallow_replies()
        context = Context(server=f"{silent.endpoint},{address}", timeout_s=3)
        async with AsyncClient(context) as client:
            assert (await client.call(node_pb2.GetNodeRequest(name="nodes/n1"))).node.id == "n1"


async def test_response_can_exceed_the_timeout_while_data_is_arriving(
    serve: Serve, controller: ScriptedController
) -> None:
    large = node_pb2.GetNodeResponse(node=node_pb2.Node(id="n" * 100_000))
    controller.on(node_pb2.GetNodeRequest, large)
    async with TcpProxy("127.0.0.1", int((await serve(controller)).rpartition(":")[2])) as link:
        link.slow(50_000)
        async with AsyncClient(Context(server=link.endpoint, timeout_s=1)) as client:
            assert await client.call(node_pb2.GetNodeRequest(name="nodes/n1")) == large
