"""Benchmark: pings to all nodes of a full zone.

`python -m tools.benchmarks.commands [NODES [PART...]]`. The parts are `one` command, and `five` at once. The time runs
from before the first call until every command is done. The run times out after `LIMIT_S`, in which case `succeeded` is
less than the number of deliveries.
"""

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from souverix.v1 import command_pb2
from tools.benchmarks.deployment import cpu_s, create_deployment
from tools.benchmarks.linked_zone import ASK_S, LinkedZone
from tools.benchmarks.report import print_progress, run_from_command_line, single_run
from tools.benchmarks.swarm.driver import Swarm
from tools.lab.layout import DomainPlan

NODES = 10_000

#: The parts, with their numbers of commands.
COMMANDS = {"one": 1, "five": 5}
PARTS = tuple(COMMANDS)

LIMIT_S = 120.0

#: Seconds before each part, in which the controller finishes its background work.
REST_S = 5.0

DOMAIN = "global"


def run(nodes: int = NODES, parts: Sequence[str] = PARTS) -> dict[str, Any]:
    """Returns the figures of the parts."""
    figures: dict[str, float] = {}
    with (
        create_deployment([DomainPlan(DOMAIN, kind="global", level="global")]) as deployment,
        Swarm(deployment.certificates, DOMAIN, deployment.address(DOMAIN)) as swarm,
    ):
        deployment.start_all()
        zone = LinkedZone(deployment, DOMAIN, swarm)
        zone.fill(nodes)
        for part in parts:
            time.sleep(REST_S)
            print_progress(f"commands: {part}; the controller is process {deployment.controller(DOMAIN).pid}")
            part_figures = {f"{part}_{k}": value for k, value in ping(zone, COMMANDS[part]).items()}
            print_progress(f"commands: {part_figures}")
            figures |= part_figures
    return single_run("commands", next(iter(figures)), figures)


def ping(zone: LinkedZone, commands: int) -> dict[str, float]:
    """Issues commands to all nodes at once, and returns the figures of a part."""
    deployment, swarm = zone.deployment, zone.swarm
    controller, deliveries = deployment.controller(DOMAIN), commands * swarm.size
    request = command_pb2.IssueCommandRequest(targets={"domain": DOMAIN}, action={"ping": {"payload": "benchmark"}})
    before, events = swarm.counters(), deployment.events(DOMAIN).total()
    began_s, before_cpu_s = time.monotonic(), cpu_s(controller)
    with ThreadPoolExecutor(commands) as callers:
        issued = list(callers.map(deployment.call, [DOMAIN] * commands, [request] * commands))
    # Queries the controller only at the end, because each query reads all deliveries.
    answered = before.acknowledged_results + deliveries
    swarm.wait(lambda now: now.acknowledged_results >= answered, LIMIT_S)
    while True:
        reads = (command_pb2.GetCommandRequest(name=reply.command.name) for reply in issued)
        issued_commands = [deployment.call(DOMAIN, read).command for read in reads]
        took_s = time.monotonic() - began_s
        if all(command.done for command in issued_commands) or took_s > LIMIT_S:
            break
        time.sleep(ASK_S)
    after = swarm.counters()
    return {
        "s": took_s,
        "cpu_s": cpu_s(controller) - before_cpu_s,
        "succeeded": sum(command.deliveries.succeeded for command in issued_commands),
        "events_a_delivery": (deployment.events(DOMAIN).total() - events) / deliveries,
        "sends": after.commands - before.commands,
        "repeated_sends": after.repeated_commands - before.repeated_commands,
        "lost_links": after.lost_links - before.lost_links,
    }


if __name__ == "__main__":
    run_from_command_line(run, NODES, PARTS)
