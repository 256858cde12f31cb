"""Benchmark: the cost of everyday operations in a small zone below a region and a root, with real agents.

`python -m tools.benchmarks.operations [NODES [PART...]]`. The parts share one deployment, and always run in this order:

- `idle`: the zone's CPU usage while its nodes only send heartbeats.
- `ping`: commands to single nodes, issued at the zone at 15 per second.
- `cli`: the CPU time of shell completion, and of `souverixctl get nodes`.
- `sequential`, `concurrent`: `CreateNode` at the zone, from one client and from 64.
- `busy`: the same as `concurrent`, beside four processes that never sleep.
- `round_trip`: a ping from the root, until a watch at the root shows its result.
- `forwarded`: sequential `CreateNode` at the root, which forwards it to the zone, its master-of-record.
- `apply`: the wall time of `souverixctl apply` for new nodes, and for policies that select them.
- `diff`: the cost of `souverixctl diff` for 10,000 nodes and 1,000 changed policies, and its ratio to that for a tenth.

CPU times and commits are per operation, and latencies are medians. CPU time counts until the root has every event and
all controllers have saved their stores. Idle usage is not subtracted, because that would penalize a build that has
less of it. No process is pinned to a core, because batching depends on how the kernel schedules gRPC's threads.
"""

import itertools
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import uvloop
import yaml

from controller.readmodel.store.store import WRITE_INTERVAL_S
from souverix.cli.exit_codes import ExitCode
from souverix.v1 import command_pb2, controller_pb2, node_pb2, policy_pb2
from tools.benchmarks.client import CREATE_NODE, Answered, call_all, node_ids
from tools.benchmarks.deployment import CALL_TIMEOUT_S, Deployment, cpu_s, create_deployment, used_cores
from tools.benchmarks.growth.common import REST_S, TIMEOUT_S, count_indexed_nodes, pace
from tools.benchmarks.report import print_progress, run_from_command_line, single_run
from tools.benchmarks.reports import DOMAINS, PLANS, ROOT, ZONE, Figures
from tools.benchmarks.souverixctl import Souverixctl
from tools.lab.stubs import Stub
from tools.lab.waiting import wait_until

NODES = 10

#: Parts that need a small zone come before those that add nodes. Parts that measure CPU time at the controllers come
#: before those that leave background work behind.
PARTS = ("idle", "ping", "cli", "sequential", "concurrent", "busy", "round_trip", "forwarded", "apply", "diff")

#: A multiple of the heartbeat interval, and of the intervals of the controller's frequent polls.
IDLE_S = 30.0

PINGS, PINGS_PER_S = 225, 15

#: Round trips are slow enough that each finds the controllers at rest.
ROUND_TRIPS, ROUND_TRIPS_PER_S = 20, 2

SEQUENTIAL_WRITES = 400
FORWARDED_WRITES = 100
CONCURRENT_WRITES, CLIENTS = 1_000, 64
APPLIED_NODES, APPLIED_POLICIES = 1_000, 100
COMPARED_NODES, COMPARED_POLICIES = 10_000, 1_000

#: Below this CPU usage, a controller has finished the background work of earlier writes.
MAX_IDLE_CORES = 0.1

#: The number of runs of `diff` at each size.
DIFFS = 3

#: Fewer writes, because a busy host can slow them tenfold.
BUSY_WRITES, BUSY_PROCESSES = 512, 4

#: The time in which every controller starts and finishes the next save of its store.
SAVE_S = WRITE_INTERVAL_S + 1


def run(nodes: int = NODES, parts: Sequence[str] = PARTS) -> dict[str, Any]:
    """Returns the figures of the parts."""
    figures: Figures = {}
    with start_operations(nodes) as operations:
        for part in sorted(parts, key=PARTS.index):
            figures |= name_figures(part, getattr(operations, part)())
        figures["lost_leases"] = sum(map(operations.deployment.count_lost_leases, DOMAINS))
    return single_run("operations", next(iter(figures)), figures)


