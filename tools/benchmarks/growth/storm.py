"""All zones of a very wide region reconnect at once, and then receive a policy from the root.

Each zone has one node, and returns with one buffered report. The part fails unless every report reaches the root and
the policy reaches every zone. `storm_lost_leases` counts from the moment that the zones disconnect.
"""

import time
from collections.abc import Callable

from souverix.v1 import policy_pb2
from tools.benchmarks.deployment import cpu_s, used_cores
from tools.benchmarks.growth.common import REST_S, Figures
from tools.benchmarks.growth.region import Region, start_region
from tools.benchmarks.growth.stall_probe import StallProbe
from tools.benchmarks.reports import REGION, ROOT
from tools.benchmarks.resident import resident_mib

POLICY = "fleet-wide"


def measure(zones: int = 1_000, duration_s: float = 10.0) -> Figures:
    """Measures the idle region for `duration_s`, and then each step of the storm."""
    with start_region(zones) as region:
        deployment = region.deployment
        controller = deployment.controller(REGION)
        region.grow(zones)
        time.sleep(REST_S)
        yield f"zones_{zones}_idle_cores", used_cores([controller], duration_s)[0]
        yield f"zones_{zones}_resident_mib", resident_mib(controller.pid)
        probe = StallProbe(deployment, REGION)
        dials, lost_leases = region.dials, deployment.count_lost_leases(REGION)
        yield "storm_setup_lost_leases", lost_leases
        for name, step in _STEPS.items():
            started_s, started_cpu_s = time.monotonic(), cpu_s(controller)
            step(region)
            yield f"storm_{name}_s", time.monotonic() - started_s
            yield f"storm_{name}_cpu_s", cpu_s(controller) - started_cpu_s
            time.sleep(deployment.lease_ttl_s)
            stall = probe.take_longest()
            yield f"storm_{name}_stall_s", stall.wall_s
            yield f"storm_{name}_stall_net_s", stall.net_s
            yield "storm_lost_leases", deployment.count_lost_leases(REGION) - lost_leases
        region.wait_for_reports()
        yield "storm_dials", region.dials - dials
        yield "storm_zones_reached", zones


def _disconnect(region: Region) -> None:
    region.disconnect()
    for number, zone in enumerate(region.zones):
        region.report(zone, [number])


def _reconnect(region: Region) -> None:
    region.connect(region.zones)


def _distribute_policy(region: Region) -> None:
    request = policy_pb2.CreatePolicyRequest(domain=ROOT, policy_id=POLICY, spec={"version": "1"})
    region.deployment.call(ROOT, request)
    region.wait_for(region.zones, lambda zone: zone.has_policy(ROOT, POLICY), "receive the policy")


_STEPS: dict[str, Callable[[Region], None]] = {
    "disconnect": _disconnect,
    "reconnect": _reconnect,
    "policy": _distribute_policy,
}
