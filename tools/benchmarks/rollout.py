"""Benchmark: a rollout in 100 zones: how fast it is planned and decided.

The plan is made by a controller that knows 100,000 nodes. The decisions are measured alone, in this process
(`rollout_decisions`).
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

from souverix.v1 import node_pb2, rollout_pb2
from tools.benchmarks.fleet import NODES_A_ZONE, fleet
from tools.benchmarks.fleet_log import give_fleet
from tools.benchmarks.report import RUNS, say, single_run
from tools.benchmarks.rollout_decisions import updates_per_s
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.stubs import Stub

TOP = "global"
ZONES = 100

#: Longest time for each step, in seconds.
LIMIT_S = 600.0

#: Seconds between two questions how far a step is. Each costs the asked controller some milliseconds.
LOOK_S = 5.0

ID, VERSION = "release", "2.0.0"

#: First a tenth of the nodes, then all others. A tenth of them can be in an update at the same time.
_SPEC = rollout_pb2.RolloutSpec(
    target=node_pb2.DesiredState(target_version=VERSION),
    waves=[rollout_pb2.RolloutWave(percent=10)],
    max_unavailable=200,
    max_failures=200,
    soak_time=timedelta(seconds=5),
)


def run() -> dict[str, Any]:
    """Returns the seconds of a plan. The report also has how many updates are decided in a second of CPU time."""
    decided = updates_per_s(_SPEC, RUNS)
    say(f"rollout: {min(decided):,.0f} to {max(decided):,.0f} updates decided per second")
    with tempfile.TemporaryDirectory(prefix="souverix-rollout-") as path:
        plans_s = _plans_s(Path(path))
    figures = {
        "plan_s": statistics.median(plans_s),
        "decided_per_core_s": statistics.median(decided),
    }
    return single_run("rollout", "s", figures)


def _plans_s(directory: Path) -> list[float]:
    """Returns how long a controller with all nodes needs for the plan."""
    plan = DomainPlan(TOP, kind="global", level="global", log="sqlite")
    nodes, taken_s = ZONES * NODES_A_ZONE, []
    with LocalFederation(directory, [plan]) as federation:
        federation.start_all()
        events = give_fleet(federation, TOP, fleet(nodes, int(time.time())))
        say(f"rollout: a log of {events:,} events is made")
        federation.start_controller(TOP)
        federation.wait_for_master(TOP, LIMIT_S)
        with federation.channel(TOP) as channel:
            stub = Stub(channel)
            request = rollout_pb2.PlanRolloutRequest(domain=TOP, rollout_id=ID, spec=_SPEC)
            _wait(lambda: _planned(stub.PlanRollout(request)) == nodes)
            for _ in range(RUNS):
                began_s = time.perf_counter()
                plan = stub.PlanRollout(request)
                taken_s.append(time.perf_counter() - began_s)
                assert _planned(plan) == nodes
    return taken_s


def _planned(plan: rollout_pb2.PlanRolloutResponse) -> int:
    return sum(wave.ready + wave.deferred for wave in plan.waves)


def _wait(condition: Callable[[], bool]) -> None:
    """Waits until a condition holds. Raises `TimeoutError`."""
    end_s = time.monotonic() + LIMIT_S
    while not condition():
        if time.monotonic() > end_s:
            raise TimeoutError(f"a step needed more than {LIMIT_S:.0f} s")
        time.sleep(LOOK_S)
