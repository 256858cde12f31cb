"""Tests the link status of a zone that always has reports waiting for the next batch."""

import asyncio
import itertools
from collections.abc import AsyncIterator

import pytest

from controller.scheduling.tasks import cancel_and_wait
from federation.events.aspects import ACTUAL_STATE
from federation.events.identifiers import Key
from federation.sync.pacing import BURST
from souverix.v1 import controller_pb2, node_pb2
from tests.support.builders.components import running_app
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.linked_federation import ControllerTree

pytestmark = pytest.mark.federation

REPORT = Key("zone", "nodes/n1", ACTUAL_STATE)


@pytest.fixture
async def zone(tree: ControllerTree) -> AsyncIterator[Controller]:
    """A zone that commits twenty reports per second."""
    tree.add("global")
    zone = tree.add("zone", "global")
    await tree.start()
    await zone.create_node("n1", "zone")
    is_paced = asyncio.Event()

    async def report() -> None:
        for number in itertools.count():
            state = node_pb2.ActualState(components=running_app(str(number)))
            await zone.write(REPORT, state, "node:n1")
            if number > 2 * BURST:
                is_paced.set()
            await zone.clock.advance(seconds=0.05)

    reporting = asyncio.create_task(report())
    await is_paced.wait()
    yield zone
    await cancel_and_wait(reporting)


async def test_link_is_live(zone: Controller) -> None:
    (parent,) = (await zone.api.list_peers(controller_pb2.ListPeersRequest(), as_caller())).peers
    assert zone.links.peers()[0].debt.events > 0
    assert parent.state == controller_pb2.PEER_STATE_LIVE


async def test_sync_now_completes(zone: Controller) -> None:
    request = controller_pb2.SyncNowRequest(timeout={"seconds": 20})
    replies = [reply async for reply in zone.api.sync_now(request, as_caller())]
    assert replies[-1].in_sync
