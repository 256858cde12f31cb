"""The operator of a simulated fleet: registers its nodes, and starts upgrades to declared versions.

It calls the fleet service like any other client.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence

import grpc
import grpc.aio
from google.rpc import code_pb2

from souverix.dial.dialer import Connection, Dialer
from souverix.node.errors import OperatorActionRequired
from souverix.node.logs import EventLog
from souverix.trust.channels import ClientTls
from souverix.v1 import node_pb2, node_pb2_grpc

BATCH_ITEMS = 500
"""Most nodes registered in one call, by the protocol."""

CALL_TIMEOUT_S = 30.0

POLL_INTERVAL_S = 2.0
"""Seconds between two checks for declared versions."""

MAX_CHECKED_NODES = 200
"""Most drifting nodes checked each time; the others follow later."""

USER = "fleet-generator"
"""The user who makes these calls. With RBAC, this user needs a role in the domain."""

_PRINCIPAL = (("souverix-principal", f"user:{USER}"),)


class NotRegistered(OperatorActionRequired):
    """The controller did not register the fleet."""


async def register(
    controllers: Sequence[str],
    specs: Mapping[str, node_pb2.NodeSpec],
    log: EventLog,
    tls: ClientTls | None = None,
) -> None:
    """Registers nodes that are not known yet, at the first controller that accepts them. Raises NotRegistered."""
    items = [node_pb2.CreateNodeRequest(node_id=node, spec=spec) for node, spec in specs.items()]

    async def create(connection: Connection) -> None:
        stub = node_pb2_grpc.NodeServiceStub(connection.channel)
        for at in range(0, len(items), BATCH_ITEMS):
            request = node_pb2.BatchCreateNodesRequest(items=items[at : at + BATCH_ITEMS])
            answer = await stub.BatchCreateNodes(
                request, timeout=CALL_TIMEOUT_S, metadata=_PRINCIPAL
            )
            for result in answer.results:
                if result.status.code not in (code_pb2.OK, code_pb2.ALREADY_EXISTS):
                    raise NotRegistered(f"{result.name}: {result.status.message}")
        log.info("registered", nodes=len(specs), controller=connection.route.address)

    try:
        async with Dialer() as dialer:
            await dialer.ask(controllers, tls, create)
    except grpc.aio.AioRpcError as error:
        cause = f"{error.code().name} {error.details()}"
        raise NotRegistered(
            f"the fleet cannot be registered: {cause}; leave out --register to enroll"
        ) from error


async def follow_versions(
    controllers: Sequence[str],
    upgrade: Callable[[str, str], Awaitable[None]],
    nodes: frozenset[str],
    component: str,
    log: EventLog,
    tls_now: Callable[[], ClientTls | None] = lambda: None,
) -> None:
    """Calls `upgrade(node, version)` for each of `nodes` whose `component` lacks its assigned version, until cancelled.

    It may be called again for a node whose upgrade is not reported yet.
    """

    async def follow(connection: Connection) -> None:
        stub = node_pb2_grpc.NodeServiceStub(connection.channel)
        while True:
            await _check_versions(stub, upgrade, nodes, component)
            await asyncio.sleep(POLL_INTERVAL_S)

    async with Dialer() as dialer:
        while True:
            try:
                await dialer.ask(controllers, tls_now(), follow)
            except grpc.aio.AioRpcError as error:
                addresses = ",".join(controllers)
                log.warning("version_check_failed", controller=addresses, cause=error.code().name)
            await asyncio.sleep(POLL_INTERVAL_S)


async def _check_versions(
    stub: node_pb2_grpc.NodeServiceStub,
    upgrade: Callable[[str, str], Awaitable[None]],
    nodes: frozenset[str],
    component: str,
) -> None:
    request = node_pb2.ListNodesRequest(
        filter="drift.state = DRIFTING", order_by="drift.score desc", page_size=MAX_CHECKED_NODES
    )
    request.read_mask.paths.append("name")
    page = await stub.ListNodes(request, timeout=CALL_TIMEOUT_S, metadata=_PRINCIPAL)
    for listed in page.nodes:
        node = listed.name.removeprefix("nodes/")
        if node not in nodes:
            continue
        get = node_pb2.GetNodeRequest(name=listed.name)
        twin = (await stub.GetNode(get, timeout=CALL_TIMEOUT_S, metadata=_PRINCIPAL)).node
        field = f"components.{component}.target_version"
        is_assigned = not any(field in delay.fields for delay in twin.drift.delays)
        for drift in twin.drift.version_drifts:
            if drift.component == component and is_assigned:
                await upgrade(node, drift.desired)
