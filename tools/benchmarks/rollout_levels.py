"""Benchmark: the cost of a rollout at the controllers of a root, a region and its two zones.

`python -m tools.benchmarks.rollout_levels [NODES [PART...]]`. The nodes are real agents on simulated hosts. The root
rolls out a configuration to all of them. A tenth form the first wave, and at most a fifth update at a time. Each agent
stores and reports the configuration. The parts:

- `first`: the nodes' first rollout.
- `later`: a second rollout.

CPU time counts from the policy write until the root shows the rollout as completed, has all events, and background
work is done. Idle usage is subtracted, and reported separately. The event count covers all lanes of all four domains.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

from controller.fleet.configuration_drift import compute_configuration_hash
from souverix.v1 import node_pb2, policy_pb2, rollout_pb2
from tools.benchmarks.client import BATCH_ITEMS, check_batches
from tools.benchmarks.deployment import (
    CALL_TIMEOUT_S,
    Deployment,
    cpu_s,
    create_deployment,
    used_cores,
    wait_until_idle,
)
from tools.benchmarks.report import print_progress, run_from_command_line, single_run
from tools.lab.layout import DomainPlan

NODES = 1_000
PARTS = ("first", "later")

ROOT, REGION, ZONES = "global", "region", ("zone-a", "zone-b")
PLANS = (
    DomainPlan(ROOT, kind="global", level="global"),
    DomainPlan(REGION, ROOT, kind="region", level="regional"),
    *(DomainPlan(zone, REGION) for zone in ZONES),
)

POLICY = f"domains/{ROOT}/policies/app"
SOAK = timedelta(seconds=2)


#: Seconds for which idle controllers are measured, and for which their background work must pause.
IDLE_S = 10.0
SETTLED_S = 2.5

#: The CPU usage below which a controller has finished its setup work. It allows for node heartbeats.
RESTING_CORES = 0.03
RESTING_CORES_A_NODE = 0.0002

#: The interval for polling the root. Each poll costs it CPU time.
ASK_S = 1.0

#: The timeout for each step.
LIMIT_S = 300.0

Figures = dict[str, float]


def run(nodes: int = NODES, parts: Sequence[str] = PARTS) -> dict[str, Any]:
    """Returns each part's CPU milliseconds per node, events per node, and duration in seconds."""
    figures: Figures = {}
    with create_deployment(PLANS) as deployment:
        deployment.start_all()
        tree = _Tree(deployment, nodes // len(ZONES))
        for part in parts:
            print_progress(f"rollout-levels: {part}; the processes are {tree.pids}")
            figures |= {f"{part}_{name}": value for name, value in tree.roll_out(part).items()}
        figures["idle_cores"] = sum(tree.idle_cores)
    return single_run("rollout-levels", next(iter(figures)), figures)


class _Tree:
    """The controllers, once all nodes are linked and have reported. Raises `TimeoutError` and `RuntimeError`."""

    def __init__(self, deployment: Deployment, nodes_a_zone: int) -> None:
        self._deployment, self._nodes = deployment, nodes_a_zone * len(ZONES)
        self._controllers = [deployment.controller(plan.domain) for plan in PLANS]
        self.pids = {controller.name: controller.pid for controller in self._controllers}
        deployment.call(
            ROOT, policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="app", spec={"display_name": "app"})
        )
        for zone in ZONES:
            self._register(zone, nodes_a_zone)
            deployment.start_simulated_agents(zone, nodes_a_zone, in_memory=True)
        self._wait(lambda: self._count("mode = LIVE AND health = OK") == self._nodes, "the start")
        resting = RESTING_CORES + RESTING_CORES_A_NODE * nodes_a_zone
        self._settle([resting if plan.domain in ZONES else RESTING_CORES for plan in PLANS])
        self.idle_cores = used_cores(self._controllers, IDLE_S)

    def roll_out(self, name: str) -> Figures:
        strategy = rollout_pb2.RolloutStrategy(
            waves=[rollout_pb2.RolloutWave(percent=10)], max_unavailable=max(1, self._nodes // 5), soak_time=SOAK
        )
        policy = policy_pb2.Policy(name=POLICY, spec=policy_pb2.PolicySpec(strategy=strategy))
        configuration = policy.spec.components["app"].configuration
        configuration.update({"upstreams": [f"{name}.example:5060"], "limit": 400})
        events = self._events()
        began_s, before_s = time.monotonic(), [cpu_s(controller) for controller in self._controllers]
        with self._deployment.stub(ROOT) as root:
            root.UpdatePolicy(policy_pb2.UpdatePolicyRequest(policy=policy), timeout=CALL_TIMEOUT_S)
            request = rollout_pb2.GetRolloutRequest(name=POLICY)
            self._wait(
                lambda: _has_updated(root.GetRollout(request, timeout=CALL_TIMEOUT_S), self._nodes), "the rollout"
            )
        completed_s = time.monotonic() - began_s
        self._settle(self.idle_cores)
        took_s = time.monotonic() - began_s
        used_ms = {
            plan.domain: (cpu_s(process) - s - idle * took_s) * 1000 / self._nodes
            for plan, process, s, idle in zip(PLANS, self._controllers, before_s, self.idle_cores, strict=True)
        }
        events = self._events() - events
        digest = compute_configuration_hash(configuration)
        if (reporting := self._count(f'config_hash.app = "{digest}"')) != self._nodes:
            raise RuntimeError(f"it is completed, but only {reporting} nodes report its target")
        return {
            "cpu_ms": sum(used_ms.values()),
            "events": events / self._nodes,
            "zones_cpu_ms": sum(used_ms[zone] for zone in ZONES),
            "region_cpu_ms": used_ms[REGION],
            "root_cpu_ms": used_ms[ROOT],
            "with_idle_cpu_ms": sum(used_ms.values()) + sum(self.idle_cores) * took_s * 1000 / self._nodes,
            "s": completed_s,
        }

    def _register(self, zone: str, count: int) -> None:
        """Registers nodes under the IDs that `start_simulated_agents` uses."""
        ids = [f"{zone}-n{number:0{len(str(count))}}" for number in range(1, count + 1)]
        spec = node_pb2.NodeSpec(kind=node_pb2.NODE_KIND_EDGE)
        for at in range(0, count, BATCH_ITEMS):
            batch = ids[at : at + BATCH_ITEMS]
            items = (node_pb2.CreateNodeRequest(node_id=node, spec=spec) for node in batch)
            reply = self._deployment.call(zone, node_pb2.BatchCreateNodesRequest(items=items))
            check_batches([reply.SerializeToString()])

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        end_s = time.monotonic() + LIMIT_S
        while not condition():
            for process in self._deployment.processes.values():
                if process.process.poll() is not None:
                    raise RuntimeError(f"{process.name} has ended during {what}")
            if time.monotonic() > end_s:
                raise TimeoutError(f"{what} needed more than {LIMIT_S:g} s")
            time.sleep(ASK_S)

    def _settle(self, idle_cores: Sequence[float]) -> None:
        if not wait_until_idle(self._controllers, idle_cores, SETTLED_S, LIMIT_S):
            raise TimeoutError(f"the background work needed more than {LIMIT_S:g} s")

    def _count(self, matching: str) -> int:
        request = node_pb2.ListNodesRequest(filter=matching, page_size=1, view=node_pb2.NODE_VIEW_FULL)
        return int(self._deployment.call(ROOT, request).total_size)

    def _events(self) -> int:
        return sum(self._deployment.events(plan.domain).total() for plan in PLANS)


def _has_updated(reply: rollout_pb2.GetRolloutResponse, nodes: int) -> bool:
    """Raises `RuntimeError` if the rollout has stopped."""
    rollout = reply.rollout
    if rollout.state == rollout_pb2.ROLLOUT_STATE_PAUSED:
        raise RuntimeError(f"the rollout has paused: {rollout.reason}")
    succeeded = sum(wave.succeeded for wave in rollout.waves)
    return rollout.state == rollout_pb2.ROLLOUT_STATE_COMPLETED and succeeded == nodes


if __name__ == "__main__":
    run_from_command_line(run, NODES, PARTS)
