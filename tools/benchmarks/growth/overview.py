"""Loads the console's overview of a root with few zones, and of a root with many.

In the `flat` layout, every zone has its own session with the root. In the `regions` layout, each simulated region has
up to 100 zones. Of every 50 zones, one is partitioned, one has a failed node and one has a drifting node. A staged
rollout is waiting for the zones, and nodes keep failing and recovering, which invalidates cached summaries.

`*_ms` is the median time to fetch the page with its menu. `*_cpu_ms` is the median CPU time of the controller and the
console during a load, including their background work. The ratios compare the most zones with the fewest.
"""

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import cycle, product
from statistics import median

from souverix.v1 import domain_pb2, policy_pb2
from tools.benchmarks.deployment import Deployment, cpu_s, create_deployment
from tools.benchmarks.growth.common import REST_S, TIMEOUT_S, Figures, count_indexed_nodes, repeat_in_background
from tools.benchmarks.growth.million.console_probe import open_console
from tools.benchmarks.growth.simulated_region import (
    PARTITIONED,
    PERIOD,
    SimulatedRegion,
    build_nodes,
    build_report,
    zone_id,
)
from tools.benchmarks.growth.simulated_zone import SimulatedZone, ZoneConfig
from tools.benchmarks.growth.zone_group import ZoneGroup, run_event_loop
from tools.benchmarks.reports import ROOT
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

ZONES_PER_REGION = 100
REPORTS_PER_S = 10
POLICY = "log-level"

#: Long enough for a report to arrive between two loads.
PAUSE_S = 0.25


class _FlatFleet(ZoneGroup[SimulatedZone]):
    """Zones that are children of the root."""

    def populate(self, nodes_per_zone: int) -> None:
        for number, zone in enumerate(self.zones):
            self._call(zone.write, build_nodes(number, nodes_per_zone))
        self.wait_for(self.zones, SimulatedZone.is_in_sync, "sync")
        for zone in self.zones[PARTITIONED::PERIOD]:
            zone.is_silent = True

    def report(self, zone: int, *, has_failed: bool) -> None:
        self._call(self.zones[zone].write, [build_report(zone, has_failed=has_failed)])


