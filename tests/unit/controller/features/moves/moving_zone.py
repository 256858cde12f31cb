"""A zone that moves from region a to region b, with real controllers and sessions."""

import asyncio
from typing import Any

import grpc
import pytest

from controller.features.moves.switch import DomainMoved, complete_switch
from controller.replica.node_rules import get_current_freshness
from federation.state.moves import get_known_moves
from souverix.v1 import (
    artifact_pb2,
    attention_pb2,
    audit_pb2,
    command_pb2,
    domain_pb2,
    endorsement_pb2,
    move_pb2,
    node_pb2,
    policy_pb2,
    rollout_pb2,
)
from tests.unit.controller.harness import PRINCIPAL, Controller
from tests.unit.controller.linked_federation import ControllerTree, TreeController
from tools.lab.waiting import DEADLINE_S, until

MODULES = (
    endorsement_pb2,
    artifact_pb2,
    move_pb2,
    node_pb2,
    policy_pb2,
    domain_pb2,
    command_pb2,
    rollout_pb2,
    audit_pb2,
    attention_pb2,
)
MOVE = {"domain": "zone", "parent": "b", "successor": "zone-b"}


async def call_rpc(controller: Controller, method: str, user: str = "", **fields: Any) -> Any:
    kind = next(getattr(m, f"{method}Request") for m in MODULES if hasattr(m, f"{method}Request"))
    metadata = (("souverix-principal", user),) if user else PRINCIPAL
    return await getattr(controller.stub, method)(kind(**fields), timeout=DEADLINE_S, metadata=metadata)


async def rpc_error_text(controller: Controller, method: str, user: str = "", **fields: Any) -> str:
    with pytest.raises(grpc.aio.AioRpcError) as exc_info:
        await call_rpc(controller, method, user, **fields)
    return f"{exc_info.value.code().name}: {exc_info.value.details()}"


async def wait_for_move(root: Controller, expected_text: str) -> move_pb2.Move:
    """Waits until the move of the zone is in a phase, or waits for something."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            with root.replica.changes.subscribe() as commits:
                move: move_pb2.Move = (await call_rpc(root, "GetMove", domain="zone")).move
                if expected_text in f"{move_pb2.MovePhase.Name(move.phase)} {move.waiting_for}":
                    return move
                await commits.next(timeout_s=0.2)


async def wait_until_in_sync(root: Controller, domain: str) -> None:
    await until(lambda: get_current_freshness(root.replica).is_reachable(domain), f"the link of {domain}")


async def wait_until_stopped_for_switch(zone: Controller) -> None:
    assert isinstance(await asyncio.wait_for(asyncio.shield(zone.host.failure), DEADLINE_S), DomainMoved)
    await zone.stop()


async def start_successor(tree: ControllerTree, former: str = "zone") -> Controller:
    """Starts the successor, as a controller process does after its replica has stopped with `DomainMoved`."""
    config = complete_switch(tree[former].config)
    successor = tree.places[config.controller.domain] = TreeController(config, tree[former].signer)
    await successor.start()
    return successor


async def move_zone(tree: ControllerTree) -> Controller:
    """Moves the zone, and returns its successor."""
    await call_rpc(tree["global"], "StartMove", **MOVE)
    await wait_until_stopped_for_switch(tree["zone"])
    successor = await start_successor(tree)
    await wait_for_move(tree["global"], "DONE")
    return successor


async def wait_until_move_closed(root: Controller) -> None:
    """Waits until no former parent can write for a successor."""
    await until(lambda: not any(m.open_writers for m in get_known_moves(root.state)), "the ends")
