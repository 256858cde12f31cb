"""The idle CPU usage of a controller after many completed rollouts, relative to its usage before them.

One controller is the master-of-record of all domains. Each rollout belongs to a separate policy that stays in effect,
and changes the configuration of one of ten real agents. The other nodes are registered but never connect.
"""

import time
from collections.abc import Iterable

from souverix.client import Client
from souverix.v1 import domain_pb2, node_pb2, policy_pb2, rollout_pb2
from tools.benchmarks.client import BATCH_ITEMS, check_batches
from tools.benchmarks.deployment import create_deployment, used_cores
from tools.benchmarks.growth.common import REST_S, TIMEOUT_S, Figures, count_indexed_nodes
from tools.benchmarks.reports import PLANS, ROOT
from tools.lab.waiting import wait_until

#: A node takes part in one rollout at a time, so this is also the number of concurrent rollouts.
AGENTS = tuple(f"{ROOT}-n{number:02}" for number in range(1, 11))


def measure(rollouts: int = 100, domains: int = 11, nodes: int = 1_000, duration_s: float = 20.0) -> Figures:
    """Measures the idle controller for `duration_s` before and after the rollouts."""
    with create_deployment(PLANS[:1]) as deployment, deployment.client(ROOT) as client:
        deployment.start_all()
        _register_fleet(client, domains, nodes)
        deployment.start_simulated_agents(ROOT, len(AGENTS), in_memory=True)
        wait_until(
            lambda: count_indexed_nodes(deployment, ROOT, "mode = LIVE AND health = OK") == len(AGENTS),
            "healthy agents",
        )
        idle_cores: list[float] = []
        for count in (0, rollouts):
            for start in range(0, count, len(AGENTS)):
                _roll_out(client, range(count)[start : start + len(AGENTS)])
            time.sleep(REST_S)
            idle_cores += used_cores([deployment.controller(ROOT)], duration_s)
            yield f"rollouts_{count}_idle_cores", idle_cores[-1]
        yield "history_ratio", idle_cores[1] / idle_cores[0]


def _register_fleet(client: Client, domains: int, nodes: int) -> None:
    names = [ROOT, *(f"site-{number}" for number in range(1, domains))]
    for name in names[1:]:
        client.call(domain_pb2.CreateDomainRequest(domain_id=name, spec={"parent": ROOT}))
    items = [
        node_pb2.CreateNodeRequest(
            node_id=f"n{number}", domain=names[number * domains // nodes], spec={"kind": "NODE_KIND_EDGE"}
        )
        for number in range(nodes)
    ]
    items += [
        node_pb2.CreateNodeRequest(node_id=agent, spec={"kind": "NODE_KIND_EDGE", "tags": [agent]}) for agent in AGENTS
    ]
    for start in range(0, len(items), BATCH_ITEMS):
        request = node_pb2.BatchCreateNodesRequest(items=items[start : start + BATCH_ITEMS])
        check_batches([client.call(request).SerializeToString()])


def _roll_out(client: Client, numbers: Iterable[int]) -> None:
    pending = []
    for number in numbers:
        policy, agent = f"release-{number:04}", AGENTS[number % len(AGENTS)]
        spec = policy_pb2.PolicySpec(tags=[agent], strategy={"soak_time": {"seconds": 0}})
        spec.components["app"].configuration.update({policy: True})
        request = policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id=policy, spec=spec)
        pending.append(client.call(request).policy.name)

    def have_completed() -> bool:
        while pending and _has_completed(client, pending[-1]):
            pending.pop()
        return not pending

    wait_until(have_completed, "the completion of all rollouts", TIMEOUT_S)


def _has_completed(client: Client, name: str) -> bool:
    rollout = client.call(rollout_pb2.GetRolloutRequest(name=name)).rollout
    if rollout.state == rollout_pb2.ROLLOUT_STATE_PAUSED:
        raise RuntimeError(f"the rollout of {name} has paused: {rollout.reason}")
    updated_nodes = sum(wave.succeeded for wave in rollout.waves)
    return rollout.state == rollout_pb2.ROLLOUT_STATE_COMPLETED and updated_nodes == 1
