"""A real root whose children are simulated zones."""

import asyncio
import math
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

import grpc

from souverix.v1 import node_pb2
from tools.benchmarks.deployment import CALL_TIMEOUT_S, Deployment, cpu_s, create_deployment, used_cores
from tools.benchmarks.growth.common import TIMEOUT_S, pace
from tools.benchmarks.growth.million import policies
from tools.benchmarks.growth.million.bulk_zone import BulkZone
from tools.benchmarks.growth.zone_group import ZoneGroup, run_event_loop
from tools.benchmarks.report import print_progress
from tools.benchmarks.reports import ROOT
from tools.benchmarks.resident import resident_mib
from tools.lab.layout import DomainPlan
from tools.lab.processes import RunningProcess

#: etcd keeps its default quota. Souverix leaves the compaction of an external etcd to its operator.
ETCD_STORAGE_OPTIONS = ("--auto-compaction-mode=periodic", "--auto-compaction-retention=5m")

NODES_PER_COMMIT = 100

#: The number of zones that have unacknowledged new nodes at the same time.
GROWING_ZONES = 10

#: The root is at rest below this CPU usage, which allows for its timers and idle links.
RESTING_CORES = 0.05
RESTING_CORES_PER_ZONE = 0.0005

#: Longer than the store's write interval, so that a root at rest has written its changes.
RESTING_S = 6.0

INDEX_TIMEOUT_S = 3600.0
POLL_S = 0.05
PROGRESS_INTERVAL_S = 30.0


