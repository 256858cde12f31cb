"""The disk writes and CPU time per report at a large root, and its restart time after a kill under that load.

`report_disk_bytes` is the kernel's `write_bytes` for the root controller and its etcd. The load starts before the
measurement, so that deferred writes enter the window as well as leave it. `restart_s` runs from the kill until the
root leads again and lists all nodes. It includes the old lease's expiry, which `restart_read_s` does not wait for.
"""

import time
from collections.abc import Sequence

from tools.benchmarks.deployment import Deployment, cpu_s
from tools.benchmarks.growth.common import REST_S, TIMEOUT_S, Figures, count_indexed_nodes
from tools.benchmarks.growth.region import start_region
from tools.benchmarks.reports import REGION, ROOT
from tools.benchmarks.resident import resident_mib, written_bytes
from tools.lab.waiting import wait_until

ZONES = 10

#: A new store has no space to reclaim yet. It is aged with this many reports per node, at a multiple of the rate.
AGING_REPORTS = 3
AGING_SPEEDUP = 4


def measure(nodes: Sequence[int] = (40_000,), per_s: int = 1_000, duration_s: float = 30.0) -> Figures:
    """Grows the fleet to each size in `nodes`, and sends `per_s` reports per second for `duration_s`."""
    with start_region(ZONES, measured=ROOT) as region:
        deployment = region.deployment
        for count in sorted(nodes):
            region.grow(count)
            aging_per_s = AGING_SPEEDUP * per_s
            region.send_reports(aging_per_s, AGING_REPORTS * count / aging_per_s)
            region.wait_for_reports()
            region.send_reports(per_s, REST_S)
            region.wait_for_reports()
            started_s, before = time.monotonic(), _read_usage(deployment)
            reports = region.send_reports(per_s, duration_s)
            region.wait_for_reports()
            usage = {name: (total - before[name]) / reports for name, total in _read_usage(deployment).items()}
            yield f"nodes_{count}_reports_per_s", reports / (time.monotonic() - started_s)
            yield from ((f"nodes_{count}_{name}", value) for name, value in usage.items())
            yield f"nodes_{count}_resident_mib", resident_mib(deployment.controller(ROOT).pid)
        yield "report_disk_bytes", usage["controller_bytes"] + usage["etcd_bytes"]
        yield "disk_lost_leases", deployment.count_lost_leases(ROOT)
        yield from _measure_restart(deployment, max(nodes))


def _read_usage(deployment: Deployment) -> dict[str, float]:
    return {
        "controller_bytes": written_bytes(deployment.controller(ROOT).pid),
        "etcd_bytes": written_bytes(deployment.processes[f"{ROOT}/etcd"].pid),
        "root_us": cpu_s(deployment.controller(ROOT)) * 1e6,
        "region_us": cpu_s(deployment.controller(REGION)) * 1e6,
    }


def _measure_restart(deployment: Deployment, nodes: int) -> Figures:
    def is_readable() -> bool:
        status = deployment.status(ROOT)
        has_replayed = status is not None and status.applied_offset >= status.next_offset
        return has_replayed and count_indexed_nodes(deployment, ROOT) == nodes

    killed_s = time.monotonic()
    deployment.controller(ROOT).kill()
    controller = deployment.start_controller(ROOT)
    wait_until(is_readable, "all nodes at the restarted root", TIMEOUT_S)
    yield "restart_read_s", time.monotonic() - killed_s
    yield "restart_read_cpu_s", cpu_s(controller)
    deployment.wait_for_leader(ROOT, TIMEOUT_S)
    yield "restart_s", time.monotonic() - killed_s
