"""Tests the distribution of trust bundles to many agents."""

import asyncio
from unittest.mock import MagicMock, Mock

from controller.nodelink.trust_updates import AGENTS_PER_S, TrustUpdates
from controller.scheduling.tasks import cancel_and_wait
from souverix.v1.trust_pb2 import TrustBundle
from tests.support.clock import Clock


async def test_links_are_scanned_once_per_bundle_despite_frequent_rechecks(clock: Clock) -> None:
    agents = [Mock() for _ in range(2 * AGENTS_PER_S + 1)]
    links, authenticator = MagicMock(), Mock(on_recheck=[])
    links.__iter__.return_value = agents
    task = asyncio.create_task(TrustUpdates(links, authenticator).run())
    [recheck] = authenticator.on_recheck
    for root in (b"old", *[b"new"] * 10):
        authenticator.trust_bundle.return_value = TrustBundle(roots=[root])
        recheck()
        await clock.advance(seconds=0.5)
    await cancel_and_wait(task)
    assert all(agent.sent_trust == TrustBundle(roots=[b"new"]) for agent in agents)
    assert links.__iter__.call_count == 2
