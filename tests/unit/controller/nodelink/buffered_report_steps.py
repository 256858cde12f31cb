"""Sends the reports that a relay has stored for a node."""

from __future__ import annotations

from typing import Any

import pytest

from souverix.agent.v1 import nodelink_pb2, relay_pb2
from tests.unit.controller.agent_controllers import recorded_of
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedRelay, batch_of


@pytest.fixture
async def behind(served: Controller, relay: ScriptedRelay) -> None:
    """The node n1 came through the relay, and is away."""
    await relay.bring(0, "n1")
    await recorded_of(served, "n1")
    await relay.close(0)
    assert (await relay.hear_node(0)).HasField("closed")


def buffered_reports(
    *reports: nodelink_pb2.Report, node: str = "n1", source: str = "s-n1", **fields: Any
) -> relay_pb2.BufferedReports:
    """What a relay kept of a node, as the node's agent signed it."""
    batch = batch_of(node, source, *reports, **fields)
    return relay_pb2.BufferedReports(node=node, source=source, batch=batch)


async def answered(relay: ScriptedRelay, said: relay_pb2.BufferedReports) -> Any:
    await relay.say(buffered_reports=said)
    return await relay.hear_kind("buffered_reports")
