"""Benchmark: time from the report of an agent until a `WatchNodes` client of the same controller sees it.

The time starts when the agent makes the report; the report has this time. Then the agent stores the report, sends it,
and the controller commits it. All processes use the same clock.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import grpc

from souverix.v1 import node_pb2
from tools.benchmarks.raw_etcd import BareEtcds, sequential_put_ms
from tools.benchmarks.report import RUNS, percentile, report, rounded, say
from tools.benchmarks.workload import values
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.stubs import Stub

ZONE = "edge-zone-a1"

AGENTS = 20
REPORT_INTERVAL_S = 0.4

#: Number of reports in one run: eight seconds at fifty per second.
REPORTS = 400

#: Number of puts in one run of the baseline.
PUTS = 200

#: Maximum time until all agents have reported, in seconds.
START_TIMEOUT_S = 60.0


def run() -> dict[str, Any]:
    """Returns the median latency in milliseconds. The report also has the 99th percentile."""
    with tempfile.TemporaryDirectory(prefix="souverix-watch-") as path:
        p50s, p99s, puts = [], [], []
        with (
            LocalFederation(Path(path) / "federation", [DomainPlan(ZONE)]) as federation,
            BareEtcds(Path(path) / "bare", ["bare"]) as bare,
        ):
            federation.start_all()
            federation.start_simulated_agents(
                ZONE,
                AGENTS,
                1,
                *("--report-interval", str(REPORT_INTERVAL_S)),
                *("--max-report-age", str(REPORT_INTERVAL_S)),
            )
            for _ in range(RUNS):
                latencies_ms = asyncio.run(_one_run(federation.address(ZONE)))
                p50s.append(percentile(latencies_ms, 50))
                p99s.append(percentile(latencies_ms, 99))
                put_ms = asyncio.run(sequential_put_ms([bare.endpoint("bare")], values(PUTS)))
                puts.append(percentile(put_ms, 50))
                say(f"watch: p50 {p50s[-1]:.1f} ms, p99 {p99s[-1]:.1f} ms, put {puts[-1]:.1f} ms")
    return report(
        "watch",
        "ms",
        p50s,
        {"one raw etcd put": puts},
        p99=rounded(statistics.median(p99s)),
        reports_per_s=AGENTS / REPORT_INTERVAL_S,
    )


async def _one_run(address: str) -> list[float]:
    """Returns the latency of each report after the initial state, in milliseconds."""
    latencies_ms: list[float] = []
    last_told: dict[str, int] = {}
    request = node_pb2.WatchNodesRequest(domain=ZONE)
    async with grpc.aio.insecure_channel(address) as channel, asyncio.timeout(START_TIMEOUT_S):
        async for step in Stub(channel).WatchNodes(request):
            now_ns = time.time_ns()
            node = step.changed
            made_ns = node.actual_state.report_time.ToNanoseconds()
            if made_ns > last_told.get(node.id, 0):
                # A change without a new report is a change of the connectivity mode or the lifecycle.
                if node.id in last_told:
                    latencies_ms.append((now_ns - made_ns) / 1e6)
                last_told[node.id] = made_ns
            if len(latencies_ms) >= REPORTS:
                break
    return latencies_ms
