"""Benchmark: the memory usage and network traffic of an idle, connected agent.

The baseline is a gRPC client that only keeps a stream open (`tools.benchmarks.idle_stream`).
"""

import asyncio
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from controller.config.sections import AgentsSection
from tools.benchmarks.bare_streams import ANSWER, bare_server
from tools.benchmarks.deployment import BenchmarkFederation
from tools.benchmarks.report import RUNS, build_report, print_progress, rounded
from tools.benchmarks.resident import cost
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.processes import RunningProcess
from tools.lab.tcp_proxy import TcpProxy

ZONE = "edge-zone-a1"

#: Defaults of a controller.
HEARTBEAT_S = AgentsSection().heartbeat_interval_s

#: gRPC probes a new connection frequently, and slows to one probe every ten seconds after five minutes.
SETTLE_S = 330.0

#: Every five-minute interval contains one report.
MEASURED_S = 300.0
DAY_S = 86_400.0

#: Bytes of each packet's IPv4 and TCP headers.
HEADERS_BYTES = 52

MIB = 1024 * 1024

COMPONENT = """
[components.idle]
updater = "/bin/true"
"""


def run() -> dict[str, Any]:
    """Returns the report: the agent's memory in MiB, its link traffic, and the updater service's memory."""
    # Compiles the bytecode in advance, because compiling would inflate the measured process's memory.
    subprocess.run([sys.executable, "-P", "-m", "souverix.node.main", "--version"], stdout=sys.stderr)
    with (
        tempfile.TemporaryDirectory(prefix="souverix-agent-") as path,
        BenchmarkFederation(
            Path(path) / "federation", [DomainPlan(ZONE, log="sqlite")], setup=Setup.OFFLINE_CA
        ) as federation,
        bare_server() as bare,
    ):
        federation.start_all()
        return asyncio.run(_measure(federation, bare))


async def _measure(federation: LocalFederation, bare: str) -> dict[str, Any]:
    async with AsyncExitStack() as stack:
        targets = [address.split(":") for address in (bare, *[federation.server(ZONE)] * RUNS)]
        links = [await stack.enter_async_context(TcpProxy(host, int(port))) for host, port in targets]
        module = [sys.executable, "-P", "-m", "tools.benchmarks.idle_stream"]
        client = federation.start_program("bare", [*module, links[0].endpoint, ANSWER, str(HEARTBEAT_S)])
        agents = [
            federation.start_agent(ZONE, f"n{number}", server=link.endpoint) for number, link in enumerate(links[1:])
        ]
        updates = _start_updates(federation)
        print_progress(f"agent: {RUNS} agents settle for {SETTLE_S:g} s, and are measured for {MEASURED_S:g}")
        await asyncio.sleep(SETTLE_S)
        before = [_traffic_bytes(link) for link in links]
        await asyncio.sleep(MEASURED_S)
        after = [_traffic_bytes(link) for link in links]
        bare_daily, *daily = (
            (end - begin) * DAY_S / MEASURED_S / 1e6 for begin, end in zip(before, after, strict=True)
        )
        return build_report(
            "agent",
            "MiB",
            [_resident_mib(agent) for agent in agents],
            {"a gRPC client that only keeps a stream": [_resident_mib(client)]},
            updates_mib=rounded(_resident_mib(updates)),
            mb_a_day=rounded(statistics.median(daily)),
            bare_mb_a_day=rounded(bare_daily),
        )


def _start_updates(federation: LocalFederation) -> RunningProcess:
    """Starts the updater service with one component that never changes."""
    settings = federation.directory / "components.toml"
    settings.write_text(COMPONENT)
    state = federation.directory / "components"
    command = [sys.executable, "-P", "-m", "souverix.node.updates", str(settings), str(state)]
    return federation.start_program("updates", command)


def _resident_mib(process: RunningProcess) -> float:
    return cost(process.pid).resident_bytes / MIB


def _traffic_bytes(link: TcpProxy) -> int:
    """Returns the kernel's byte count for both directions, including packet headers. See tcp_info in linux/tcp.h."""
    [client] = link.clients
    info = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 144)
    sent, received, packets_sent, packets_received = struct.unpack_from("=QQII", info, 120)
    return int(sent + received + (packets_sent + packets_received) * HEADERS_BYTES)
