"""Registers simulated nodes and triggers their upgrades, using the public API like any other client."""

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
"""The API's limit on nodes per batch request."""

CALL_TIMEOUT_S = 30.0

POLL_INTERVAL_S = 2.0
"""The interval between checks for new desired versions."""

MAX_CHECKED_NODES = 200
"""The maximum number of drifting nodes to check per poll. The rest are handled by later polls."""

USER = "fleet-generator"
"""The user that the simulator calls the API as. With RBAC, this user needs a role in the domain."""

_PRINCIPAL = (("souverix-principal", f"user:{USER}"),)


class RegistrationFailed(OperatorActionRequired):
    """Registering the simulated nodes failed."""


async def register(
    controllers: Sequence[str], specs: Mapping[str, node_pb2.NodeSpec], log: EventLog, tls: ClientTls | None = None
) -> None:
    """Creates any nodes that do not exist yet. Raises RegistrationFailed.

    Args:
        controllers: The addresses to try, until one accepts the request.
        specs: The node specs by node ID.
        log: Receives an entry on success.
        tls: The user's TLS settings, or None for plaintext.
    """
    items = [node_pb2.CreateNodeRequest(node_id=node, spec=spec) for node, spec in specs.items()]

    async def create(connection: Connection) -> None:
        stub = node_pb2_grpc.NodeServiceStub(connection.channel)
        for offset in range(0, len(items), BATCH_ITEMS):
            request = node_pb2.BatchCreateNodesRequest(items=items[offset : offset + BATCH_ITEMS])
            reply = await stub.BatchCreateNodes(request, timeout=CALL_TIMEOUT_S, metadata=_PRINCIPAL)
            for result in reply.results:
                if result.status.code not in (code_pb2.OK, code_pb2.ALREADY_EXISTS):
                    raise RegistrationFailed(f"{result.name}: {result.status.message}")
        log.info("registered", nodes=len(specs), controller=connection.route.address)

    try:
        async with Dialer() as dialer:
            await dialer.call_with_failover(controllers, tls, create)
    except grpc.aio.AioRpcError as error:
        cause = f"{error.code().name} {error.details()}"
        raise RegistrationFailed(
            f"failed to register the nodes: {cause}; omit --register to let them enroll instead"
        ) from error


async def follow_versions(
    controllers: Sequence[str],
    upgrade: Callable[[str, str], Awaitable[None]],
    nodes: frozenset[str],
    component: str,
    log: EventLog,
    get_tls: Callable[[], ClientTls | None] = lambda: None,
) -> None:
    """Polls until cancelled, calling `upgrade(node, version)` for any of `nodes` whose `component` needs an upgrade.

    `upgrade` may be called repeatedly for a node until the node reports the new version.
    """

    async def follow(connection: Connection) -> None:
        stub = node_pb2_grpc.NodeServiceStub(connection.channel)
        while True:
            await _check_versions(stub, upgrade, nodes, component)
            await asyncio.sleep(POLL_INTERVAL_S)

    async with Dialer() as dialer:
        while True:
            try:
                await dialer.call_with_failover(controllers, get_tls(), follow)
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
    for summary in page.nodes:
        node = summary.name.removeprefix("nodes/")
        if node not in nodes:
            continue
        get_request = node_pb2.GetNodeRequest(name=summary.name)
        twin = (await stub.GetNode(get_request, timeout=CALL_TIMEOUT_S, metadata=_PRINCIPAL)).node
        field = f"components.{component}.target_version"
        is_assigned = not any(field in delay.fields for delay in twin.drift.delays)
        for drift in twin.drift.version_drifts:
            if drift.component == component and is_assigned:
                await upgrade(node, drift.desired)
