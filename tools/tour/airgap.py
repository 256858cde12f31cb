"""Step: an air-gapped island gets a command in one file and returns the result in another."""

from __future__ import annotations

import re
from pathlib import Path

from souverix.client import AsyncClient
from souverix.v1 import command_pb2, controller_pb2, node_pb2
from tools.tour.questions import fetch_deliveries, fetch_node, fetch_peers, issue_command
from tools.tour.shell import display_path, program, run_checked, souverixctl
from tools.tour.stage import GLOBAL, ISLAND, ISLAND_NODE, REGION_B, CheckResult, TourEnvironment, expect, new_request_id

#: Part of the output of an import if the file's events were new.
APPLIED = re.compile(r"\bAPPLIED\b")

SUCCEEDED = command_pb2.DELIVERY_STATE_SUCCEEDED


async def cross_the_gap(stage: TourEnvironment) -> str:
    """Bootstraps the island with a first bundle exchange, and then sends a command and collects its result."""
    top, island = stage.client(GLOBAL), stage.client(ISLAND)
    stick = Stick(stage)
    stage.federation.start_agent(ISLAND, ISLAND_NODE)
    stage.remember_processes()
    stage.display.say("First, a bundle exchange joins the island to the federation and reports its node to the region.")
    await stick.carry(REGION_B, ISLAND, quiet=True)
    await stage.until(f"waiting for {ISLAND_NODE} to report to {ISLAND}", lambda: _reported(island))
    await stick.carry(ISLAND, REGION_B, quiet=True)
    _, took_s = await stage.until(f"waiting for {ISLAND_NODE} to appear at {GLOBAL}", lambda: _reported(top))
    stage.display.happened(f"node {ISLAND_NODE} in {ISLAND} is visible at {GLOBAL}", took_s)

    ping = command_pb2.Action(ping=command_pb2.Ping(payload=f"hello from {GLOBAL}, by file"))
    targets = command_pb2.Targets(nodes=[ISLAND_NODE])
    command = await issue_command(top, targets, ping, new_request_id("ping"))
    await stage.until("waiting for the command to reach the region", lambda: _known(stage.client(REGION_B), command))
    stage.display.happened(f"issued a command for {ISLAND_NODE} at {GLOBAL}; it is queued at {REGION_B}")
    out = await stick.carry(REGION_B, ISLAND, look=True)
    _, done_s = await stage.until(f"waiting for {ISLAND_NODE} to run the command", lambda: _succeeded(island, command))
    stage.display.happened(f"{ISLAND_NODE} ran the command, and the island recorded the result", done_s)
    seen = await _succeeded(top, command)
    expect(seen.value is None, f"the result reached {GLOBAL} before the bundle was imported")
    back = await stick.carry(ISLAND, REGION_B)
    ended, up_s = await stage.until(f"waiting for the result to reach {GLOBAL}", lambda: _succeeded(top, command))
    answer = str(ended.output["payload"])
    expect(answer == ping.ping.payload, f"the node answered {answer!r}")
    stage.display.happened(f"{GLOBAL} received the result: {answer!r}", up_s)
    await _check_no_link(stage)
    return f"command sent in {out.name}, result returned in {back.name}"


class Stick:
    """The USB stick that is carried between the island and its region."""

    def __init__(self, stage: TourEnvironment) -> None:
        self._stage = stage
        self._directory = stage.federation.directory / "stick"

    async def carry(self, source: str, to: str, *, quiet: bool = False, look: bool = False) -> Path:
        """Exports a file on one side and imports it on the other.

        With `look`, it is inspected and verified in between.
        """
        stage, before = self._stage, set(self._directory.glob("*.svxb"))
        audience = stage.federation.plan(to).controller
        out = display_path(self._directory)
        export = f"{souverixctl(stage, source)} bundle export --to {audience} --out {out}"
        await run_checked(stage, export, quiet=quiet)
        [path] = set(self._directory.glob("*.svxb")) - before
        if look:
            bundle, key = f"{program('souverixctl')} bundle", stage.federation.public_key(source)
            await run_checked(stage, f"{bundle} inspect {display_path(path)}")
            output = await run_checked(stage, f"{bundle} verify {display_path(path)} --exporter-key {key}")
            expect("valid" in output, f"bundle verification failed: {output}")
        bring = f"{souverixctl(stage, to)} bundle import --yes {display_path(path)}"
        output = await run_checked(stage, bring, quiet=quiet)
        expect(bool(APPLIED.search(output)), f"the bundle was not applied: {output}")
        if quiet:
            stage.display.happened(output)
        return path


async def _reported(client: AsyncClient) -> CheckResult[node_pb2.Node]:
    """The node, once it has reported its inventory. Raises `ApiError` while it is unknown."""
    node = await fetch_node(client, ISLAND_NODE)
    seen = "has reported" if node.HasField("inventory") else "has not reported yet"
    return CheckResult(f"{ISLAND_NODE} {seen}", node if node.HasField("inventory") else None)


async def _known(client: AsyncClient, command: command_pb2.Command) -> CheckResult[command_pb2.Command]:
    """The command as a controller knows it. Raises `ApiError` while it is unknown."""
    reply = await client.call(command_pb2.GetCommandRequest(name=command.name))
    return CheckResult(reply.command.name, reply.command)


async def _succeeded(client: AsyncClient, command: command_pb2.Command) -> CheckResult[command_pb2.Delivery]:
    delivery = (await fetch_deliveries(client, command.name))[0]
    state = command_pb2.DeliveryState.Name(delivery.state).removeprefix("DELIVERY_STATE_")
    return CheckResult(f"command state: {state}", delivery if delivery.state == SUCCEEDED else None)


async def _check_no_link(stage: TourEnvironment) -> None:
    """Checks that the region never had a link to the island."""
    peer = (await fetch_peers(stage.client(REGION_B)))[stage.federation.plan(ISLAND).controller]
    expect(
        peer.state == controller_pb2.PEER_STATE_DISCONNECTED and not peer.HasField("last_seen_time"),
        f"{REGION_B} unexpectedly connected to {ISLAND}: {peer}",
    )
    stage.display.happened(f"{REGION_B} was never connected to {ISLAND}")
