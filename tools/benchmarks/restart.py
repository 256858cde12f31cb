"""Benchmark: a killed controller's restart time, with a million events in its log.

The controller is restarted both with its store, and from the log alone, as after the loss of the store.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path
from typing import Any

from tools.benchmarks.deployment import BenchmarkFederation
from tools.benchmarks.fleet import fleet
from tools.benchmarks.fleet_log import append_fleet
from tools.benchmarks.queries import START_TIMEOUT_S, wait_until_read
from tools.benchmarks.report import RUNS, build_report, print_progress
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup

DOMAIN = "global"

#: Each node has seven events.
NODES = 143_000

TARGET_S = 10.0


def run() -> dict[str, Any]:
    """Returns the seconds from process start until the controller lists all nodes."""
    plan = DomainPlan(DOMAIN, kind="global", level="global", log="sqlite")
    with (
        tempfile.TemporaryDirectory(prefix="souverix-restart-") as path,
        BenchmarkFederation(Path(path), [plan], setup=Setup.PLAINTEXT) as federation,
    ):
        federation.start_all()
        events = append_fleet(federation, DOMAIN, fleet(NODES, int(time.time())))
        print_progress(f"restart: a log of {events:,} events is made")
        replay_s = _start(federation)
        print_progress(f"restart: {replay_s:.1f} s from the log alone")
        _wait_until_stored(federation)
        runs = []
        for _ in range(RUNS):
            federation.processes[f"{DOMAIN}/r1"].process.kill()
            federation.processes[f"{DOMAIN}/r1"].process.wait()
            runs.append(_start(federation))
            print_progress(f"restart: {runs[-1]:.1f} s after a kill")
    baseline = {"from the log alone": [replay_s]}
    return build_report("restart", "s", runs, baseline, target=TARGET_S, events=events, nodes=NODES)


def _start(federation: LocalFederation) -> float:
    began_s = time.perf_counter()
    federation.start_controller(DOMAIN)
    federation.wait_for_leader(DOMAIN, START_TIMEOUT_S)
    wait_until_read(federation.address(DOMAIN), NODES)
    return time.perf_counter() - began_s


def _wait_until_stored(federation: LocalFederation) -> None:
    """Waits until the store stops growing."""
    file, size = federation.data_dir(DOMAIN) / "store.sqlite-wal", -1
    while (now := file.stat().st_size if file.exists() else 0) != size:
        size = now
        time.sleep(10.0)
