"""Measures how many writes one controller acknowledges per second. Callers choose the requests."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import uvloop

from tools.benchmarks.client import call_all, create_nodes, node_ids
from tools.benchmarks.raw_etcd import BareEtcds, put_rate
from tools.benchmarks.report import RUNS, report, say
from tools.benchmarks.workload import values
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan

NODES = 2_000

#: Number of puts in one run of the baseline, which takes two or three seconds.
PUTS = 10_000

#: Number of concurrent clients.
IN_FLIGHT = 64

_DOMAIN = "global"


def run_writes(
    benchmark: str,
    method: str,
    requests: Callable[[int, Sequence[str]], list[bytes]],
    writes_a_request: int,
    callers: int,
    check: Callable[[list[bytes]], None],
) -> dict[str, Any]:
    """Makes the requests of each run, and the same number of raw puts into etcd. `requests` gets the number of the
    run and the ids of the nodes.
    """
    with tempfile.TemporaryDirectory(prefix=f"souverix-{benchmark}-") as path:
        rates, puts = [], []
        with (
            LocalFederation(Path(path) / "federation", [DomainPlan(_DOMAIN)]) as federation,
            BareEtcds(Path(path) / "bare", ["bare"]) as bare,
        ):
            federation.start_all()
            ids = node_ids(NODES)
            uvloop.run(create_nodes(federation.address(_DOMAIN), ids))
            for number in range(RUNS):
                made = requests(number, ids)
                answered = uvloop.run(call_all(federation.address(_DOMAIN), method, made, callers))
                check(answered.replies)
                rates.append(len(made) * writes_a_request / answered.took_s)
                puts.append(uvloop.run(put_rate(bare.endpoint("bare"), values(PUTS), IN_FLIGHT)))
                say(f"{benchmark}: {rates[-1]:,.0f} writes/s, raw puts {puts[-1]:,.0f}")
    return report(
        benchmark,
        "writes/s",
        rates,
        {f"raw etcd puts, {IN_FLIGHT} in flight": puts},
        callers=callers,
    )
