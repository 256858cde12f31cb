"""Benchmark: the cost of mTLS and RBAC. It measures `catchup` with them, and without them as the baseline.

Two federations run at the same time, each with its own log. One uses mutual TLS, checks certificates and revocations,
and enforces RBAC. The other does not. Both verify chains, signatures, keys and grants, which cannot be disabled. Runs
alternate.
"""

from __future__ import annotations

import statistics
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tools.benchmarks.catchup import EVENTS, CatchUp, catch_up
from tools.benchmarks.deployment import BenchmarkFederation
from tools.benchmarks.partitioned_zone import plans, prepare_partitioned_zone, start_zone
from tools.benchmarks.report import RUNS, build_report, print_progress, rounded
from tools.benchmarks.zone_log import ZoneLogWriter
from tools.lab.federation import LocalFederation
from tools.lab.layout import Setup


def run() -> dict[str, Any]:
    """Returns events per second with mTLS and RBAC. The baseline is without them."""
    verified: list[CatchUp] = []
    plain: list[CatchUp] = []
    with tempfile.TemporaryDirectory(prefix="souverix-verified-catchup-") as path, ExitStack() as stack:
        one = BenchmarkFederation(Path(path) / "verified", plans("manual"), setup=Setup.OFFLINE_CA)
        other = BenchmarkFederation(Path(path) / "plain", plans("manual"), setup=Setup.PLAINTEXT)
        prepared = [(federation, _prepare_zone(stack.enter_context(federation))) for federation in (one, other)]
        for _ in range(RUNS):
            for (federation, written), runs in zip(prepared, (verified, plain), strict=True):
                runs.append(catch_up(federation, written))
            print_progress(f"verified-catchup: {verified[-1][0]:,.0f} events/s, plaintext {plain[-1][0]:,.0f}")
    return build_report(
        "verified-catchup",
        "events/s",
        [result.events_per_s for result in verified],
        {"the same in plaintext, without roles": [result.events_per_s for result in plain]},
        baseline_runs=[round(result.events_per_s) for result in plain],
        region_cpu_us=rounded(statistics.median(result.region_cpu_us for result in verified)),
        events=EVENTS,
    )


def _prepare_zone(federation: LocalFederation) -> ZoneLogWriter:
    """Creates a disconnected zone with its log."""
    written = prepare_partitioned_zone(federation, EVENTS)
    start_zone(federation)
    return written
