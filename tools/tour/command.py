"""Step: sends a command from global to this host's agent, and reads the host's inventory at global."""

from __future__ import annotations

import json
import os
from datetime import UTC, datetime

from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient
from souverix.v1 import command_pb2, node_pb2, observation_pb2
from tools.lab.display import duration
from tools.tour.questions import download, fetch_deliveries, fetch_node, issue_command, watch_command
from tools.tour.stage import (
    GLOBAL,
    REAL_NODE,
    TREE,
    ZONE_A1,
    CheckResult,
    StepFailed,
    TourEnvironment,
    expect,
    new_request_id,
)

MIB = 1024 * 1024


async def command_from_global(stage: TourEnvironment) -> str:
    """Pings this host from global, refreshes its inventory, and reads the inventory at global."""
    client = stage.client(GLOBAL)
    payload = f"hello from {GLOBAL}"
    ping = command_pb2.Action(ping=command_pb2.Ping(payload=payload))
    [pinged], took_s = await run_command(stage, client, REAL_NODE, ping)
    answer = pinged.output
    expect(answer["payload"] == payload, f"the node answered {answer['payload']!r}")
    stage.display.happened(f"ping: {GLOBAL} received the reply", took_s)
    await _show_timeline(stage, client, pinged, took_s)

    refresh = command_pb2.Action(refresh_inventory=command_pb2.RefreshInventory())
    [refreshed], refresh_s = await run_command(stage, client, REAL_NODE, refresh)
    observed = str(refreshed.output["observe_time"])
    stage.display.happened("refresh-inventory: the agent collected this host's inventory", refresh_s)
    node, _ = await stage.until(
        f"waiting for the new inventory to reach {GLOBAL}", lambda: _inventory_since(client, observed)
    )
    await _show_host(stage, client, node)
    return f"the ping round trip to the edge took {duration(took_s)}"


async def run_command(
    stage: TourEnvironment, client: AsyncClient, target: str, action: command_pb2.Action
) -> tuple[list[command_pb2.Delivery], float]:
    """Runs `action` on `target`, which is a node or a domain, and waits for the results.

    Returns the deliveries and the elapsed seconds. Raises `StepFailed` unless every node succeeds.
    """
    kind = str(action.WhichOneof("action")).replace("_", "-")
    is_node = all(target != plan.domain for plan in TREE)
    targets = command_pb2.Targets(nodes=[target] if is_node else [], domain="" if is_node else target)
    with stage.display.waiting(f"running {kind} on {target}") as line:
        command = await issue_command(client, targets, action, new_request_id(kind))
        async for done in watch_command(client, command.name):
            total = command.target_count
            line.show(f"running {kind} on {target}: {done}/{total} nodes", done / total if total else None)
        took_s = line.elapsed_s
    deliveries = await fetch_deliveries(client, command.name)
    for delivery in deliveries:
        state = command_pb2.DeliveryState.Name(delivery.state)
        expect(
            delivery.state == command_pb2.DELIVERY_STATE_SUCCEEDED,
            f"{kind} failed on {delivery.node}: {state} {delivery.reason} {delivery.error_message}",
        )
    return deliveries, took_s


async def _show_timeline(
    stage: TourEnvironment, client: AsyncClient, delivery: command_pb2.Delivery, took_s: float
) -> None:
    """Shows the command's timeline, in milliseconds since it was issued. All hops share this machine's clock."""
    request = command_pb2.GetCommandRequest(name=f"commands/{delivery.command_id}")
    command = (await client.call(request)).command
    began = _to_datetime(command.issue_time)
    zone = stage.federation.plan(ZONE_A1).controller
    places = (
        ("issued", command.issuing_controller, began),
        ("dispatch recorded", zone, _to_datetime(delivery.dispatch_time)),
        ("received", REAL_NODE, _parse_time(str(delivery.output["receive_time"]))),
        ("answered", REAL_NODE, _parse_time(str(delivery.output["answer_time"]))),
        ("result recorded", zone, _to_datetime(delivery.update_time)),
    )
    rows = [(what, where, f"+{(moment - began).total_seconds() * 1000:.0f} ms") for what, where, moment in places]
    rows.append(("result received", command.issuing_controller, f"+{took_s * 1000:.0f} ms"))
    stage.display.table(("EVENT", "LOCATION", "ELAPSED"), rows)


async def _inventory_since(client: AsyncClient, observed: str) -> CheckResult[node_pb2.Node]:
    node = await fetch_node(client, REAL_NODE)
    seen_time = node.inventory.observe_time.ToJsonString()
    fresh = _parse_time(seen_time) >= _parse_time(observed)
    return CheckResult(f"the latest inventory of {REAL_NODE} at {GLOBAL} is from {seen_time}", node if fresh else None)


async def _show_host(stage: TourEnvironment, client: AsyncClient, node: node_pb2.Node) -> None:
    inventory = node.inventory
    host = os.uname()
    expect(inventory.hostname == host.nodename, f"expected hostname {host.nodename} in the inventory: {inventory}")
    expect(host.release in inventory.kernel, f"expected kernel {host.release} in the inventory: {inventory}")
    value = next((v for v in inventory.blobs if v.name == "packages"), None)
    if value is None:
        raise StepFailed(f"the inventory of {REAL_NODE} has no package list")
    content, took_s = await stage.until(
        f"waiting for the package list to reach {GLOBAL}", lambda: _downloaded(client, value)
    )
    packages = json.loads(content)
    storage = sum(filesystem.capacity_bytes for filesystem in inventory.filesystems)
    rows = [
        ("host", f"{inventory.hostname}, {inventory.architecture}"),
        ("processor", f"{inventory.cpu.model}, {inventory.cpu.logical_processors} logical CPUs"),
        ("memory, storage", f"{inventory.memory_bytes // MIB} MiB, {storage // MIB} MiB"),
        ("system", f"{inventory.os.name} {inventory.os.version}, {inventory.kernel}"),
        (
            "packages",
            f"{len(packages['debian'])} Debian, {len(packages['python'])} Python; "
            f"{len(content)} bytes, {value.digest[:19]}…",
        ),
    ]
    stage.display.table((REAL_NODE.upper(), f"INVENTORY AT {GLOBAL.upper()}"), rows)
    stage.display.happened("downloaded the package list from global and verified its digest", took_s)


async def _downloaded(client: AsyncClient, value: observation_pb2.BlobRef) -> CheckResult[bytes]:
    """Returns the downloaded value. Raises `ApiError` until it has arrived."""
    return CheckResult(value.digest, await download(client, value.digest))


def _to_datetime(time: Timestamp) -> datetime:
    return time.ToDatetime(UTC)


def _parse_time(text: str) -> datetime:
    time = Timestamp()
    time.FromJsonString(text)
    return _to_datetime(time)
