"""Benchmark: a rollout in 100 zones: how fast it is planned and decided, and what live nodes notice of it.

- The plan is made by a controller that knows 100,000 nodes.
- The decisions are measured alone, in this process (`rollout_decisions`).
- Heartbeats are measured in one zone. Its controller, that of its region and the global one are real, and so are the
  links of the other 99 zones, which are played in one process (`played_zones`). In a real fleet, these run on other
  machines. So here they only get the time that the zone's controller and its nodes do not need.
"""

from __future__ import annotations

import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import uvloop

from souverix.v1 import node_pb2, rollout_pb2
from tools.benchmarks.beating_nodes import BARE, CONTROLLER, beating, round_trips_s
from tools.benchmarks.client import create_nodes
from tools.benchmarks.fleet import NODES_A_ZONE, fleet, node_name
from tools.benchmarks.fleet_log import give_fleet
from tools.benchmarks.report import RUNS, percentile, report, rounded, say
from tools.benchmarks.rollout_decisions import updates_per_s
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.stubs import Stub

TOP, REGION = "global", "region"
ZONES = 100

#: Nodes of each played zone. With a thousand, their zones would need all processors of the machine.
PLAYED_NODES = 10

#: Heartbeat interval of the live nodes, in seconds. Together they send 200 per second.
BEAT_S = 5.0

#: Seconds for which their heartbeats are measured before the rollout.
BEFORE_S = 30.0

#: Longest time for each step, in seconds.
LIMIT_S = 600.0

#: Seconds between two questions how far a step is. Each costs the asked controller some milliseconds.
LOOK_S = 5.0

#: A setting for quick tests, and its replacement.
_TEST_INTERVAL = "heartbeat_interval_s = 1.0"
_INTERVAL = f"heartbeat_interval_s = {BEAT_S}\narrivals_per_s = 10000"

#: Priority of what would run on other machines.
NICENESS = 19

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
    """Returns the 99th percentile of live heartbeats during the rollout. The report also has the seconds of each plan,
    and how many updates are decided in a second of CPU time.
    """
    decided = updates_per_s(_SPEC, RUNS)
    say(f"rollout: {min(decided):,.0f} to {max(decided):,.0f} updates decided per second")
    with tempfile.TemporaryDirectory(prefix="souverix-rollout-") as path:
        plans_s = _plans_s(Path(path) / "plan")
        say(
            f"rollout: {ZONES * NODES_A_ZONE:,} nodes planned in {min(plans_s):.2f} to {max(plans_s):.2f} s"
        )
        return _measure(Path(path) / "rollout") | {
            "plan_s": rounded(statistics.median(plans_s)),
            "plans_s": [rounded(each) for each in plans_s],
            "decided_per_core_s": rounded(statistics.median(decided)),
        }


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


def _measure(directory: Path) -> dict[str, Any]:
    """Reports the round-trip times of live heartbeats before a rollout, and until all live nodes are updated."""
    zones = [f"zone-{number:04}" for number in range(ZONES)]
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="sqlite"),
        DomainPlan(REGION, TOP, kind="region", level="regional", log="sqlite"),
        *(DomainPlan(zone, REGION, log="sqlite") for zone in zones),
    ]
    live = [node_name(number) for number in range(NODES_A_ZONE)]
    nodes = len(live) + (ZONES - 1) * PLAYED_NODES
    told = directory / "beats"
    with LocalFederation(directory, plans, lease_ttl_s=10.0) as federation:
        _start(federation, zones)
        address = federation.address(zones[0])
        uvloop.run(create_nodes(address, live))
        with (
            federation.channel(TOP) as channel,
            federation.channel(zones[0]) as zone_channel,
            beating(address, BEAT_S, live, told),
        ):
            stub, zone_stub = Stub(channel), Stub(zone_channel)
            _wait(lambda: _count(stub, TOP, "mode = LIVE") == nodes)
            say(f"rollout: {nodes:,} nodes are live")
            time.sleep(BEFORE_S)
            began_s = time.monotonic()
            request = rollout_pb2.CreateRolloutRequest(domain=TOP, rollout_id=ID, spec=_SPEC)
            stub.CreateRollout(request)
            # Afterwards, this zone is idle again, which would hide what its nodes notice.
            _wait(lambda: _count(zone_stub, zones[0], f"version = {VERSION}") == len(live))
            ended_s = time.monotonic()
            updated = _count(stub, TOP, f"version = {VERSION}")
    before = round_trips_s(told, began_s - BEFORE_S, began_s)
    during = round_trips_s(told, began_s, ended_s)
    slower = {name: percentile(during[name], 99) / percentile(before[name], 99) for name in during}
    return report(
        "rollout",
        "ms, p99 of live heartbeats during the rollout",
        [percentile(during[CONTROLLER], 99) * 1000],
        {
            "ms, the same before it": [percentile(before[CONTROLLER], 99) * 1000],
            "ms, an empty server during the rollout": [percentile(during[BARE], 99) * 1000],
            "ms, an empty server before it": [percentile(before[BARE], 99) * 1000],
        },
        times_before=round(slower[CONTROLLER], 2),
        times_before_empty_server=round(slower[BARE], 2),
        p50_ms=[round(percentile(part[CONTROLLER], 50) * 1000, 2) for part in (before, during)],
        nodes=nodes,
        updated=updated,
        live_zone_s=round(ended_s - began_s, 1),
    )


def _start(federation: LocalFederation, zones: Sequence[str]) -> None:
    """Starts the real controllers, and the played zones."""
    config = federation.config_path(zones[0])
    text = config.read_text()
    assert _TEST_INTERVAL in text
    config.write_text(text.replace(_TEST_INTERVAL, _INTERVAL))
    chain = (TOP, REGION, zones[0])
    for domain in chain:
        federation.start_controller(domain)
    for domain in chain:
        federation.wait_for_master(domain)
        federation.wait_for_authority(domain)
    program = [sys.executable, "-P", "-m", "tools.benchmarks.played_zones", str(PLAYED_NODES)]
    configs = [str(federation.config_path(zone)) for zone in zones[1:]]
    played = federation.start_program("zones", [*program, *configs])
    elsewhere = [played, *(federation.processes[f"{domain}/r1"] for domain in (TOP, REGION))]
    for running in elsewhere:
        for thread in Path(f"/proc/{running.process.pid}/task").iterdir():
            os.setpriority(os.PRIO_PROCESS, int(thread.name), NICENESS)


def _wait(condition: Callable[[], bool]) -> None:
    """Waits until a condition holds. Raises `TimeoutError`."""
    end_s = time.monotonic() + LIMIT_S
    while not condition():
        if time.monotonic() > end_s:
            raise TimeoutError(f"a step needed more than {LIMIT_S:.0f} s")
        time.sleep(LOOK_S)


def _count(stub: Stub, domain: str, text: str) -> int:
    """Returns how many nodes of a domain and below match a filter."""
    request = node_pb2.ListNodesRequest(
        domain=domain, include_subtree=True, filter=text, page_size=1
    )
    count: int = stub.ListNodes(request).total_size
    return count
