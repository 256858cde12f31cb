"""Benchmark: `souverixctl get nodes` for all nodes of a fleet, from the start of the program to its end.

`python -m tools.benchmarks.get_nodes [NODES [PART...]]`. The parts are the formats `table` and `yaml`.
"""

from __future__ import annotations

import re
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from souverix.trust.identity import Kind
from tools.benchmarks.deployment import OPERATOR, Deployment, cpu_s, settle
from tools.benchmarks.fleet import node_name
from tools.benchmarks.recorded_fleet import DOMAIN, recorded_fleet
from tools.benchmarks.report import run_from_command_line, say, single_run

NODES = 10_000

#: The parts, with the start of the line that names a node.
NODE_LINES = {"table": "", "yaml": "(?:- |  )?id: "}
PARTS = tuple(NODE_LINES)

#: A format is run again, up to this many times, until it has taken `ENOUGH_S` seconds in all.
MOST_RUNS = 3
ENOUGH_S = 15.0

#: Seconds for which the background work after the controller's start must pause, and the longest wait for that.
SETTLED_S = 2.5
SETTLE_LIMIT_S = 120.0


def run(nodes: int = NODES, parts: Sequence[str] = PARTS) -> dict[str, Any]:
    """Returns the medians of the seconds that each format takes, and of the CPU time of both programs."""
    figures = {}
    with recorded_fleet(nodes) as deployment:
        settle([deployment.controller(DOMAIN)], [0.0], SETTLED_S, SETTLE_LIMIT_S)
        for part in parts:
            runs: list[dict[str, float]] = []
            while len(runs) < MOST_RUNS and sum(each["s"] for each in runs) < ENOUGH_S:
                runs.append(_get_nodes(deployment, part, nodes))
                say(f"get-nodes: {part}: {runs[-1]}")
            for name in runs[0]:
                figures[f"{part}_{name}"] = statistics.median(each[name] for each in runs)
    return single_run("get-nodes", next(iter(figures)), figures)


def _get_nodes(deployment: Deployment, output: str, nodes: int) -> dict[str, float]:
    """Raises `RuntimeError` unless the output names each node once, in order."""
    certificates, controller = deployment.certificates, deployment.controller(DOMAIN)
    command: list[str | Path] = [
        Path(sys.executable).with_name("souverixctl"),
        *("get", "nodes", "--limit", "0", "--output", output),
        *("--server", deployment.address(DOMAIN)),
        *("--server-name", certificates.server_name(DOMAIN)),
        *("--tls", certificates.leaf(DOMAIN, Kind.USER, OPERATOR)),
    ]
    began_s, client_s, controller_s = time.monotonic(), _children_cpu_s(), cpu_s(controller)
    printed = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    figures = {
        "s": time.monotonic() - began_s,
        "client_cpu_s": _children_cpu_s() - client_s,
        "controller_cpu_s": cpu_s(controller) - controller_s,
    }
    named = re.findall(rf"^{NODE_LINES[output]}(zone-\d+-n\d+)", printed, re.MULTILINE)
    if named != [node_name(number) for number in range(nodes)]:
        raise RuntimeError(f"the {output} names {len(named)} nodes, not each of {nodes} once")
    return figures


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


if __name__ == "__main__":
    run_from_command_line(run, NODES, PARTS)
