"""Benchmark: latency of urgent changes while a zone sends a backlog of 1,000,000 events, as after twelve days
offline.

At the zone, policies are updated ten times per second while the backlog is sent. A watch at the region shows when
each update arrives. The control lane's own backlog, a tenth of all events, is sent first; the report has its duration
as `control_backlog_s`. The baseline is the latency when both sides are in sync. Both clients are in this process, so
that one clock measures the time.

Each run restores the region's log. If the zone holds events of the region from an earlier run, the region detects the
restore at first contact, and starts again. So the clients repeat calls that fail.

Before a run, the zone compacts its log, so most of the backlog comes from the archive. The report also has the freed
disk space of the zone, and of a reconnecting agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import grpc

from souverix.v1 import policy_pb2
from tools.benchmarks.cut_off_zone import (
    REGION,
    ZONE,
    applied,
    cut_off,
    holds,
    plans,
    region_from_before,
    wanted_of,
)
from tools.benchmarks.reclaimed_disk import compact_zone, drain_agent, tell
from tools.benchmarks.report import percentile, report, rounded, say
from tools.benchmarks.zone_log import ZoneLogWriter
from tools.lab.federation import LocalFederation
from tools.lab.stubs import Stub

EVENTS = 1_000_000

#: Number of runs. Each takes most of a minute.
RUNS = 3

UPDATES_PER_S = 10

#: Number of updates while both sides are in sync.
IDLE_UPDATES = 100

#: Seconds between two checks of the region, so that they cost it little.
POLL_S = 0.1

#: Maximum duration of a replay in seconds. A zone connects within a minute after its region is available.
RUN_TIMEOUT_S = 180.0

#: Seconds after which a value counts as lost.
ARRIVAL_TIMEOUT_S = 20.0

POLICY = "urgent"
NAME = f"domains/{ZONE}/policies/{POLICY}"


def run() -> dict[str, Any]:
    """Returns the median latency of the control lane during the replay, in milliseconds. The baseline is the latency
    without a replay.
    """
    with tempfile.TemporaryDirectory(prefix="souverix-replay-") as path:
        busy, idle, busy_p99, idle_p99, rates, control_s = [], [], [], [], [], []
        layout = plans("continuous", "embedded")
        with LocalFederation(Path(path) / "federation", layout) as federation:
            written = cut_off(federation, EVENTS)
            log = compact_zone(federation)
            for number in range(RUNS):
                with region_from_before(federation):
                    measured = asyncio.run(_one_run(federation, written, number))
                busy.append(percentile(measured.busy_ms, 50))
                busy_p99.append(percentile(measured.busy_ms, 99))
                idle.append(percentile(measured.idle_ms, 50))
                idle_p99.append(percentile(measured.idle_ms, 99))
                rates.append(EVENTS / measured.took_s)
                control_s.append(measured.control_s)
                say(
                    f"replay: {rates[-1]:,.0f} events/s; control lane {busy[-1]:.1f} ms meanwhile, "
                    f"{idle[-1]:.1f} ms idle ({len(measured.busy_ms)} and {len(measured.idle_ms)} updates), "
                    f"after its own backlog of {control_s[-1]:.1f} s"
                )
            agent = drain_agent(federation)
            tell(log, agent)
    return report(
        "replay",
        "ms",
        busy,
        {"the same, idle": idle},
        p99=rounded(statistics.median(busy_p99)),
        idle_p99=rounded(statistics.median(idle_p99)),
        events_per_s=rounded(statistics.median(rates)),
        control_backlog_s=rounded(statistics.median(control_s)),
        events=EVENTS,
        zone_etcd_mib=log.directory.mib(),
        zone_log_file_mib=log.file.mib(),
        zone_archive_mib=round(log.archive_bytes / (1 << 20), 1),
        agent_mib=agent.mib(),
    )


class _Measured:
    """Latencies of one run, and the duration of the replay in seconds."""

    def __init__(self) -> None:
        self.busy_ms: list[float] = []
        self.idle_ms: list[float] = []
        self.began_s = 0.0
        self.took_s = 0.0
        #: Time from the first event until the backlog of the control lane had arrived.
        self.control_s = 0.0


async def _one_run(federation: LocalFederation, written: ZoneLogWriter, run: int) -> _Measured:
    measured = _Measured()
    wanted = wanted_of(federation, written)
    async with (
        grpc.aio.insecure_channel(federation.address(ZONE)) as zone,
        grpc.aio.insecure_channel(federation.address(REGION)) as region,
    ):
        urgent = _Urgent(Stub(zone), Stub(region))
        await urgent.create()
        watching = asyncio.create_task(urgent.watch())
        try:
            with grpc.insecure_channel(federation.address(REGION)) as blocking:
                replaying = asyncio.create_task(
                    asyncio.to_thread(_until_level, Stub(blocking), wanted, measured)
                )
                await asyncio.wait_for(urgent.seen_at_all.wait(), RUN_TIMEOUT_S)
                measured.control_s = time.perf_counter() - measured.began_s
                while not replaying.done():
                    measured.busy_ms.append(await urgent.update(f"{run}.busy"))
                measured.took_s = replaying.result() - measured.began_s
                for _ in range(IDLE_UPDATES):
                    measured.idle_ms.append(await urgent.update(f"{run}.idle"))
        finally:
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)
    return measured


def _until_level(region: Stub, wanted: Any, measured: _Measured) -> float:
    """Waits until the region has all events. Returns the time of the last one. Records the time of the first one."""
    end_s = time.perf_counter() + RUN_TIMEOUT_S
    before = None
    while time.perf_counter() < end_s:
        with contextlib.suppress(grpc.RpcError):
            if before is None:
                before = applied(region)
            if not measured.began_s and applied(region) != before:
                measured.began_s = time.perf_counter()
            if holds(region, wanted):
                return time.perf_counter()
        time.sleep(POLL_S)
    raise TimeoutError("the region has not caught up")


class _Urgent:
    """One policy of the zone, written there and watched at the region."""

    def __init__(self, zone: Stub, region: Stub) -> None:
        self._zone = zone
        self._region = region
        self._number = 0
        self._versions: dict[str, asyncio.Event] = {}
        self._next_s = time.perf_counter()
        #: Set when the policy has arrived at the region once.
        self.seen_at_all = asyncio.Event()

    async def create(self) -> None:
        """Creates the policy, unless an earlier run did."""
        try:
            await self._zone.CreatePolicy(
                policy_pb2.CreatePolicyRequest(
                    domain=ZONE, policy_id=POLICY, spec=policy_pb2.PolicySpec(version="v0")
                )
            )
        except grpc.aio.AioRpcError as error:
            if error.code() is not grpc.StatusCode.ALREADY_EXISTS:
                raise

    async def watch(self) -> None:
        """Records when each version is first visible at the region."""
        request = policy_pb2.WatchPoliciesRequest(domain=ZONE)
        while True:
            with contextlib.suppress(grpc.aio.AioRpcError):
                async for step in self._region.WatchPolicies(request, wait_for_ready=True):
                    if step.changed.name == NAME:
                        self.seen_at_all.set()
                        if seen := self._versions.get(step.changed.spec.version):
                            seen.set()
            await asyncio.sleep(POLL_S)

    async def update(self, name: str) -> float:
        """Updates the policy at a given time. Returns the milliseconds until the region shows it."""
        await asyncio.sleep(max(0.0, self._next_s - time.perf_counter()))
        self._next_s = time.perf_counter() + 1 / UPDATES_PER_S
        self._number += 1
        version = f"{name}.{self._number}"
        seen = self._versions[version] = asyncio.Event()
        request = policy_pb2.UpdatePolicyRequest(
            policy=policy_pb2.Policy(name=NAME, spec=policy_pb2.PolicySpec(version=version))
        )
        began_s = time.perf_counter()
        await self._zone.UpdatePolicy(request)
        await asyncio.wait_for(seen.wait(), ARRIVAL_TIMEOUT_S)
        return (time.perf_counter() - began_s) * 1000
