"""Benchmark: how fast old events are removed from a controller's archive, and what writers notice meanwhile.

What is left is what a new peer gets: the values that are current.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from controller.eventlog.archive.directory import SUFFIX
from controller.replica.shortening import Cutoff, Job
from souverix.client import Client, Context
from souverix.v1 import controller_pb2, node_pb2
from tools.benchmarks.client import desired_state
from tools.benchmarks.fleet import fleet, node_name
from tools.benchmarks.fleet_log import give_fleet
from tools.benchmarks.report import RUNS, percentile, report, say
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

DOMAIN = "global"

NODES = 20_000

#: Facts per second, and how much longer the slowest writes may take meanwhile.
TARGET_PER_S, TARGET_TIMES = 50_000, 3.0

#: Seconds for which writes are measured without other work.
IDLE_S = 10.0

#: The newest commits stay in the store.
ARCHIVED_SHARE = 0.7

#: Longest time until the log is archived, in seconds.
LIMIT_S = 300.0


def run() -> dict[str, Any]:
    """Returns how many facts are read, compared and written again per second, each about one subject."""
    plan = DomainPlan(DOMAIN, kind="global", level="global", log="sqlite", log_budget_mib=1)
    with (
        tempfile.TemporaryDirectory(prefix="souverix-snapshot-") as path,
        LocalFederation(Path(path), [plan]) as federation,
    ):
        federation.start_all()
        give_fleet(federation, DOMAIN, fleet(NODES, int(time.time())))
        federation.start_controller(DOMAIN)
        federation.wait_for_master(DOMAIN, LIMIT_S)
        with Client(Context(server=federation.address(DOMAIN))) as client:
            wait_until(lambda: _archived_share(client) > ARCHIVED_SHARE, "an archived log", LIMIT_S)
            job = _job(federation, client)
            facts = 7 * NODES
            say(f"snapshot: {len(job.segments)} files with {facts:,} facts are in the archive")
            end_s = time.monotonic() + IDLE_S
            idle = _writes_ms(client, lambda: time.monotonic() < end_s)
            rates, busy = [], []
            for _ in range(RUNS):
                began_s = time.perf_counter()
                process = _shorten(job)
                busy += _writes_ms(client, partial(_runs, process))
                assert not process.returncode
                rates.append(facts / (time.perf_counter() - began_s))
    idle_ms, busy_ms = percentile(idle, 99), percentile(busy, 99)
    return report(
        "snapshot",
        "facts/s",
        rates,
        {"target": [TARGET_PER_S]},
        writes_p99_ms=[round(idle_ms, 2), round(busy_ms, 2)],
        writes_times_idle=round(busy_ms / idle_ms, 2),
        target_times=TARGET_TIMES,
    )


def _archived_share(client: Client) -> float:
    """Returns how much of the log is in the archive only."""
    status = client.call(controller_pb2.GetStatusRequest())
    return status.log_storage.start_offset / max(1, status.next_offset)


def _job(federation: LocalFederation, client: Client) -> Job:
    """Returns the job that removes every replaced value from the archive."""
    archive, now_ms = federation.data_dir(DOMAIN) / "archive", int(time.time() * 1000)
    listed = client.call(controller_pb2.ListStreamsRequest()).streams
    streams = [
        (s.stream.domain, s.stream.controller, s.stream.incarnation, int(s.stream.lane))
        for s in listed
    ]
    return Job(
        str(archive),
        sorted(path.name for path in archive.glob(f"*{SUFFIX}")),
        [stream for stream in streams if stream[3] in (2, 3)],
        {domain: Cutoff(now_ms, now_ms) for domain, *_ in streams},
    )


def _shorten(job: Job) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-P", "-m", "controller.replica.shortening"]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
    assert process.stdin
    process.stdin.write(job.to_json())
    process.stdin.close()
    return process


def _runs(process: subprocess.Popen[bytes]) -> bool:
    return process.poll() is None


def _writes_ms(client: Client, goes_on: Callable[[], bool]) -> list[float]:
    """Declares versions, one after another. Returns the milliseconds of each call."""
    taken: list[float] = []
    while goes_on():
        name = f"nodes/{node_name(len(taken))}"
        node = node_pb2.Node(name=name, desired_state=desired_state(f"3.{len(taken)}"))
        began_s = time.perf_counter()
        client.call(node_pb2.UpdateNodeRequest(node=node))
        taken.append((time.perf_counter() - began_s) * 1000)
    return taken
