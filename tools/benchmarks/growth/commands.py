"""The CPU time that a command to one node, issued in its zone, costs the zone, the region and the root.

All three controllers are real. Their idle usage is subtracted, and reported separately.
"""

import time

from souverix.v1 import command_pb2
from tools.benchmarks.deployment import CALL_TIMEOUT_S, cpu_s, create_deployment, used_cores
from tools.benchmarks.growth.common import REST_S, TIMEOUT_S, Figures, pace
from tools.benchmarks.linked_zone import LinkedZone
from tools.benchmarks.reports import PLANS, REGION, ROOT, ZONE
from tools.benchmarks.swarm.driver import Swarm
from tools.benchmarks.swarm.nodes import node_id

LEVELS = {"root": ROOT, "region": REGION, "zone": ZONE}

#: The measurement continues for this long after the last result, to include batched and background work.
DRAIN_S = 5.0


def measure(nodes: int = 300, per_s: int = 15, duration_s: float = 20.0) -> Figures:
    """Pings `per_s` nodes per second, one command each, for `duration_s`."""
    with (
        create_deployment(PLANS, measured=ROOT) as deployment,
        Swarm(deployment.certificates, ZONE, deployment.address(ZONE)) as swarm,
    ):
        deployment.start_all()
        LinkedZone(deployment, ZONE, swarm).fill(nodes)
        swarm.report_states(range(nodes), nodes)
        time.sleep(REST_S)
        controllers = [deployment.controller(domain) for domain in LEVELS.values()]
        idle_cores = used_cores(controllers, duration_s / 2)
        count = round(per_s * duration_s)
        started_s, before_s = time.monotonic(), list(map(cpu_s, controllers))
        with deployment.stub(ZONE) as zone:
            calls = [
                zone.IssueCommand.future(_build_ping(number % nodes), timeout=CALL_TIMEOUT_S)
                for number in pace(count, per_s)
            ]
            names = [call.result().command.name for call in calls]
        swarm.wait(lambda now: now.acknowledged_results >= count, TIMEOUT_S)
        time.sleep(DRAIN_S)
        elapsed_s, after_s = time.monotonic() - started_s, list(map(cpu_s, controllers))
        with deployment.client(ROOT) as root:
            for name in reversed(names):
                if not root.call(command_pb2.GetCommandRequest(name=name)).command.deliveries.succeeded:
                    raise RuntimeError(f"the result of {name} did not reach the root in time")
        for level, before, after, idle in zip(LEVELS, before_s, after_s, idle_cores, strict=True):
            yield f"command_{level}_ms", (after - before - idle * elapsed_s) / count * 1000
            yield f"command_{level}_idle_cores", idle


def _build_ping(number: int) -> command_pb2.IssueCommandRequest:
    return command_pb2.IssueCommandRequest(targets={"nodes": [f"nodes/{node_id(number)}"]}, action={"ping": {}})
