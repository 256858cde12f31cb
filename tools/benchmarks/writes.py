"""Benchmark: `UpdateNode` calls per second at one controller, from 64 clients."""

import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import uvloop

from tools.benchmarks.client import SET_DESIRED_STATE, call_all, create_nodes, declaration, node_ids
from tools.benchmarks.deployment import BenchmarkFederation
from tools.benchmarks.raw_etcd import BareEtcds, put_rate
from tools.benchmarks.report import RUNS, build_report, print_progress
from tools.benchmarks.workload import values
from tools.lab.layout import DomainPlan, Setup

NODES = 2_000
WRITES = 8_000

#: Number of puts in one run of the baseline, which takes two or three seconds.
PUTS = 10_000

#: Number of concurrent clients.
IN_FLIGHT = 64

_DOMAIN = "global"


def run() -> dict[str, Any]:
    """Returns durable writes per second. The baseline is raw puts into etcd."""
    with tempfile.TemporaryDirectory(prefix="souverix-writes-") as path:
        rates, puts = [], []
        with (
            BenchmarkFederation(Path(path) / "federation", [DomainPlan(_DOMAIN)], setup=Setup.PLAINTEXT) as federation,
            BareEtcds(Path(path) / "bare", ["bare"]) as bare,
        ):
            federation.start_all()
            ids = node_ids(NODES)
            uvloop.run(create_nodes(federation.address(_DOMAIN), ids))
            for number in range(RUNS):
                run_requests = _requests(number, ids)
                answered = uvloop.run(call_all(federation.address(_DOMAIN), SET_DESIRED_STATE, run_requests, IN_FLIGHT))
                rates.append(len(run_requests) / answered.took_s)
                puts.append(uvloop.run(put_rate(bare.endpoint("bare"), values(PUTS), IN_FLIGHT)))
                print_progress(f"writes: {rates[-1]:,.0f} writes/s, raw puts {puts[-1]:,.0f}")
    return build_report("writes", "writes/s", rates, {f"raw etcd puts, {IN_FLIGHT} in flight": puts}, callers=IN_FLIGHT)


def _requests(run: int, ids: Sequence[str]) -> list[bytes]:
    return [declaration(ids[number % len(ids)], f"2.{run}.{number // len(ids)}") for number in range(WRITES)]
