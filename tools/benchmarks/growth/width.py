"""The CPU usage of a region with the same nodes and reports, spread over few zones and over many.

`idle_wide_cores` is the widest region's idle usage. `width_ratio` is its total usage under load, relative to the
narrowest region's. `lost_zone_s` is the time from a zone's last frame until the widest region closes its session.
"""

import statistics
import time
from collections.abc import Sequence

from souverix.v1 import controller_pb2
from tools.benchmarks.deployment import cpu_s, used_cores
from tools.benchmarks.growth.common import REST_S, Figures
from tools.benchmarks.growth.region import Region, start_region
from tools.benchmarks.reports import REGION
from tools.benchmarks.resident import resident_mib

#: Detection depends on the phase of a timer, so the result is the mean over several zones.
LOST_ZONES = 10


def measure(zones: Sequence[int] = (10, 200), nodes: int = 1_000, per_s: int = 10, duration_s: float = 20.0) -> Figures:
    """Measures a region of each size in `zones` for `duration_s` when idle, and again with `per_s` reports."""
    busy_cores = []
    for count in sorted(zones):
        with start_region(count) as region:
            controller = region.deployment.controller(REGION)
            region.grow(nodes)
            time.sleep(REST_S)
            dials = region.dials
            (idle_cores,) = used_cores([controller], duration_s)
            yield f"zones_{count}_idle_cores", idle_cores
            started_s, started_cpu_s = time.monotonic(), cpu_s(controller)
            region.send_reports(per_s, duration_s)
            busy_cores.append((cpu_s(controller) - started_cpu_s) / (time.monotonic() - started_s))
            region.wait_for_reports()
            yield f"zones_{count}_busy_cores", busy_cores[-1]
            yield f"zones_{count}_resident_mib", resident_mib(controller.pid)
            yield f"zones_{count}_redials", region.dials - dials
            yield f"zones_{count}_lost_leases", region.deployment.count_lost_leases(REGION)
            if count == max(zones):
                yield "idle_wide_cores", idle_cores
                yield "width_ratio", busy_cores[-1] / busy_cores[0]
                yield "lost_zone_s", _measure_detection_s(region)


def _measure_detection_s(region: Region) -> float:
    lost_zones = region.zones[:LOST_ZONES]
    for zone in lost_zones:
        zone.closed_after_s, zone.is_silent = None, True
    region.wait_for(lost_zones, lambda zone: zone.closed_after_s is not None, "time out")
    peers = region.deployment.call(REGION, controller_pb2.ListPeersRequest()).peers
    live_domains = {peer.domain for peer in peers if peer.state == controller_pb2.PEER_STATE_LIVE}
    if any(zone.domain in live_domains for zone in lost_zones):
        raise RuntimeError("the region still lists a lost zone as live")
    return statistics.mean(zone.closed_after_s for zone in lost_zones if zone.closed_after_s)
