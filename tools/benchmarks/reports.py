"""Benchmark: the cost of replicating a changed report from a zone through a region to the root.

`python -m tools.benchmarks.reports [NODES [PART...]]`. The parts:

- `steady`: the nodes send 100 reports per second, each with new gauges and a change that goes upstream at once.
- `burst`: each node sends ten reports, as fast as the zone acknowledges them.
- `control`: a zone policy changes twice per second, under a load of 100 reports per second. Latency is measured from
  the start of the call until a watch at the root shows the change.

A controller's CPU time counts until the root has all reports and background work is done. Idle usage is subtracted.
The byte count covers everything that the zone sends on its uplink, including TLS and HTTP/2 but not TCP overhead.
"""

import random
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import grpc

from souverix.v1 import policy_pb2
from tools.benchmarks.deployment import CALL_TIMEOUT_S, cpu_s, create_deployment, used_cores, wait_until_idle
from tools.benchmarks.linked_zone import LinkedZone
from tools.benchmarks.report import percentile, print_progress, run_from_command_line, single_run
from tools.benchmarks.swarm.driver import Swarm
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import wait_until

NODES = 1_000
PARTS = ("steady", "burst", "control")

STEADY_PER_S = 100

#: Reports of each node in the parts `steady` and `control`, and in the burst.
STEADY_REPORTS = 2
BURST_REPORTS = 10

#: The maximum number of unacknowledged reports in a burst.
BURST_WINDOW = 500

#: The mean interval between control events. Jitter keeps them from synchronizing with a controller's timer.
CONTROL_PAUSE_S = 0.5

#: The minimum durations of the idle measurement, and of the pause that marks the end of background work.
IDLE_S = 10.0
SETTLED_S = 2.5

#: The CPU usage below which a controller has finished its setup work. It allows for node heartbeats.
RESTING_CORES = 0.03
RESTING_CORES_A_NODE = 0.0002

#: The timeout for reports and background work.
WAIT_S = 180.0

ROOT, REGION, ZONE = DOMAINS = "global", "region", "zone"
PLANS = (
    DomainPlan(ROOT, kind="global", level="global"),
    DomainPlan(REGION, ROOT, kind="region", level="regional"),
    DomainPlan(ZONE, REGION),
)

Figures = dict[str, float]


def run(nodes: int = NODES, parts: Sequence[str] = PARTS) -> dict[str, Any]:
    """Returns each part's results: CPU microseconds and bytes per report, and latencies in milliseconds."""
    figures: Figures = {}
    with (
        create_deployment(PLANS) as deployment,
        LinkProxy(deployment.address(REGION)) as uplink,
        Swarm(deployment.certificates, ZONE, deployment.address(ZONE)) as swarm,
    ):
        config = deployment.config_path(ZONE)
        config.write_text(config.read_text().replace(deployment.address(REGION), uplink.endpoint))
        deployment.start_all()
        tree = _Tree(LinkedZone(deployment, ZONE, swarm), uplink, nodes)
        for part in parts:
            print_progress(f"reports: {part}; the processes are {tree.pids}")
            part_figures = {f"{part}_{name}": value for name, value in getattr(tree, part)().items()}
            print_progress(f"reports: {part_figures}")
            figures |= part_figures
        tree.zone.check_reports(range(nodes), at=ROOT)
        figures |= {f"idle_{d}_cores": c for d, c in zip(DOMAINS, tree.idle_cores, strict=True)}
    return single_run("reports", next(iter(figures)), figures)