def name_figures(part: str, figures: Figures) -> Figures:
    """Prefixes figures with the name of their part, and prints them as progress."""
    named = {f"{part}_{name}": value for name, value in figures.items()}
    print_progress(", ".join(f"{name} {value:.4g}" for name, value in named.items()))
    return named


def summarize_calls(latencies_s: Sequence[float], took_s: float) -> Figures:
    """Returns the median latency and the rate of calls that took `took_s` together."""
    return {"latency_ms": statistics.median(latencies_s) * 1000, "per_s": len(latencies_s) / took_s}


def node_labels(number: int) -> dict[str, str]:
    """Returns the labels of a node that the benchmark creates."""
    return {"owner": f"team-{number % 12}"}


@contextmanager
def start_operations(nodes: int) -> Iterator[Operations]:
    """Starts the controllers and `nodes` agents, and waits until they are at rest."""
    with create_deployment(PLANS) as deployment:
        deployment.start_all()
        deployment.unpin()
        ids = node_ids(nodes)
        deployment.create_nodes(ZONE, ids, node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_EDGE))
        for node in ids:
            deployment.start_agent(ZONE, node)
        wait_until(
            lambda: count_indexed_nodes(deployment, ZONE, "mode = LIVE") == nodes, "all nodes are live", TIMEOUT_S
        )
        time.sleep(REST_S)
        yield Operations(deployment, ids)


