"""Runs a real agent in the process of a test."""

import asyncio
from typing import Any

from federation.events.codec import ASPECTS
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tests.unit.node.agent_fixtures import NODE
from tools.lab.waiting import until


def record(controller: Controller, aspect: str) -> Any:
    return controller.body(ROOT, f"nodes/{NODE}", ASPECTS[aspect])


async def transfer_leadership(first: Controller, second: Controller) -> None:
    """Makes `second` the leader in place of `first`."""
    first.host.node_links.stop()
    first.replica.is_lease_valid = lambda: False
    first.replica.log.campaign = _never
    await first.log.leases[-1].release()
    await until(lambda: second.host.node_links.link_manager.is_serving)


async def _never(candidate_id: str, ttl_s: float) -> Any:
    await asyncio.Event().wait()
