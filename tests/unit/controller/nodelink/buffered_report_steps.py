"""Sends the reports that a relay has stored for a node."""

from typing import Any

import pytest

from souverix.agent.v1 import nodelink_pb2, relay_pb2
from tests.unit.controller.agent_controllers import recorded_of
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedRelay, sign_report_batch


@pytest.fixture
async def behind(controller: Controller, relay: ScriptedRelay) -> None:
    """Connects the node n1 through the relay, and disconnects it again."""
    await relay.connect_node(0, "n1")
    await recorded_of(controller, "n1")
    await relay.close(0)
    assert (await relay.receive_for_node(0)).HasField("closed")


def buffered_reports(
    *reports: nodelink_pb2.Report, node: str = "n1", source: str = "s-n1", **fields: Any
) -> relay_pb2.BufferedReports:
    """Returns agent-signed reports, as a relay buffers them."""
    batch = sign_report_batch(node, source, *reports, **fields)
    return relay_pb2.BufferedReports(node=node, source=source, batch=batch)


async def send_buffered_reports(relay: ScriptedRelay, buffered: relay_pb2.BufferedReports) -> Any:
    await relay.send(buffered_reports=buffered)
    return await relay.receive_kind("buffered_reports")
