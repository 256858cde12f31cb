"""Benchmark: 10,000 nodes reconnect within a second, after half an hour offline. The nodes are in `returning_nodes`.

The nodes use the same machine as the controller, which would not be so in production. Therefore reconnecting nodes
get a low CPU priority, and live ones a high one if the user may set it.
"""

from __future__ import annotations

import multiprocessing
import os
import tempfile
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import uvloop

from souverix.v1 import controller_pb2, stream_pb2
from tools.benchmarks.beating_nodes import BARE, CONTROLLER, beating, round_trips_s
from tools.benchmarks.client import create_nodes, node_ids
from tools.benchmarks.report import percentile, report, say
from tools.benchmarks.returning_nodes import Absence, come_and_come_back
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.stubs import Stub

NODES = 10_000

#: Reports in each backlog: one every five minutes for half an hour, and one at the return.
REPORTS = 7

#: Number of live nodes, and their heartbeat interval in seconds.
LIVE_NODES = 200
BEAT_S = 1.0

#: Seconds for which their heartbeats are measured before the storm.
BEFORE_S = 15.0

#: Seconds within which all nodes reconnect.
SPREAD_S = 1.0

#: Nodes per second that connect at first, without a backlog: fewer than the controller's limit.
FIRST_PER_S = 200.0

#: Seconds offline in this run: until the controller has recorded that all nodes are disconnected.
AT_REST_S = 150.0

#: Maximum duration of the storm: twice what the controller's limit requires.
LIMIT_S = 700.0

_DOMAIN = "global"

#: Settings for quick tests, and their replacements: the default lease, and a long heartbeat interval.
_SETTINGS = {
    "heartbeat_interval_s = 1.0": "heartbeat_interval_s = 200.0\nmax_links = 20000",
    "lease_ttl_s = 2.0": "lease_ttl_s = 5.0",
}


def run(nodes: int = NODES) -> dict[str, Any]:
    """Measures one storm. One run is enough, because it has thousands of nodes."""
    with tempfile.TemporaryDirectory(prefix="souverix-return-storm-") as path:
        federation = LocalFederation(Path(path), [DomainPlan(_DOMAIN)])
        with federation:
            config = federation.config_path(_DOMAIN)
            text = config.read_text()
            for ours, products in _SETTINGS.items():
                assert ours in text
                text = text.replace(ours, products)
            config.write_text(text)
            federation.start_all()
            return _measured(federation, nodes)


def _measured(federation: LocalFederation, count: int) -> dict[str, Any]:
    address = federation.address(_DOMAIN)
    ids = node_ids(count + LIVE_NODES)
    uvloop.run(create_nodes(address, ids))
    say(f"return-storm: {count} nodes are known, {LIVE_NODES} are live")
    told = federation.directory / "beats"
    with beating(address, BEAT_S, ids[count:], told):
        absence = Absence(count / FIRST_PER_S, AT_REST_S + BEFORE_S, REPORTS, SPREAD_S, LIMIT_S)
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), _come_last) as others:
            came_back = others.submit(come_and_come_back, address, ids[:count], absence)
            began_s, storm = came_back.result()
        ended_s = max(storm.live_s)
    before = round_trips_s(told, began_s - BEFORE_S, began_s)
    during = round_trips_s(told, began_s, ended_s)
    slower = {name: percentile(during[name], 99) / percentile(before[name], 99) for name in during}
    seconds = Counter(int(at_s - began_s) for at_s in storm.welcomed_s)
    mean = len(storm.welcomed_s) / (max(storm.welcomed_s) - began_s)
    applied = _events_applied(address)
    if applied != count * REPORTS:
        raise RuntimeError(f"{applied} reports are in the log, not {count * REPORTS}")
    return report(
        "return-storm",
        "ms, p99 of live heartbeats in the storm",
        [percentile(during[CONTROLLER], 99) * 1000],
        {
            "ms, the same before it": [percentile(before[CONTROLLER], 99) * 1000],
            "ms, an empty server in the storm": [percentile(during[BARE], 99) * 1000],
            "ms, an empty server before it": [percentile(before[BARE], 99) * 1000],
        },
        times_before=round(slower[CONTROLLER], 2),
        times_before_empty_server=round(slower[BARE], 2),
        p50_ms=[round(percentile(part[CONTROLLER], 50) * 1000, 2) for part in (before, during)],
        nodes=count,
        live_at_the_end=len(storm.live_s),
        events_applied=applied,
        storm_s=round(ended_s - began_s, 1),
        peak_admission_per_s=max(seconds.values()),
        mean_admission_per_s=round(mean, 1),
        peak_to_mean=round(max(seconds.values()) / mean, 2),
        sent_away=storm.refusals,
        broken_streams=storm.broken,
    )


def _come_last() -> None:
    """This process runs only when no other process needs the CPU. A nice value would still give it some time."""
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))


def _events_applied(address: str) -> int:
    """Returns the number of inventories in the log. The telemetry lane has nothing else."""
    with grpc.insecure_channel(address) as channel:
        request = controller_pb2.ListStreamsRequest(domain=_DOMAIN)
        streams = Stub(channel).ListStreams(request, timeout=30).streams
    return sum(
        stream.applied for stream in streams if stream.stream.lane == stream_pb2.LANE_TELEMETRY
    )
