"""Step: a policy rolls out a version to two zones in waves.

A bad version stops at the canary, and a disconnected zone finishes on its own.
"""

from __future__ import annotations

import io
import tarfile
from collections.abc import Iterable

from souverix.client import AsyncClient
from souverix.v1 import node_pb2, rollout_pb2
from tools.lab.display import duration
from tools.tour.questions import fetch_node
from tools.tour.shell import display_path, run_checked, souverixctl
from tools.tour.stage import REGION_A, ZONE_A1, ZONE_A2, CheckResult, TourEnvironment

COMPONENT = "till"

CANARY, LATE_TILL = "till-1", "till-5"
TILLS = {CANARY: ZONE_A2, "till-2": ZONE_A2, "till-3": ZONE_A1, "till-4": ZONE_A1}

POLICY = f"{REGION_A}/tills"


async def roll_out(stage: TourEnvironment) -> str:
    """Rolls out a good version, a bad one and its successor, and partitions a zone during its update."""
    region, zone = stage.client(REGION_A), stage.client(ZONE_A1)
    for node, domain in TILLS.items():
        await _start_till(stage, node, domain)
    await stage.until("waiting for the tills to appear at the region", lambda: _run(region, TILLS, ""))

    await _offer(stage, "5.0", "good")
    ctl = souverixctl(stage, REGION_A)
    await run_checked(
        stage,
        f"{ctl} create policy {POLICY} --node-tag {COMPONENT} --version {COMPONENT}=5.0 --soak-time 1s "
        f"--wave 'canary: id = {CANARY}'",
    )
    _, first_s = await stage.until("waiting for version 5.0 to roll out", lambda: _run(region, TILLS, "5.0"))
    stage.display.happened("all tills are running version 5.0", first_s)

    await _offer(stage, "5.1", "bad")
    await run_checked(stage, f"{ctl} set policy {POLICY} --version {COMPONENT}=5.1")
    _, paused_s = await stage.until("waiting for the rollout to pause", lambda: _paused(region))
    stage.display.happened("the canary rolled back, and the rollout paused", paused_s)
    await run_checked(stage, f"{ctl} rollout status {POLICY}")

    await _offer(stage, "5.2", "good")
    await run_checked(stage, f"{ctl} set policy {POLICY} --version {COMPONENT}=5.2")
    far = [node for node, domain in TILLS.items() if domain == ZONE_A1]
    await stage.until(f"waiting for the first till in {ZONE_A1} to update", lambda: _begun(zone, far, "5.2"))
    stage.cut()
    stage.display.happened(f"disconnected {ZONE_A1} from its region")
    _, alone_s = await stage.until("waiting for the zone to finish the rollout", lambda: _run(zone, far, "5.2"))
    stage.display.happened(f"{ZONE_A1} finished the rollout while disconnected", alone_s)
    stage.heal()

    await _start_till(stage, LATE_TILL, ZONE_A2)
    _, late_s = await stage.until(
        "waiting for the new till to update", lambda: _run(region, [*TILLS, LATE_TILL], "5.2")
    )
    stage.display.happened(f"{LATE_TILL} joined later and received the latest version", late_s)
    await run_checked(stage, f"{ctl} rollout history {POLICY}")
    return f"the bad version stopped at the canary after {duration(paused_s)}; the fix reached all nodes"


async def _start_till(stage: TourEnvironment, node: str, domain: str) -> None:
    spec = node_pb2.NodeSpec(tags=[COMPONENT])
    await stage.client(domain).call(node_pb2.CreateNodeRequest(domain=domain, node_id=node, spec=spec))
    directory = stage.federation.directory / node
    directory.mkdir()
    settings = directory / "node.toml"
    settings.write_text(
        f"""\
[components.{COMPONENT}]
updater = "files"
environment = {{ DIRECTORY = "{directory}", CHECK = "test ! -e current/bad" }}
inspect_interval_s = 1
start_timeout_s = 2
healthy_s = 0.5
"""
    )
    stage.federation.start_agent(domain, node, "--config", str(settings))
    stage.remember_processes()


async def _offer(stage: TourEnvironment, version: str, file: str) -> None:
    """Declares a version at the region, and uploads its content: an archive with one file."""
    archive = stage.federation.directory / f"{COMPONENT}-{version}.tar"
    with tarfile.open(archive, "w") as packed:
        entry = tarfile.TarInfo(file)
        entry.size = len(version)
        packed.addfile(entry, io.BytesIO(version.encode()))
    ctl, artifact_id = souverixctl(stage, REGION_A), f"{COMPONENT}-{version.replace('.', '-')}"
    await run_checked(
        stage,
        f"{ctl} create artifact {REGION_A}/{artifact_id} --kind package --component {COMPONENT} "
        f"--component-version {version} --payload {display_path(archive)}",
        quiet=True,
    )


async def _run(client: AsyncClient, nodes: Iterable[str], version: str) -> CheckResult[bool]:
    """Checks whether all nodes run a version."""
    versions = {node: await _version(client, node) for node in nodes}
    done = all(running == version for running in versions.values())
    description = ", ".join(f"{node} {running or 'nothing'}" for node, running in versions.items())
    return CheckResult(description, done or None)


async def _begun(client: AsyncClient, nodes: Iterable[str], version: str) -> CheckResult[bool]:
    """Checks whether a node already runs a version."""
    versions = [await _version(client, node) for node in nodes]
    return CheckResult(", ".join(versions), version in versions or None)


async def _version(client: AsyncClient, node: str) -> str:
    return (await fetch_node(client, node)).actual_state.reported_version


async def _paused(client: AsyncClient) -> CheckResult[bool]:
    name = f"domains/{REGION_A}/policies/{POLICY.partition('/')[2]}"
    rollout = (await client.call(rollout_pb2.GetRolloutRequest(name=name))).rollout
    state = rollout_pb2.RolloutState.Name(rollout.state).removeprefix("ROLLOUT_STATE_")
    return CheckResult(f"the rollout is {state}", rollout.state == rollout_pb2.ROLLOUT_STATE_PAUSED or None)
