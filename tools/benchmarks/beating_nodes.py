"""Live nodes that report the round-trip times of their heartbeats, as a process: `python -m
tools.benchmarks.beating_nodes CONTROLLER BARE INTERVAL_S NODE...`.

The same number of streams sends heartbeats to a bare server. It shows how much a busy machine slows down any server.
The process runs until standard input ends. Each printed line is [server, time, round-trip time], in seconds of the
monotonic clock. A node that is sent a desired state reports at its next heartbeat that it has it.

Other benchmarks start the process with `beating`, and read what it printed with `round_trips_s`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import grpc.aio
import uvloop

from souverix.agent.v1 import nodelink_pb2, nodelink_pb2_grpc
from souverix.v1 import node_pb2
from tools.benchmarks.bare_streams import ANSWER
from tools.benchmarks.fleet_links import bare_server
from tools.benchmarks.returning_nodes import ReturningNode, Storm

#: Names of the two servers in the output.
CONTROLLER, BARE = "controller", "bare"

#: Nodes that connect at the same time. If all did, the last ones would wait too long.
HANDSHAKES_AT_ONCE = 20

#: Niceness of the live nodes. Only root can set it.
LIVE_NICENESS = -10

_BEAT = nodelink_pb2.ConnectRequest(heartbeat=nodelink_pb2.AgentHeartbeat(ping_ms=1))


@contextlib.contextmanager
def beating(controller: str, interval_s: float, nodes: Sequence[str], told: Path) -> Iterator[None]:
    """Runs live nodes while the block runs. They write their round-trip times to the file `told`. Raises
    `RuntimeError` if they lost their streams.
    """
    program = [sys.executable, "-P", "-m", "tools.benchmarks.beating_nodes", controller]
    # The output goes to a file, because a full pipe would stop the nodes.
    with (
        bare_server() as bare,
        told.open("w") as output,
        subprocess.Popen(
            [*program, bare, str(interval_s), *nodes], stdin=subprocess.PIPE, stdout=output
        ) as live,
    ):
        yield
        live.communicate()
    if live.returncode != 0:
        raise RuntimeError("live nodes lost their streams; what ended them is told above")


def round_trips_s(told: Path, begin_s: float, end_s: float) -> dict[str, list[float]]:
    """Returns the round-trip times of the heartbeats within a time, for each of the two servers."""
    found: dict[str, list[float]] = {CONTROLLER: [], BARE: []}
    for server, sent_s, trip_s in map(json.loads, told.read_text().splitlines()):
        if begin_s <= sent_s and sent_s + trip_s <= end_s:
            found[server].append(trip_s)
    return found


async def beat(controller: str, bare: str, interval_s: float, names: list[str]) -> None:
    """Sends heartbeats of each node to the controller, and of as many streams to the bare server. Raises the error
    that ended one of them.
    """
    stop = asyncio.Event()
    asyncio.get_running_loop().add_reader(sys.stdin, stop.set)
    async with (
        grpc.aio.insecure_channel(controller) as channel,
        grpc.aio.insecure_channel(bare) as bare_channel,
    ):
        stub = nodelink_pb2_grpc.NodeLinkServiceStub(channel)
        answer: Any = bare_channel.stream_stream(ANSWER)
        greeting = asyncio.Semaphore(HANDSHAKES_AT_ONCE)
        tasks = [asyncio.create_task(_live(stub, name, interval_s, greeting)) for name in names]
        tasks += [
            asyncio.create_task(_beat(BARE, answer(), _BEAT.SerializeToString(), interval_s))
            for _ in names
        ]
        stopped = asyncio.create_task(stop.wait())
        done, _ = await asyncio.wait((stopped, *tasks), return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for ended in done:
            ended.result()


async def _live(stub: Any, name: str, interval_s: float, greeting: asyncio.Semaphore) -> None:
    async with greeting:
        call = stub.Connect()
        await ReturningNode(name).converse(call, Storm())
    await _beat(CONTROLLER, call, _BEAT, interval_s)


async def _beat(server: str, call: Any, message: Any, interval_s: float) -> None:
    await asyncio.sleep(interval_s * random.random())
    due_s, reports = time.monotonic(), 0
    while True:
        sent_s, desired = time.monotonic(), None
        await call.write(message)
        while (answer := await call.read()) is not grpc.aio.EOF:
            if server == BARE or answer.HasField("heartbeat_ack"):
                break
            if answer.desired_state.target_version:
                desired = answer.desired_state
        else:
            raise RuntimeError(f"a stream at {server} ended: {await call.code()}")
        print(json.dumps([server, sent_s, time.monotonic() - sent_s]), flush=True)
        if desired is not None:
            reports += 1
            await call.write(_report(reports, desired.target_version))
        due_s += interval_s
        await asyncio.sleep(max(0.0, due_s - time.monotonic()))


def _report(number: int, version: str) -> nodelink_pb2.ConnectRequest:
    """Returns the report of a healthy node with a version."""
    state = node_pb2.ActualState(reported_version=version)
    state.runtime.health = node_pb2.RUNTIME_HEALTH_OK
    state.report_time.GetCurrentTime()
    report = nodelink_pb2.Report(sequence=number, actual_state=state)
    return nodelink_pb2.ConnectRequest(report=report)


if __name__ == "__main__":
    with contextlib.suppress(PermissionError):
        os.nice(LIVE_NICENESS)
    uvloop.run(beat(sys.argv[1], sys.argv[2], float(sys.argv[3]), sys.argv[4:]))
