"""The root's CPU time per node for a staged rollout of a configuration to the nodes of real child zones.

A tenth of the nodes form the first wave, and a fifth may be unavailable at once. The time counts from the policy edit
until the root lists every node as updated and has finished its background work. Idle usage is subtracted.
"""

import math
import time
from collections.abc import Callable, Sequence
from datetime import timedelta

from controller.fleet.configuration_drift import compute_configuration_hash
from souverix.v1 import controller_pb2, node_pb2, policy_pb2, rollout_pb2
from tools.benchmarks.client import check_batches
from tools.benchmarks.deployment import (
    CALL_TIMEOUT_S,
    Deployment,
    cpu_s,
    create_deployment,
    used_cores,
    wait_until_idle,
)
from tools.benchmarks.growth.common import TIMEOUT_S, Figures, count_indexed_nodes
from tools.benchmarks.growth.million import rollout_zone
from tools.benchmarks.growth.million.policies import create_policies
from tools.benchmarks.report import print_progress
from tools.benchmarks.reports import ROOT
from tools.benchmarks.swarm.nodes import create_node_request
from tools.lab.layout import DomainPlan

POLICY = f"domains/{ROOT}/policies/app"

NODES_PER_ZONE = 1_000
NODES_PER_REQUEST = 100

#: Shorter than the default, but long enough that the start and the end of a soak reach the root separately.
SOAK = timedelta(seconds=5)

#: How long the root's CPU usage is sampled. It is longer than the store's write interval.
SAMPLE_S = 6.0

#: The assumed CPU usage of an idle root, until it has been measured.
EXPECTED_IDLE_CORES = 0.02

POLL_S = 2.0
ROLLOUT_TIMEOUT_S = 900.0


def measure(nodes: int) -> Figures:
    """Measures a rollout to `nodes` nodes. Raises `TimeoutError`, or `AssertionError` if the rollout pauses."""
    zones = [f"z{number:04}" for number in range(max(2, math.ceil(nodes / NODES_PER_ZONE)))]
    plans = [DomainPlan(ROOT, kind="global", level="global"), *(DomainPlan(zone, ROOT, log="sqlite") for zone in zones)]
    with create_deployment(plans, ROOT) as deployment:
        _start_controllers(deployment, zones)
        _add_nodes(deployment, zones, nodes)
        root = deployment.controller(ROOT)
        _wait_until_idle(deployment, EXPECTED_IDLE_CORES)
        (idle_cores,) = used_cores([root], 2 * SAMPLE_S)
        yield "rollout_idle_cores", idle_cores
        print_progress(f"rolling out to {nodes} nodes; the root is process {root.pid}")
        events, commits = _count_events(deployment), _count_commits(deployment)
        started_s, started_cpu_s = time.monotonic(), cpu_s(root)
        _roll_out(deployment, nodes)
        yield "rollout_duration_s", time.monotonic() - started_s
        _wait_until_idle(deployment, idle_cores)
        idle_s = idle_cores * (time.monotonic() - started_s)
        yield "rollout_us", (cpu_s(root) - started_cpu_s - idle_s) / nodes * 1e6
        yield "rollout_events_per_node", (_count_events(deployment) - events) / nodes
        yield "rollout_commits_per_node", (_count_commits(deployment) - commits) / nodes


def _start_controllers(deployment: Deployment, zones: Sequence[str]) -> None:
    deployment.start_etcd(ROOT)
    deployment.start_controller(ROOT)
    deployment.wait_for_leader(ROOT, TIMEOUT_S)
    create_policies(deployment)
    deployment.call(ROOT, policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id="app", spec={"display_name": "app"}))
    for zone in zones:
        deployment.start_controller(zone, module=rollout_zone.__name__)
        deployment.wait_for_authority(zone, TIMEOUT_S)


def _add_nodes(deployment: Deployment, zones: Sequence[str], nodes: int) -> None:
    for index, zone in enumerate(zones):
        numbers = range(index, nodes, len(zones))
        for start in range(0, len(numbers), NODES_PER_REQUEST):
            items = map(create_node_request, numbers[start : start + NODES_PER_REQUEST])
            reply = deployment.call(zone, node_pb2.BatchCreateNodesRequest(items=items))
            check_batches([reply.SerializeToString()])
    _wait_until_listed(deployment, nodes, "mode = LIVE")


def _roll_out(deployment: Deployment, nodes: int) -> None:
    strategy = rollout_pb2.RolloutStrategy(
        waves=[{"percent": 10}], max_unavailable=math.ceil(nodes / 5), soak_time=SOAK
    )
    policy = policy_pb2.Policy(name=POLICY, spec={"strategy": strategy})
    configuration = policy.spec.components[rollout_zone.COMPONENT].configuration
    configuration.update({"upstreams": ["sip.example:5060"], "limit": 400})
    with deployment.stub(ROOT) as root:

        def is_completed() -> bool:
            request = rollout_pb2.GetRolloutRequest(name=POLICY)
            rollout: rollout_pb2.Rollout = root.GetRollout(request, timeout=CALL_TIMEOUT_S).rollout
            assert rollout.state != rollout_pb2.ROLLOUT_STATE_PAUSED, rollout.reason
            succeeded = sum(wave.succeeded for wave in rollout.waves)
            return rollout.state == rollout_pb2.ROLLOUT_STATE_COMPLETED and succeeded == nodes

        root.UpdatePolicy(policy_pb2.UpdatePolicyRequest(policy=policy), timeout=CALL_TIMEOUT_S)
        _poll(is_completed, "the rollout did not complete")
    digest = compute_configuration_hash(configuration)
    _wait_until_listed(deployment, nodes, f'config_hash.{rollout_zone.COMPONENT} = "{digest}"')


def _wait_until_listed(deployment: Deployment, nodes: int, matching: str) -> None:
    matching += " AND drift_objects = 0"
    _poll(
        lambda: count_indexed_nodes(deployment, ROOT, matching) == nodes,
        f"the root did not list {nodes} nodes with {matching}",
    )


def _poll(condition: Callable[[], bool], failure: str) -> None:
    deadline_s = time.monotonic() + ROLLOUT_TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"{failure} within {ROLLOUT_TIMEOUT_S:g} s")
        time.sleep(POLL_S)


def _wait_until_idle(deployment: Deployment, idle_cores: float) -> None:
    if not wait_until_idle([deployment.controller(ROOT)], [idle_cores], SAMPLE_S, TIMEOUT_S):
        raise TimeoutError(f"the root's background work took more than {TIMEOUT_S:g} s")


def _count_events(deployment: Deployment) -> int:
    return sum(deployment.events(plan.domain, ROOT).total() for plan in deployment.plans)


def _count_commits(deployment: Deployment) -> int:
    return int(deployment.call(ROOT, controller_pb2.GetStatusRequest()).applied_offset)
