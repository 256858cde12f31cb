"""Command lines to try after the tour, and a check that all of them work."""

from __future__ import annotations

import asyncio
import json
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tools.lab.processes import find_program
from tools.tour.shell import certificate, display_path, program, run, souverixctl
from tools.tour.stage import GLOBAL, REAL_NODE, REGION_A, ZONE_A1, TourEnvironment

#: Number of lines checked at the same time.
TRIED_AT_ONCE = 3


@dataclass(frozen=True, slots=True)
class Line:
    """A suggested command line and its description."""

    about: str
    text: str


def invitation(stage: TourEnvironment) -> Sequence[Line]:
    """Returns the suggested command lines."""
    return [*_souverixctl(stage), *_grpcurl(stage), *_agent(stage)]


def show_invitation(stage: TourEnvironment) -> None:
    """Prints the lines, and how to use them."""
    stage.display.blank()
    stage.display.say(
        "The federation is still running. Try these commands in another terminal, from the repository root:"
    )
    show_lines(stage)
    stage.display.blank()
    stage.display.say("Press Ctrl-C in this terminal to stop everything.", style="bold")


def show_lines(stage: TourEnvironment) -> None:
    """Prints the lines."""
    for line in invitation(stage):
        stage.display.blank()
        stage.display.say(f"# {line.about}", style="dim")
        stage.display.command(line.text)


async def try_all(stage: TourEnvironment, lines: Sequence[Line]) -> bool:
    """Runs every line in a shell. Returns whether each succeeded and printed something."""
    places, tried = asyncio.Semaphore(TRIED_AT_ONCE), 0

    async def is_good(line: Line) -> bool:
        nonlocal tried
        async with places:
            code, output = await run(line.text)
        tried += 1
        progress.show(f"checked {tried}/{len(lines)} commands: {line.about}", tried / len(lines))
        if code == 0 and output:
            return True
        stage.display.failed(f"{line.text}\nexit code {code}: {output[-600:]}")
        return False

    with stage.display.waiting("checking the suggested commands") as progress:
        good = all(await asyncio.gather(*map(is_good, lines)))
        took_s = progress.elapsed_s
    if good:
        stage.display.happened(f"all {len(lines)} suggested commands succeeded", took_s)
    return good


def _souverixctl(stage: TourEnvironment) -> list[Line]:
    above, region, zone = (souverixctl(stage, domain) for domain in (GLOBAL, REGION_A, ZONE_A1))
    return [
        Line("Show the domain tree and its links", f"{above} federation status"),
        Line("Show a fleet overview", f"{above} get overview"),
        Line("List the most urgent problems", f"{above} get attention"),
        Line("Show the topology and its health", f"{above} get graph --depth 2"),
        Line("Show drift from the desired state", f"{above} get drift {ZONE_A1}"),
        Line("Show a node's history", f"{above} get history {REAL_NODE}"),
        Line("List the region's peers", f"{region} get peers"),
        Line("Describe this host, as seen from global", f"{above} describe node {REAL_NODE}"),
        Line("List the nodes in a zone", f"{above} get nodes --domain {ZONE_A1} --limit 5"),
        Line("Ping every node in a zone and wait for the results", f"{above} command ping --domain {ZONE_A1} --wait"),
        Line("List conflicts", f"{above} get conflicts"),
        Line("Create a fleet-wide policy", f"{above} create policy {GLOBAL}/handshake --policy-version 1 --yes"),
        Line("List the policies at the zone's controller", f"{zone} get policies"),
        Line("Show your identity and roles", f"{zone} auth whoami"),
        Line("Read the audit log", f"{above} get audit --domain {ZONE_A1} --limit 10"),
        Line("Verify the event log's hash chains and signatures", f"{above} audit verify --all-lanes"),
    ]


def _grpcurl(stage: TourEnvironment) -> list[Line]:
    """Lines for grpcurl, if it is installed: `make tools` needs Go to build it."""
    try:
        binary = Path(find_program("grpcurl"))
    except FileNotFoundError:
        return []
    tls = display_path(certificate(stage, GLOBAL))
    files = f"-cacert {tls}/roots.pem -cert {tls}/identity.pem -key {tls}/identity.pem"
    grpcurl = f"{display_path(binary)} {files}"
    above, zone = stage.federation.address(GLOBAL), stage.federation.address(ZONE_A1)
    node = shlex.quote(json.dumps({"name": f"nodes/{REAL_NODE}", "readMask": {"paths": ["inventory"]}}))
    return [
        Line("List the gRPC services", f"{grpcurl} {above} list"),
        Line("Get a node with grpcurl", f"{grpcurl} -d {node} {above} {_FLEET}/GetNode"),
        Line("Run a gRPC health check", f"{grpcurl} {zone} grpc.health.v1.Health/Check"),
        Line("Get a controller's status", f"{grpcurl} {zone} {_FEDERATION}/GetStatus"),
    ]


def _agent(stage: TourEnvironment) -> list[Line]:
    directory = display_path(stage.federation.directory / f"agent-{REAL_NODE}")
    line = f"{program('souverix-node')} status --state-dir {directory}"
    return [Line("Show the status of this host's agent", line)]


_FLEET = "souverix.v1.NodeService"
_FEDERATION = "souverix.v1.ControllerService"
