"""Benchmark: how long a controller without its store takes to replay its whole log, as after a restore.

The baseline is a start with the store.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

from tools.benchmarks.fleet import fleet
from tools.benchmarks.fleet_log import give_fleet
from tools.benchmarks.queries import START_TIMEOUT_S, wait_until_read
from tools.benchmarks.report import RUNS, report, rounded, say
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan

DOMAIN = "global"

#: Each has seven events. More than a controller keeps in memory, so that the replay has to store some of them.
NODES = 30_000


def run() -> dict[str, Any]:
    """Returns the seconds from the start of the process until it is the master. `listed_s` also includes the time until
    its lists have all nodes.
    """
    plan = DomainPlan(DOMAIN, kind="global", level="global", log="sqlite")
    replayed_s, listed_s = [], []
    with (
        tempfile.TemporaryDirectory(prefix="souverix-cold-start-") as path,
        LocalFederation(Path(path), [plan]) as federation,
    ):
        federation.start_all()
        events = give_fleet(federation, DOMAIN, fleet(NODES, int(time.time())))
        for _ in range(RUNS):
            for file in federation.data_dir(DOMAIN).glob("store.sqlite*"):
                file.unlink()
            master_s, all_s = _start(federation)
            replayed_s.append(master_s)
            listed_s.append(all_s)
            say(f"cold-start: master after {master_s:.1f} s, all nodes after {all_s:.1f} s")
        stored_s, _ = _start(federation)
    return report(
        "cold-start",
        "s",
        replayed_s,
        {"with the store": [stored_s]},
        listed_s=rounded(statistics.median(listed_s)),
        events=events,
    )


def _start(federation: LocalFederation) -> tuple[float, float]:
    """Starts and stops the controller. Returns the seconds until it was the master, and until it listed all nodes."""
    began_s = time.perf_counter()
    process = federation.start_controller(DOMAIN)
    federation.wait_for_master(DOMAIN, START_TIMEOUT_S)
    master_s = time.perf_counter() - began_s
    wait_until_read(federation.address(DOMAIN), NODES)
    all_s = time.perf_counter() - began_s
    process.stop()
    return master_s, all_s