class Operations:
    """The benchmark's parts. Each raises `RuntimeError` or `grpc.RpcError` if an operation fails."""

    def __init__(self, deployment: Deployment, nodes: Sequence[str]) -> None:
        self.deployment = deployment
        self._nodes = nodes
        self._node_numbers = itertools.count()
        self._souverixctl = Souverixctl(deployment.context(ZONE), deployment.directory)

    def idle(self) -> Figures:
        """Measures the zone while no client is connected."""
        [cores] = used_cores([self.deployment.controller(ZONE)], IDLE_S)
        return {"zone_cores": cores}

    def ping(self) -> Figures:
        """Pings the nodes in turn at a fixed rate, without waiting for the results."""
        with self.deployment.stub(ZONE) as zone:
            with self._measure_cost(PINGS) as cost:
                calls = [
                    zone.IssueCommand.future(self._ping_request(number), timeout=CALL_TIMEOUT_S)
                    for number in pace(PINGS, PINGS_PER_S)
                ]
                commands = [call.result().command.name for call in calls]
                # A node receives its commands in order.
                for command in commands[-len(self._nodes) :]:
                    _wait_for_success(zone, command)
            for command in commands:
                _wait_for_success(zone, command)
        return cost

    def cli(self) -> Figures:
        """Measures short invocations of `souverixctl`."""
        return {
            "complete_command_ms": self._souverixctl.completion_cpu_s(["ge"], expected="get") * 1000,
            "complete_kind_ms": self._souverixctl.completion_cpu_s(["get", "no"], expected="nodes") * 1000,
            "get_nodes_ms": self._souverixctl.command_cpu_s(["get", "nodes"], expected=self._nodes[0]) * 1000,
        }

    def sequential(self) -> Figures:
        """Creates nodes from one client."""
        return self._measure_writes(SEQUENTIAL_WRITES, clients=1)

    def concurrent(self) -> Figures:
        """Creates nodes from many clients."""
        return self._measure_writes(CONCURRENT_WRITES, CLIENTS)

    def busy(self) -> Figures:
        """Creates nodes from many clients, while other processes compete for every core."""
        with ExitStack() as stack:
            for number in range(BUSY_PROCESSES):
                spin = [sys.executable, "-P", "-c", "while True: pass"]
                stack.callback(self.deployment.start_program(f"busy-{number}", spin).stop)
            return self._measure_writes(BUSY_WRITES, CLIENTS)

    def round_trip(self, at: str = ROOT) -> Figures:
        """Issues pings at the controller of domain `at`, and waits there for each result."""
        latencies_s = []
        with self.deployment.stub(at) as stub:
            for number in pace(ROUND_TRIPS, ROUND_TRIPS_PER_S):
                began_s = time.perf_counter()
                issued = stub.IssueCommand(self._ping_request(number), timeout=CALL_TIMEOUT_S)
                _wait_for_success(stub, issued.command.name)
                latencies_s.append(time.perf_counter() - began_s)
        return {"latency_ms": statistics.median(latencies_s) * 1000}

    def forwarded(self) -> Figures:
        """Creates the zone's nodes at the root, which answers once a write has replicated back to it."""
        answered = self._create_nodes(ROOT, FORWARDED_WRITES, clients=1)
        return summarize_calls(answered.latencies_s, answered.took_s)

    def apply(self) -> Figures:
        """Applies one file, in which each policy selects an equal share of the new nodes."""
        file = self.deployment.directory / "fleet.yaml"
        file.write_text(yaml.safe_dump_all(_fleet_documents("applied", APPLIED_NODES, APPLIED_POLICIES)))
        self._souverixctl.run(["apply", "--help"])  # Caches the bytecode.
        before = self._count_resources()
        applied = self._souverixctl.run(["apply", "--yes", "--file", str(file)])
        if (created := self._count_resources() - before) != APPLIED_NODES + APPLIED_POLICIES:
            raise RuntimeError(f"apply created {created} resources: {applied.output}")
        return {"s": applied.took_s, "client_cpu_s": applied.cpu_s}

    def diff(self) -> Figures:
        """Measures a tenth of the fleet before the rest exists. `cpu_s` is the sum for the client and the zone."""
        small = self._measure_diff(COMPARED_NODES // 10, COMPARED_POLICIES // 10)
        large = self._measure_diff(COMPARED_NODES, COMPARED_POLICIES)
        ratios = {f"{name.removesuffix('_s')}_ratio": large[name] / small[name] for name in large}
        return ratios | large | {f"tenth_{name}": value for name, value in small.items()}

    def _measure_diff(self, nodes: int, policies: int) -> Figures:
        """Applies a fleet, and returns the median cost of a `diff` that changes each of its policies."""
        file, zone = self.deployment.directory / "fleet.yaml", self.deployment.controller(ZONE)
        file.write_text(yaml.safe_dump_all(_fleet_documents("compared", nodes, policies)))
        self._souverixctl.run(["apply", "--yes", "--file", str(file)])
        self.deployment.wait_until_synced(ZONE, ROOT, TIMEOUT_S)
        wait_until(lambda: used_cores([zone], SAVE_S)[0] < MAX_IDLE_CORES, "the zone is at rest", TIMEOUT_S)
        file.write_text(yaml.safe_dump_all(_fleet_documents("compared", nodes, policies, port=5061)))
        runs = []
        for _ in range(DIFFS):
            before_s = cpu_s(zone)
            compared = self._souverixctl.run(["diff", "--file", str(file)], exit_code=ExitCode.DIFFERENT)
            zone_s = cpu_s(zone) - before_s
            if compared.output.count(f"plan: updates {nodes // policies} nodes") != policies:
                raise RuntimeError(f"diff did not plan every policy: {compared.output[:1000]}")
            runs.append({"cpu_s": compared.cpu_s + zone_s, "zone_cpu_s": zone_s, "wall_s": compared.took_s})
        return {name: statistics.median(figures[name] for figures in runs) for name in runs[0]}

    @contextmanager
    def _measure_cost(self, operations: int) -> Iterator[Figures]:
        """Yields figures that are filled in after the block: its CPU time and the zone's commits, per operation."""
        figures: Figures = {}
        commits = self._count_commits()
        before_s = {domain: cpu_s(self.deployment.controller(domain)) for domain in reversed(DOMAINS)}
        yield figures
        self.deployment.wait_until_synced(ZONE, ROOT, TIMEOUT_S)
        time.sleep(SAVE_S)
        for domain, s in before_s.items():
            figures[f"{domain}_ms"] = (cpu_s(self.deployment.controller(domain)) - s) / operations * 1000
        figures["total_ms"] = sum(figures.values())
        figures["commits"] = (self._count_commits() - commits) / operations

    def _measure_writes(self, writes: int, clients: int) -> Figures:
        with self._measure_cost(writes) as cost:
            answered = self._create_nodes(ZONE, writes, clients)
        return cost | summarize_calls(answered.latencies_s, answered.took_s)

    def _create_nodes(self, at: str, count: int, clients: int) -> Answered:
        """Creates nodes in the zone by calling the controller of domain `at`."""
        requests = [
            node_pb2.CreateNodeRequest(
                domain=ZONE,
                node_id=f"created-{number}",
                spec=node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_EDGE, labels=node_labels(number)),
            ).SerializeToString()
            for number in itertools.islice(self._node_numbers, count)
        ]
        address, tls = self.deployment.address(at), self.deployment.client_tls(at)
        answered = uvloop.run(call_all(address, CREATE_NODE, requests, clients, tls))
        for reply in answered.replies:
            receipt = node_pb2.CreateNodeResponse.FromString(reply).receipt
            if receipt.controller != self.deployment.plan(ZONE).controller or receipt.arrival_pending:
                raise RuntimeError(f"a write was not made by the zone, or is not visible at {at}: {receipt}")
        return answered

    def _ping_request(self, number: int) -> command_pb2.IssueCommandRequest:
        node = self._nodes[number % len(self._nodes)]
        return command_pb2.IssueCommandRequest(targets={"nodes": [f"nodes/{node}"]}, action={"ping": {}})

    def _count_commits(self) -> int:
        return int(self.deployment.call(ZONE, controller_pb2.GetStatusRequest()).next_offset)

    def _count_resources(self) -> int:
        """Returns the number of nodes and policies in the zone."""
        nodes = wait_until(lambda: count_indexed_nodes(self.deployment, ZONE), "the zone has indexed its nodes")
        request = policy_pb2.ListPoliciesRequest(domain=ZONE, page_size=APPLIED_POLICIES)
        return (nodes or 0) + len(self.deployment.call(ZONE, request).policies)


