"""Benchmark: CPU time that a controller takes until it serves, and `souverixctl` for a whole run; and the
memory of a controller with 100 nodes.

The baseline is an interpreter that does nothing.
"""

from __future__ import annotations

import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import uvloop

from tools.benchmarks.client import create_nodes, node_ids
from tools.benchmarks.queries import wait_until_read
from tools.benchmarks.report import report, rounded, say
from tools.benchmarks.resident import cost
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan

DOMAIN = "global"

#: A start is short, so other programs disturb it more than other benchmarks.
STARTS = 15

#: Nodes of the controller whose memory is measured.
NODES = 100


def run() -> dict[str, Any]:
    """Returns the CPU seconds from the start of a controller until it is the master of its domain."""
    plan = DomainPlan(DOMAIN, kind="global", level="global", log="sqlite")
    with (
        tempfile.TemporaryDirectory(prefix="souverix-starts-") as path,
        LocalFederation(Path(path), [plan]) as federation,
    ):
        federation.start_all()
        ctl = ["-P", "-m", "souverix.cli.main"]
        programs = {
            "python": ["-c", "pass"],
            "souverixctl --help": [*ctl, "--help"],
            "souverixctl get nodes": [*ctl, "get", "nodes", "--server", federation.address(DOMAIN)],
        }
        runs: list[float] = []
        beside: dict[str, list[float]] = {name: [] for name in programs}
        for _ in range(STARTS):
            for name, arguments in programs.items():
                beside[name].append(_cpu_s(arguments))
            federation.processes[f"{DOMAIN}/r1"].stop()
            process = federation.start_controller(DOMAIN)
            federation.wait_for_master(DOMAIN)
            runs.append(cost(process.pid).cpu_s)
            say(f"starts: {runs[-1]:.2f} s of CPU until the controller serves")
        uvloop.run(create_nodes(federation.address(DOMAIN), node_ids(NODES)))
        wait_until_read(federation.address(DOMAIN), NODES)
        memory_mib = cost(process.pid).resident_bytes / 2**20
    return report("starts", "CPU s", runs, beside, memory_mib=rounded(memory_mib))


def _cpu_s(arguments: list[str]) -> float:
    """Runs a program to its end, and returns its CPU time."""
    began = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(
        [sys.executable, *arguments],
        check=True,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    return ended.ru_utime + ended.ru_stime - began.ru_utime - began.ru_stime