class Fleet[Z: BulkZone](ZoneGroup[Z]):
    """Controls the root and its zones. Node `n` belongs to zone `n % len(zones)`. All methods block."""

    def __init__(self, deployment: Deployment, zones: Sequence[Z], loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(deployment, zones, loop)
        #: The number of nodes that the root must list.
        self.node_count = 0
        self._next_progress_s = time.monotonic() + PROGRESS_INTERVAL_S

    @property
    def root(self) -> RunningProcess:
        """The root's first replica."""
        return self.deployment.controller(ROOT)

    def grow(self, nodes: int, *, has_serials: bool = True) -> None:
        """Syncs new nodes until each zone has an equal share of `nodes`, and waits until the root lists them."""
        while (missing := nodes // len(self.zones) - self.zones[0].node_count) > 0:
            count = min(missing, NODES_PER_COMMIT)
            for index, zone in enumerate(self.zones):
                earlier_zone = self.zones[(index - GROWING_ZONES) % len(self.zones)]
                self.wait_for([earlier_zone], BulkZone.is_in_sync, "sync")
                self._call(zone.add_nodes, count, has_serials)
                self.node_count += count
                self._show_progress(self.root, f"{self.node_count} nodes sent")
        self.wait_until_current()

    def offer(self, action: Callable[[Z, int], None], per_s: float, duration_s: float, batch_s: float = 1.0) -> int:
        """Calls `action` on each zone every `batch_s` with its share of `per_s` reports, and returns their total."""
        width, total = len(self.zones), 0
        batch_size = min(per_s * batch_s / width, self.zones[0].node_count)
        for turn in pace(math.ceil(duration_s / batch_s) * width, width / batch_s):
            batch, index = divmod(turn, width)
            if count := math.ceil((batch + 1) * batch_size) - math.ceil(batch * batch_size):
                self._call(action, self.zones[index], count)
                total += count
        return total

    def wait_until_synced(self) -> None:
        """Waits until the root has acknowledged all events. Raises `TimeoutError`."""
        self.wait_for(self.zones, BulkZone.is_in_sync, "sync")

    def wait_until_current(self, replica: int = 1) -> None:
        """Waits until a replica's queries reflect everything that the zones have written. Raises `TimeoutError`."""
        self.wait_until_synced()
        self.wait_until_indexed(self.read_offset(replica), replica)

    def read_offset(self, replica: int = 1) -> int:
        """Returns the offset after the last commit that a replica has applied."""
        return next(self.poll(replica)).read_model.next_offset

    def wait_until_indexed(self, offset: int, replica: int = 1, cutoff_s: float = math.inf) -> int:
        """Waits until a replica lists all nodes as of `offset`. Returns the nodes still pending after `cutoff_s`, or 0.

        Queries refresh pending nodes at full speed, so the wait does not depend on how background work is throttled.
        """
        deadline_s = time.monotonic() + cutoff_s
        return next(
            page.read_model.pending_node_count
            for page in self.poll(replica)
            if page.read_model.next_offset >= offset
            and page.total_size == self.node_count
            and (not page.read_model.pending_node_count or time.monotonic() >= deadline_s)
        )

    def poll(self, replica: int = 1) -> Iterator[node_pb2.ListNodesResponse]:
        """Lists nodes repeatedly. Raises `RuntimeError` if the replica exits, and eventually `TimeoutError`."""
        process = self.deployment.controller(ROOT, replica)
        request = node_pb2.ListNodesRequest(page_size=1, view=node_pb2.NODE_VIEW_FULL)
        deadline_s = time.monotonic() + INDEX_TIMEOUT_S
        while time.monotonic() < deadline_s:
            if process.process.poll() is not None:
                raise RuntimeError(f"{process.name} exited")
            with suppress(grpc.RpcError), self.deployment.stub(ROOT, replica) as stub:
                while time.monotonic() < deadline_s:
                    page = stub.ListNodes(request, timeout=CALL_TIMEOUT_S)
                    yield page
                    pending = page.read_model.pending_node_count
                    self._show_progress(process, f"{page.total_size} nodes listed, {pending} pending")
                    time.sleep(POLL_S)
            time.sleep(5 * POLL_S)
        raise TimeoutError(f"{process.name} did not list {self.node_count} current nodes")

    def rest(self, timeout_s: float) -> float:
        """Waits up to `timeout_s` for the root's background work to finish, and returns its last CPU usage in cores."""
        deadline_s = time.monotonic() + timeout_s
        while True:
            (cores,) = used_cores([self.root], min(RESTING_S, timeout_s))
            if cores < RESTING_CORES + RESTING_CORES_PER_ZONE * len(self.zones):
                return cores
            if time.monotonic() >= deadline_s:
                print_progress(f"  the root is not at rest after {timeout_s:g} s: {cores:.3f} cores")
                return cores
            self._show_progress(self.root, f"background work takes {cores:.2f} cores")

    def edit_policy(self) -> None:
        """Edits the fleet-wide policy. The zones receive the edit, but their nodes do not apply it."""
        with self.deployment.stub(ROOT) as stub:
            stub.UpdatePolicy(policies.build_edit(), timeout=INDEX_TIMEOUT_S)

    def check_drifting(self, expected: int, replica: int = 1) -> None:
        """Raises `AssertionError` unless a replica lists the expected number of drifting nodes."""
        request = node_pb2.ListNodesRequest(filter="drift.state = DRIFTING", page_size=1)
        count = self.deployment.call(ROOT, request, replica).total_size
        assert count == expected, f"{count} nodes are drifting, expected {expected}"

    def check_reports(self, replica: int = 1) -> None:
        """Raises `AssertionError` unless a replica's filters and twins reflect each zone's `last_report`."""
        for subject, report in filter(None, (zone.last_report for zone in self.zones)):
            matching = f"id = {subject.partition('/')[2]} AND battery = {report.runtime.battery_pct}"
            request = node_pb2.ListNodesRequest(filter=matching, view=node_pb2.NODE_VIEW_FULL)
            nodes = self.deployment.call(ROOT, request, replica).nodes
            listed_values = [node.actual_state.components[0].values for node in nodes]
            assert listed_values == [report.components[0].values], f"the root shows an old report of {subject}"

    def _show_progress(self, process: RunningProcess, progress: str) -> None:
        if time.monotonic() >= self._next_progress_s:
            self._next_progress_s = time.monotonic() + PROGRESS_INTERVAL_S
            print_progress(f"  {process.name}: {progress}; {cpu_s(process):.0f} CPU s, {resident_mib(process.pid)} MiB")


@contextmanager
def start_fleet[Z: BulkZone](zone_type: type[Z], zones: int) -> Iterator[Fleet[Z]]:
    """Runs a root that has the fleet's policies, and connected zones without nodes. The standby is not started."""
    plans = [DomainPlan(f"z{number:04}", ROOT, replicas=0) for number in range(zones)]
    root = DomainPlan(ROOT, kind="global", level="global", replicas=2)
    with create_deployment([root, *plans], ROOT) as deployment, run_event_loop() as loop:
        deployment.etcd_storage_options = ETCD_STORAGE_OPTIONS
        deployment.start_etcd(ROOT)
        deployment.start_controller(ROOT)
        deployment.wait_for_leader(ROOT, TIMEOUT_S)
        policies.create_policies(deployment)
        members = [zone_type(deployment, plan, range(index, sys.maxsize, zones)) for index, plan in enumerate(plans)]
        fleet = Fleet(deployment, members, loop)
        fleet.join()
        print_progress(f"connected {zones} zones to process {fleet.root.pid}; logs are in {deployment.directory}")
        try:
            yield fleet
        except Exception as error:
            error.add_note(deployment.last_lines(ROOT))
            error.add_note(f"the complete logs are in {_save_logs(deployment)}")
            raise


def _save_logs(deployment: Deployment) -> str:
    """Copies all logs to a new directory that outlives the deployment, and returns its path."""
    directory = tempfile.mkdtemp(prefix="souverix-logs-")
    for path in deployment.directory.glob("*.log"):
        shutil.copy(path, directory)
    return directory
