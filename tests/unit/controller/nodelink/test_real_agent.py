"""Tests reports, commands and failover with a real agent."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

from google.protobuf.struct_pb2 import Struct

from controller.nodelink.command_dispatch import Dispatcher
from controller.nodelink.link import Link
from controller.nodelink.reports import get_inventory_chunk_digests
from souverix.agent.v1 import nodelink_pb2
from souverix.v1 import connectivity_pb2, node_pb2
from tests.support.builders.components import app_state
from tests.unit.controller.agent_controllers import ControllerDirectory
from tests.unit.controller.nodelink.command_steps import (
    AT_MOST_ONCE,
    SUCCEEDED,
    get_command,
    issue_command,
    list_deliveries,
    wait_for_delivery,
)
from tests.unit.controller.nodelink.drift_steps import declare_version, set_drift_correction, write_records
from tests.unit.controller.nodelink.real_agents import record, transfer_leadership
from tests.unit.node.agent_fixtures import NODE, running_agent
from tools.lab.waiting import until

LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE


async def test_agent_enrolls_reports_and_runs_commands(tmp_path: Path) -> None:
    document = Struct()
    document.update({"mode": "strict"})
    directory = ControllerDirectory(tmp_path / "controller", enrollment="open")
    async with directory.serve() as controller, running_agent(tmp_path / "agent", controller.address):
        await until(lambda: record(controller, "actual_state") is not None)
        assert record(controller, "node_spec").kind == node_pb2.NODE_KIND_EDGE
        assert record(controller, "inventory").hostname == NODE
        chunks = get_inventory_chunk_digests(record(controller, "inventory"))
        assert chunks
        assert await controller.host.node_links.link_manager.blobs.missing(chunks) == []
        await until(lambda: (link := record(controller, "link_state")) and link.mode == LIVE)

        ping = await issue_command(controller, NODE, semantics=AT_MOST_ONCE)
        assert (await wait_for_delivery(controller, ping.name, SUCCEEDED, NODE)).attempts == 1
        assert (await get_command(controller, ping.name)).done
        override = node_pb2.DesiredState(components={"app": node_pb2.ComponentSpec(configuration=document)})
        await write_records(controller, f"nodes/{NODE}", desired_state=override)
        await until(lambda: app_state(record(controller, "actual_state")).configuration == document)
        await until(lambda: controller.host.node_links.links.get(NODE).rtt_s is not None)


async def test_an_agent_follows_its_controller_to_the_next_leader(tmp_path: Path) -> None:
    directory = ControllerDirectory(tmp_path / "controller", enrollment="open")
    async with (
        directory.serve("r1") as first,
        directory.serve("r2", standby=True) as second,
        running_agent(tmp_path / "agent", first.address, second.address),
    ):
        await until(lambda: record(first, "actual_state") is not None)
        before = await issue_command(first, NODE)
        done = await wait_for_delivery(first, before.name, SUCCEEDED, NODE)
        await transfer_leadership(first, second)
        await until(lambda: second.host.node_links.links.get(NODE) is not None)
        assert second.replica.journal().fencing_token > 1
        after = await issue_command(second, NODE)
        await wait_for_delivery(second, after.name, SUCCEEDED, NODE)
        assert (await list_deliveries(second, before.name))[0].attempts == done.attempts


async def test_new_link_resends_nothing_that_the_agent_already_has(tmp_path: Path) -> None:
    directory = ControllerDirectory(tmp_path / "controller", enrollment="open")
    async with directory.serve() as controller, running_agent(tmp_path / "agent", controller.address):
        links, kinds = controller.host.node_links.links, []
        await until(lambda: record(controller, "actual_state") is not None)
        await set_drift_correction(controller)
        await declare_version(controller, "", log="info")
        await until(lambda: app_state(record(controller, "actual_state")).config_hash)
        with patch.object(Dispatcher, "on_result") as lost_answer:
            ping = await issue_command(controller, NODE)
            await until(lambda: lost_answer.called)
        await controller.clock.advance(seconds=3)

        def send(link: Link, frame: Any, original: Any = Link.send) -> Any:
            kinds.append(frame.WhichOneof("kind"))
            return original(link, frame)

        with patch.object(Link, "send", send):
            links.close_all(nodelink_pb2.LINK_END_UNSPECIFIED, "test", "a cut")
            assert (await wait_for_delivery(controller, ping.name, SUCCEEDED, NODE)).attempts == 1
            await controller.clock.advance(seconds=3)
        assert "welcome" in kinds
        assert not {"command", "desired_state"}.intersection(kinds)
