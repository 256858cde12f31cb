"""Tests routing of tunnels to children, and which child may attach."""

from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from controller.auth.caller import Caller
from controller.errors.exceptions import ServiceError
from controller.features.tunnels.api import MAX_TUNNELS_PER_CALLER, TunnelService
from souverix.agent.v1 import tunnel_link_pb2
from souverix.v1 import node_pb2, tunnel_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import ScriptedChild, run_controller_tree
from tools.lab.waiting import until


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    async with run_controller_tree(tmp_path) as tree:
        root = tree.add("global")
        tree.add("zone", "global", master="global-control")
        await root.start()
        await until(lambda: "zone" in root.state.authority.records)
        await root.stub.CreateNode(node_pb2.CreateNodeRequest(node_id="n1", domain="zone"))
        yield root


async def connect_child(root: Controller, **hello: Any) -> ScriptedChild:
    child = ScriptedChild(root, "zone-control", "zone")
    await child.begin(**hello)
    return child


async def open_tunnel(root: Controller) -> Any:
    call = root.stub.ForwardPort()
    await call.write(tunnel_pb2.ForwardPortRequest(node="n1", port="ssh"))
    return call


async def test_error_identifies_a_child_that_syncs_periodically(root: Controller) -> None:
    child = await connect_child(root, sync_interval_ms=60_000)
    with pytest.raises(grpc.aio.AioRpcError, match="no continuous link to zone-control"):
        await (await open_tunnel(root)).read()
    child.call.cancel()


async def test_controller_without_rbac_does_not_claim_to_have_checked_the_role(root: Controller) -> None:
    child = await connect_child(root)
    call = await open_tunnel(root)
    assert not (await child.receive("tunnel")).role_checked
    call.cancel()


async def test_only_the_requested_child_can_attach_and_only_once(root: Controller) -> None:
    child = await connect_child(root)
    call = await open_tunnel(root)
    asked = await child.receive("tunnel")

    async def attach(name: str = "zone-control", of: str = "zone", node: str = "n1", id: bytes = asked.id) -> None:
        async def requests() -> AsyncIterator[tunnel_link_pb2.AttachTunnelRequest]:
            yield tunnel_link_pb2.AttachTunnelRequest(node=node, id=id)

        caller = Caller(f"controller:{name}", "", issued_by=of)
        async with aclosing(root.host.get(TunnelService).attach_tunnel(requests(), caller)) as responses:
            await anext(responses)

    for wrong in (attach("other"), attach(of="other"), attach(node="n2"), attach(id=bytes(16))):
        with pytest.raises(ServiceError, match="no pending tunnel"):
            await wrong
    await attach()
    with pytest.raises(ServiceError, match="no pending tunnel"):
        await attach()
    with pytest.raises(grpc.aio.AioRpcError, match="lost its connection to zone-control"):
        await call.read()


async def test_tunnels_are_limited_per_caller_and_close_when_the_node_moves(root: Controller) -> None:
    child, calls = await connect_child(root), []
    for _ in range(MAX_TUNNELS_PER_CALLER):
        calls.append(await open_tunnel(root))
        await child.receive("tunnel")
    with pytest.raises(grpc.aio.AioRpcError, match="close a tunnel and retry"):
        await (await open_tunnel(root)).read()
    await root.stub.MoveNode(node_pb2.MoveNodeRequest(name="nodes/n1", domain="global"))
    for call in calls:
        with pytest.raises(grpc.aio.AioRpcError, match="n1 is not in domain zone"):
            await call.read()