class _Tree:
    """The benchmark's parts, which start once every node has reported its inventory and state."""

    def __init__(self, zone: LinkedZone, uplink: LinkProxy, nodes: int) -> None:
        self.zone = zone
        self._deployment, self._swarm = zone.deployment, zone.swarm
        self._uplink = uplink
        self._nodes = range(nodes)
        self._controllers = [zone.deployment.controller(domain) for domain in DOMAINS]
        self.pids = {controller.name: controller.pid for controller in self._controllers}
        zone.fill(nodes)
        self._swarm.report_inventories(self._nodes)
        self._swarm.report_states(self._nodes, nodes, window=BURST_WINDOW)
        self._wait_until_at_root()
        resting = [RESTING_CORES, RESTING_CORES, RESTING_CORES + RESTING_CORES_A_NODE * nodes]
        self._look_s = self._swarm.whole_intervals_s(SETTLED_S)
        wait_until_idle(self._controllers, resting, self._look_s, WAIT_S)
        self.idle_cores = used_cores(self._controllers, self._swarm.whole_intervals_s(IDLE_S))

    def steady(self) -> Figures:
        return self._measure(STEADY_REPORTS, per_s=STEADY_PER_S)

    def burst(self) -> Figures:
        return self._measure(BURST_REPORTS, window=BURST_WINDOW)

    def control(self) -> Figures:
        policy = policy_pb2.Policy(name=f"domains/{ZONE}/policies/probe", spec={"version": "v0"})
        creation = policy_pb2.CreatePolicyRequest(domain=ZONE, policy_id="probe", spec=policy.spec)
        self._deployment.call(ZONE, creation)
        written_s: dict[str, float] = {}
        seen_s: dict[str, float] = {}
        with self._deployment.stub(ZONE) as zone, self._deployment.stub(ROOT) as root:
            steps = root.WatchPolicies(policy_pb2.WatchPoliciesRequest(domain=ZONE))
            threading.Thread(target=_note_versions, args=(steps, seen_s)).start()
            wait_until(lambda: "v0" in seen_s, "the policy at the root")
            self._swarm.report_states(self._nodes, STEADY_REPORTS * len(self._nodes), STEADY_PER_S)
            while not written_s or self._swarm.counters().reports < self._swarm.ordered_reports:
                time.sleep(CONTROL_PAUSE_S * random.uniform(0.5, 1.5))
                policy.spec.version = f"v{len(written_s) + 1}"
                written_s[policy.spec.version] = time.monotonic()
                zone.UpdatePolicy(policy_pb2.UpdatePolicyRequest(policy=policy), timeout=CALL_TIMEOUT_S)
            wait_until(lambda: policy.spec.version in seen_s, "the last change at the root")
        self._wait_until_at_root()
        # A watch may skip a version that was replaced at once. It counts as seen with the next one.
        delays_ms = [
            (min(at_s for later, at_s in seen_s.items() if written_s.get(later, 0) >= s) - s) * 1000
            for s in written_s.values()
        ]
        return {"p50_ms": percentile(delays_ms, 50), "p90_ms": percentile(delays_ms, 90)}

    def _measure(self, reports_each: int, per_s: float = 0, window: int = 0) -> Figures:
        reports = reports_each * len(self._nodes)
        events, lost = self._deployment.state_events(ZONE, ROOT), self._swarm.counters().lost_links
        began_s, sent_bytes = time.monotonic(), self._uplink.request_bytes
        before_s = [cpu_s(controller) for controller in self._controllers]
        self._swarm.report_states(self._nodes, reports, per_s, window)
        self._wait_until_at_root()
        arrived_s = time.monotonic() - began_s
        if not wait_until_idle(self._controllers, self.idle_cores, self._look_s, WAIT_S):
            raise RuntimeError(f"the background work has not ended within {WAIT_S:g} s")
        took_s = time.monotonic() - began_s
        figures = {
            f"{domain}_us": (cpu_s(process) - s - idle * took_s) / reports * 1e6
            for domain, process, s, idle in zip(DOMAINS, self._controllers, before_s, self.idle_cores, strict=True)
        }
        figures["uplink_bytes"] = (self._uplink.request_bytes - sent_bytes) / reports
        events = self._deployment.state_events(ZONE, ROOT) - events
        if events != reports or self._swarm.counters().lost_links != lost:
            raise RuntimeError(f"{reports} reports made {events} events: {self._swarm.counters()}")
        return figures | {"per_s": reports / arrived_s}

    def _wait_until_at_root(self) -> None:
        """Queries the controllers only after the zone has all reports, because each query costs them CPU time."""
        ordered = self._swarm.ordered_reports
        if not self._swarm.wait(lambda now: now.acknowledged_reports == ordered, WAIT_S):
            raise RuntimeError(f"not all reports are acknowledged: {self._swarm.counters()}")
        self._deployment.wait_until_synced(ZONE, ROOT, WAIT_S)


def _note_versions(steps: Iterable[Any], seen_s: dict[str, float]) -> None:
    """Records when a watch first shows each version of a policy, until its channel is closed."""
    with suppress(grpc.RpcError):
        for step in steps:
            if step.HasField("changed"):
                seen_s.setdefault(step.changed.spec.version, time.monotonic())


if __name__ == "__main__":
    run_from_command_line(run, NODES, PARTS)