class _RegionalFleet(ZoneGroup[SimulatedRegion]):
    """Regions that are children of the root. Zone `n` belongs to region `n // ZONES_PER_REGION`."""

    def populate(self, zones: int, nodes_per_zone: int) -> None:
        for index, region in enumerate(self.zones):
            numbers = range(index * ZONES_PER_REGION, zones)[:ZONES_PER_REGION]
            self._call(region.add_zones, numbers, nodes_per_zone)
            self.wait_for([region], SimulatedZone.is_in_sync, "sync")

    def report(self, zone: int, *, has_failed: bool) -> None:
        region = self.zones[zone // ZONES_PER_REGION]
        self._call(region.write_in, zone, [build_report(zone, has_failed=has_failed)])


def measure(
    zones: Sequence[int] = (10, 1_000),
    layouts: Sequence[str] = ("regions", "flat"),
    nodes_per_zone: int = 5,
    loads: int = 40,
) -> Figures:
    """Measures each layout with each number of zones, which must be at least four."""
    for layout in layouts:
        results: dict[int, tuple[float, float]] = {}
        for width in zones:
            with _STARTERS[layout](width, nodes_per_zone) as fleet:
                _start_rollout(fleet.deployment)
                _wait_until_settled(fleet.deployment, width, nodes_per_zone)
                results[width] = _time_loads(fleet, width, loads)
            yield f"overview_{layout}_{width}_ms", results[width][0] * 1000
            yield f"overview_{layout}_{width}_cpu_ms", results[width][1] * 1000
        narrow, wide = results[min(zones)], results[max(zones)]
        yield f"overview_{layout}_ratio", wide[0] / narrow[0]
        yield f"overview_{layout}_cpu_ratio", wide[1] / narrow[1]


@contextmanager
def _start_root(children: Sequence[DomainPlan]) -> Iterator[tuple[Deployment, list[ZoneConfig]]]:
    with create_deployment([DomainPlan(ROOT, kind="global", level="global"), *children], ROOT) as deployment:
        deployment.start_etcd(ROOT)
        deployment.start_controller(ROOT)
        deployment.wait_for_leader(ROOT, TIMEOUT_S)
        yield deployment, [ZoneConfig.from_layout(deployment, plan) for plan in children]


@contextmanager
def _start_flat(zones: int, nodes_per_zone: int) -> Iterator[_FlatFleet | _RegionalFleet]:
    plans = [DomainPlan(zone_id(number), ROOT, replicas=0) for number in range(zones)]
    with _start_root(plans) as (deployment, configs), run_event_loop() as loop:
        fleet = _FlatFleet(deployment, list(map(SimulatedZone, configs)), loop)
        fleet.join()
        fleet.populate(nodes_per_zone)
        yield fleet


@contextmanager
def _start_regions(zones: int, nodes_per_zone: int) -> Iterator[_FlatFleet | _RegionalFleet]:
    plans = [
        DomainPlan(f"region-{number}", ROOT, kind="region", level="regional", replicas=0)
        for number in range(math.ceil(zones / ZONES_PER_REGION))
    ]
    with _start_root(plans) as (deployment, configs), run_event_loop() as loop:
        fleet = _RegionalFleet(deployment, list(map(SimulatedRegion, configs)), loop)
        fleet.join()
        fleet.populate(zones, nodes_per_zone)
        yield fleet


_STARTERS = {"flat": _start_flat, "regions": _start_regions}


def _start_rollout(deployment: Deployment) -> None:
    spec = policy_pb2.PolicySpec(strategy={"max_unavailable": 10})
    spec.components["gateway"].configuration.update({"log_level": "info"})
    deployment.call(ROOT, policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id=POLICY, spec=spec))


def _wait_until_settled(deployment: Deployment, zones: int, nodes_per_zone: int) -> None:
    """Waits until the root has all nodes, and exactly the partitioned zones are unreachable."""
    request = domain_pb2.GetDomainRequest(name=f"domains/{ROOT}", view="DOMAIN_VIEW_SUMMARY")

    def is_settled() -> bool:
        time.sleep(1)
        unreachable_count: int = deployment.call(ROOT, request).domain.summary.unreachable_domain_count
        return (
            unreachable_count == len(range(PARTITIONED, zones, PERIOD))
            and count_indexed_nodes(deployment, ROOT) == zones * nodes_per_zone
        )

    wait_until(is_settled, "all nodes and partitions at the root", TIMEOUT_S)
    time.sleep(REST_S)


def _time_loads(fleet: _FlatFleet | _RegionalFleet, zones: int, loads: int) -> tuple[float, float]:
    """Returns the median elapsed time and CPU time of a load, in seconds."""
    deployment, changes = fleet.deployment, cycle(product(range(0, zones, PERIOD), (True, False)))

    def report() -> None:
        zone, has_failed = next(changes)
        fleet.report(zone, has_failed=has_failed)

    with open_console(deployment) as browser, repeat_in_background(report, 1 / REPORTS_PER_S):
        processes = (deployment.controller(ROOT), deployment.processes["agent/console"])
        elapsed_s, used_s = [], []
        for _ in range(loads):
            time.sleep(PAUSE_S)
            started_s, started_cpu_s = time.monotonic(), sum(map(cpu_s, processes))
            page = browser.get("/").raise_for_status().text
            elapsed_s.append(time.monotonic() - started_s)
            used_s.append(sum(map(cpu_s, processes)) - started_cpu_s)
            assert zone_id(PARTITIONED) in page, "the overview does not show the partitioned zone"
            assert POLICY in page, "the overview does not show the rollout"
    return median(elapsed_s), median(used_s)