def _wait_for_success(stub: Stub, command: str) -> None:
    """Watches a command to one node until it is done. Raises `RuntimeError` unless it has succeeded."""
    steps = stub.WatchDeliveries(command_pb2.WatchDeliveriesRequest(name=command), timeout=CALL_TIMEOUT_S)
    deliveries = [step.changed for step in steps if step.HasField("changed")]
    if not deliveries or deliveries[-1].state != command_pb2.DELIVERY_STATE_SUCCEEDED:
        raise RuntimeError(f"{command} did not succeed: {deliveries}")


def _fleet_documents(prefix: str, nodes: int, policies: int, port: int = 5060) -> Iterator[dict[str, Any]]:
    """Yields nodes, and policies that each select an equal share of them."""
    for number in range(nodes):
        tags = [f"{prefix}-{number * policies // nodes}"]
        spec: dict[str, Any] = {"kind": "NODE_KIND_EDGE", "labels": node_labels(number), "tags": tags}
        yield {"node": {"name": f"nodes/{prefix}-{number}", "domain": ZONE, "spec": spec}}
    for number in range(policies):
        components = {"gateway": {"configuration": {"group": number, "port": port}}}
        spec = {"tags": [f"{prefix}-{number}"], "components": components}
        yield {"policy": {"name": f"domains/{ZONE}/policies/{prefix}-{number}", "spec": spec}}


if __name__ == "__main__":
    run_from_command_line(run, NODES, PARTS)
