"""A real root and region with simulated zones, which run on an event loop in a background thread."""

import asyncio
import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache

from souverix.internal.v1 import records_pb2
from souverix.v1 import connectivity_pb2, lifecycle_pb2, node_pb2
from tools.benchmarks.deployment import Deployment, create_deployment
from tools.benchmarks.growth.common import TIMEOUT_S, count_indexed_nodes, pace
from tools.benchmarks.growth.simulated_zone import Record, SimulatedZone, ZoneConfig
from tools.benchmarks.growth.stall_probe import enable_health_listener
from tools.benchmarks.growth.zone_group import ZoneGroup, run_event_loop
from tools.benchmarks.report import print_progress
from tools.benchmarks.reports import PLANS, REGION
from tools.benchmarks.swarm.nodes import actual_state, create_node_request, node_id
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

#: Returns records about a node, given its domain and number.
RecordBuilder = Callable[[str, int], Iterable[Record]]

NODES_PER_COMMIT = 100


#: At higher report rates, several reports share a commit, as they do in a real zone.
MAX_COMMITS_PER_S = 50


class Region(ZoneGroup[SimulatedZone]):
    """Controls the simulated zones. Node `n` belongs to zone `n % len(zones)`. All methods block."""

    def __init__(self, deployment: Deployment, plans: Sequence[DomainPlan], loop: asyncio.AbstractEventLoop) -> None:
        zones = [SimulatedZone(ZoneConfig.from_layout(deployment, plan)) for plan in plans]
        super().__init__(deployment, zones, loop)
        self._controllers = [plan.domain for plan in deployment.plans if plan.replicas]
        self._nodes = 0
        self._random = random.Random(1)
        self._last_reports: dict[SimulatedZone, Record] = {}

    def grow(self, nodes: int, build_extra_records: RecordBuilder = lambda *_: ()) -> None:
        """Adds nodes until there are `nodes`, and waits until the root has indexed them.

        `build_extra_records` supplies records in addition to each node's spec, desired state, report and link state.
        """
        added, self._nodes = range(self._nodes, nodes), nodes
        for index, first in enumerate(added[: len(self.zones)]):
            zone, numbers = self.zones[first % len(self.zones)], added[index :: len(self.zones)]
            for start in range(0, len(numbers), NODES_PER_COMMIT):
                batch = numbers[start : start + NODES_PER_COMMIT]
                records = [record for number in batch for record in self._build_node(zone, number)]
                records += [record for number in batch for record in build_extra_records(zone.domain, number)]
                self._call(zone.write, records)
        for domain in reversed(self._controllers):
            self._wait_until_indexed(domain)

    def send_reports(self, per_s: int, duration_s: float) -> int:
        """Writes reports of random nodes at a steady rate, and returns their number."""
        batch_size = max(1, min(per_s // MAX_COMMITS_PER_S, self._nodes // len(self.zones)))
        commits = round(per_s * duration_s / batch_size)
        for _ in pace(commits, per_s / batch_size):
            index = self._random.randrange(len(self.zones))
            numbers = self._random.sample(range(index, self._nodes, len(self.zones)), batch_size)
            self.report(self.zones[index], numbers)
        return commits * batch_size

    def report(self, zone: SimulatedZone, numbers: Sequence[int]) -> None:
        """Writes one report with new measurements for each of the given nodes of a zone."""
        reports = [self._build_report(number) for number in numbers]
        self._call(zone.write, reports)
        self._last_reports[zone] = reports[-1]

    def wait_for_reports(self) -> None:
        """Waits until the root shows every zone's last report, which implies that it has the earlier reports."""
        with self.deployment.client(self._controllers[0]) as root:

            def have_arrived() -> bool:
                for zone, (node, _, report) in list(self._last_reports.items()):
                    twin = root.call(node_pb2.GetNodeRequest(name=f"nodes/{node}")).node
                    if twin.actual_state.report_time != report.report_time:
                        return False
                    del self._last_reports[zone]
                return True

            wait_until(have_arrived, "all reports at the root", TIMEOUT_S)

    def _wait_until_indexed(self, domain: str) -> None:
        wait_until(
            lambda: count_indexed_nodes(self.deployment, domain) == self._nodes, f"all nodes at {domain}", TIMEOUT_S
        )

    def _build_node(self, zone: SimulatedZone, number: int) -> Iterator[Record]:
        request, now = create_node_request(number), {"seconds": int(time.time())}
        node, live = request.node_id, connectivity_pb2.CONNECTIVITY_MODE_LIVE
        yield node, "placement", records_pb2.Placement(domain=zone.domain, epoch=1)
        yield node, "existence", records_pb2.Existence(exists=True, time=now)
        yield node, "node_spec", request.spec
        yield node, "desired_state", request.desired_state
        yield self._build_report(number)
        yield node, "lifecycle", lifecycle_pb2.LifecycleState(phase="LIFECYCLE_PHASE_ACTIVE")
        yield (node, "link_state", connectivity_pb2.LinkState(mode=live, since=now, last_seen_time=now))

    def _build_report(self, number: int) -> Record:
        state = node_pb2.ActualState.FromString(_serialize_state(number))
        state.report_time.GetCurrentTime()
        state.components[0].values["sessions"] = str(self._random.randrange(5000))
        return node_id(number), "actual_state", state


@cache
def _serialize_state(number: int) -> bytes:
    return actual_state(number).SerializeToString()


@contextmanager
def start_region(zones: int, measured: str = REGION, controllers: Sequence[DomainPlan] = PLANS[:2]) -> Iterator[Region]:
    """Runs a region with connected zones that have no nodes yet. The `measured` controller has a dedicated core.

    `controllers` lists the real controllers, from the root to the region. Only their first replicas are started.
    """
    started_s = time.monotonic()
    plans = [DomainPlan(f"z{number:04}", REGION, replicas=0) for number in range(zones)]
    domains = [plan.domain for plan in controllers]
    with create_deployment([*controllers, *plans], measured) as deployment, run_event_loop() as loop:
        enable_health_listener(deployment, REGION)
        for domain in domains:
            deployment.start_etcd(domain)
            deployment.start_controller(domain)
        region = Region(deployment, plans, loop)
        region.join()
        pids = {domain: deployment.controller(domain).pid for domain in domains}
        print_progress(f"connected {zones} zones after {time.monotonic() - started_s:.0f} s; process IDs: {pids}")
        yield region
