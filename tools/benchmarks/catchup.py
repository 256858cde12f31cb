"""Benchmark: the rate at which a region catches up on 100,000 events from a reconnected zone.

The zone's log is written once (`zone_log`). Each run restores the region's log from before the outage, restores the
link, and waits until the region's API shows that all events are in effect: received over gRPC, verified, committed to
etcd with fsync, and merged. The controllers use mTLS. The baseline, `etcdctl make-mirror`, runs without TLS.
"""

import asyncio
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

from souverix.v1 import controller_pb2
from tools.benchmarks.deployment import BenchmarkFederation
from tools.benchmarks.partitioned_zone import (
    REGION,
    ZONE,
    has_applied,
    plans,
    prepare_partitioned_zone,
    region_from_before,
    start_zone,
    zone_stream_heads,
)
from tools.benchmarks.raw_etcd import BareEtcds, fill, mirror_rate
from tools.benchmarks.report import RUNS, build_report, print_progress, rounded
from tools.benchmarks.resident import cost
from tools.benchmarks.workload import values
from tools.benchmarks.zone_log import ZoneLogWriter
from tools.lab.federation import LocalFederation
from tools.lab.layout import Setup
from tools.lab.stubs import Stub

EVENTS = 100_000

#: Number of events that etcdctl mirrors for comparison. All events would take most of a minute, because it writes one
#: after another.
MIRRORED = 5_000

#: The polling interval, which keeps the load on the region low.
POLL_S = 0.02

#: Maximum duration of a run in seconds.
RUN_TIMEOUT_S = 60.0


class CatchUp(NamedTuple):
    """One run."""

    events_per_s: float
    #: CPU time of the region's controller for each event.
    region_cpu_us: float


def run() -> dict[str, Any]:
    """Returns events per second, from the restored link until the last event is readable at the region."""
    with tempfile.TemporaryDirectory(prefix="souverix-catchup-") as path:
        directory = Path(path)
        runs, mirrored = [], []
        with (
            BenchmarkFederation(directory / "federation", plans("manual"), setup=Setup.OFFLINE_CA) as federation,
            BareEtcds(directory / "bare", ["source", "target"]) as bare,
        ):
            written = prepare_partitioned_zone(federation, EVENTS)
            start_zone(federation)
            asyncio.run(fill(bare.endpoint("source"), values(MIRRORED)))
            for number in range(RUNS):
                runs.append(catch_up(federation, written))
                mirrored.append(
                    asyncio.run(mirror_rate(bare.endpoint("source"), bare.endpoint("target"), MIRRORED, f"run{number}"))
                )
                print_progress(f"catchup: {runs[-1][0]:,.0f} events/s, make-mirror {mirrored[-1]:,.0f}")
    return build_report(
        "catchup",
        "events/s",
        [run.events_per_s for run in runs],
        {"etcdctl make-mirror": mirrored},
        region_cpu_us=rounded(statistics.median(run.region_cpu_us for run in runs)),
        events=EVENTS,
        event_bytes=round(written.event_bytes / written.events),
        commits=written.head.next_offset,
    )


def catch_up(federation: LocalFederation, written: ZoneLogWriter) -> CatchUp:
    """Syncs all events to a region that has none of them."""
    wanted = zone_stream_heads(federation, written)
    with region_from_before(federation), federation.channel(ZONE) as zone, federation.channel(REGION) as region:
        stub = Stub(region)
        stub.ListStreams(controller_pb2.ListStreamsRequest(domain=ZONE))
        pid = federation.processes[f"{REGION}/r1"].pid
        began_s, began_cpu_s = time.perf_counter(), cost(pid).cpu_s
        syncing = Stub(zone).SyncNow(controller_pb2.SyncNowRequest())
        while not has_applied(stub, wanted):
            if time.perf_counter() - began_s > RUN_TIMEOUT_S:
                raise TimeoutError(f"{REGION} has not caught up; {federation.last_lines(REGION)}")
            time.sleep(POLL_S)
        took_s, cpu_s = time.perf_counter() - began_s, cost(pid).cpu_s - began_cpu_s
        syncing.cancel()
        return CatchUp(written.events / took_s, cpu_s / written.events * 1e6)
